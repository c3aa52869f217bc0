//! Asks this site's server about its mirrors.

use std::collections::BTreeSet;

use std::path::Path;

use csnap_admin::installed::Installed;
use csnap_admin::{agents, lockds, text};
use csnap_backup::Host;
use csnap_backup::shell::System;
use csnap_mirror::core::Site;
use csnap_mirror::shell::Broken;
use csnap_proto::message::mirror::{
    Change, End, Mirror, MirrorReply, MirrorRequest, RUN_VOLUMES_MAX, Role, TEXT_BYTES_MAX,
};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::{Epoch, Name, VolumeId, WallMillis};
use serde_json::Value;

use crate::error::{Code, code_of, fail};
use crate::session::{Session, unexpected};

pub(super) fn now() -> WallMillis {
    WallMillis(System.now_ms())
}

/// The present time, for the name of a snapshot.
pub(super) fn stamp() -> String {
    text::utc(text::system_time(now())).replace(['-', ':', 'Z'], "").replace('T', "-")
}

pub(super) async fn ask(session: &mut Session, request: MirrorRequest) -> anyhow::Result<MirrorReply> {
    match session.request(OperatorRequest::Mirror(request)).await? {
        OperatorReply::Mirror(reply) => Ok(reply),
        _ => Err(unexpected()),
    }
}

pub(super) async fn order(session: &mut Session, request: MirrorRequest) -> anyhow::Result<()> {
    session.done(OperatorRequest::Mirror(request)).await
}

/// The copies and the demoted volumes of all mirrors.
pub(crate) async fn not_primary(session: &mut Session) -> anyhow::Result<BTreeSet<Name>> {
    let mut names = BTreeSet::new();
    for (mirror, _) in mirrors(session).await? {
        let Site(all) = volumes(session, &mirror, false).await?;
        let others =
            all.into_iter().filter(|it| matches!(it.role(), Role::Demoted { .. } | Role::Copy { .. }));
        names.extend(others.map(|it| it.row.name));
    }
    Ok(names)
}

pub(super) async fn mirrors(session: &mut Session) -> anyhow::Result<Vec<(Name, Mirror)>> {
    let MirrorReply::Mirrors(all) = ask(session, MirrorRequest::List).await? else {
        return Err(unexpected());
    };
    Ok(all)
}

pub(super) async fn find(session: &mut Session, name: &Name) -> anyhow::Result<Option<Mirror>> {
    Ok(mirrors(session).await?.into_iter().find(|(other, _)| other == name).map(|(_, mirror)| mirror))
}

pub(super) async fn mirror(session: &mut Session, name: &Name) -> anyhow::Result<Mirror> {
    let Some(mirror) = find(session, name).await? else {
        fail!(NotFound, "there is no mirror {name}; see csnap mirror list")
    };
    Ok(mirror)
}

pub(super) async fn create(session: &mut Session, name: &Name, mirror: Mirror) -> anyhow::Result<()> {
    order(session, MirrorRequest::Set { name: name.clone(), replaces: None, mirror: Some(mirror.into()) })
        .await
}

/// Returns the mirror as it is afterwards.
pub(super) async fn edit(
    session: &mut Session,
    name: &Name,
    change: impl Fn(&mut Mirror),
) -> anyhow::Result<Mirror> {
    loop {
        let before = mirror(session, name).await?;
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return Ok(after);
        }
        let set = MirrorRequest::Set {
            name: name.clone(),
            replaces: Some(before.version),
            mirror: Some(after.clone().into()),
        };
        match order(session, set).await {
            Err(error) if code_of(&error) == Code::Busy => {}
            done => return done.map(|()| after),
        }
    }
}

pub(super) async fn delete(session: &mut Session, name: &Name) -> anyhow::Result<()> {
    let replaces = Some(mirror(session, name).await?.version);
    order(session, MirrorRequest::Set { name: name.clone(), replaces, mirror: None }).await
}

/// One line that fits the record.
pub(super) fn bounded(text: &str) -> String {
    let mut text = text.replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text
}

pub(super) async fn set_trouble(
    session: &mut Session,
    name: &Name,
    trouble: Option<&str>,
) -> anyhow::Result<()> {
    edit(session, name, |mirror| mirror.trouble = trouble.map(bounded)).await.map(drop)
}

pub(super) fn is_about_link(trouble: &str) -> bool {
    trouble.starts_with(&Broken.to_string())
}

pub(super) async fn volumes(
    session: &mut Session,
    name: &Name,
    with_snapshots: bool,
) -> anyhow::Result<Site> {
    let (mut site, mut after) = (Site::default(), None);
    loop {
        let request = MirrorRequest::Rows { mirror: name.clone(), with_snapshots, after };
        let MirrorReply::Rows(rows) = ask(session, request).await? else { return Err(unexpected()) };
        after = site.add(rows);
        if after.is_none() {
            return Ok(site);
        }
    }
}

pub(super) async fn change(
    session: &mut Session,
    name: &Name,
    changes: Vec<(VolumeId, Change)>,
) -> anyhow::Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    order(session, MirrorRequest::Change { mirror: name.clone(), changes }).await
}

/// The server adds what deleted volumes have left, so even an empty list is sent.
pub(super) async fn prune(session: &mut Session, snapshots: &[(VolumeId, Epoch)]) -> anyhow::Result<()> {
    for some in snapshots.chunks(RUN_VOLUMES_MAX).chain(snapshots.is_empty().then_some(snapshots)) {
        let request = OperatorRequest::Mirror(MirrorRequest::Prune(some.to_vec()));
        while let OperatorReply::Partly { .. } = session.request(request.clone()).await? {}
    }
    Ok(())
}

/// Where the other site finds this one. Whichever host has the server listens.
pub(super) async fn addresses(session: &Session, dir: &Path, end: &End) -> anyhow::Result<Vec<String>> {
    let End::Listens { port, addresses, .. } = end else { return Ok(Vec::new()) };
    if !addresses.is_empty() {
        return Ok(addresses.clone());
    }
    let record = Installed::running_in(dir).and_then(|host| lockds::read(&host.record_file()));
    let record: Value = record.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    let servers = record["members"]
        .as_object()
        .into_iter()
        .flat_map(|all| all.values())
        .filter(|it| it["is_witness"] != true);
    let mut hosts = Vec::from_iter(servers.filter_map(|member| Some(member["address"].as_str()?.to_owned())));
    if hosts.is_empty() {
        hosts.extend(server_address(session).await?.map(|address| address.ip().to_string()));
    }
    Ok(hosts.iter().map(|host| with_port(host, *port)).collect())
}

pub(super) async fn server_address(session: &Session) -> anyhow::Result<Option<std::net::SocketAddr>> {
    Ok(agents::status(&session.agent).await?.server.and_then(|server| server.tcp.parse().ok()))
}

/// Adds the port to an address or host name that has none.
pub(super) fn with_port(host: &str, port: u16) -> String {
    match host.trim_matches(['[', ']']).parse() {
        Ok(ip) => std::net::SocketAddr::new(ip, port).to_string(),
        Err(_) if host.contains(':') => host.to_owned(),
        Err(_) => format!("{host}:{port}"),
    }
}
