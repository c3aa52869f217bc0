//! `csnap volume …`

use std::fmt::Display;
use std::path::Path;

use anyhow::Context;
use csnap_proto::message::operate::{Attachment, OperatorReply, OperatorRequest, Source, VolumeInfo};
use csnap_proto::message::policy::{PolicyReply, PolicyRequest};
use csnap_proto::message::volume::Head;
use csnap_proto::{ChunkSize, Name, Target};
use serde_json::{Value, json};

use super::origin::{self, Candidate};
use super::{flatten, import, lineage, resize};
use crate::args::{Layout, Volume, VolumeCreate};
use crate::failure::{Code, fail, tolerate};
use crate::image::Format;
use crate::names::Named;
use crate::operator::{self, Session, unexpected};
use crate::{agents, output, pool, size};

pub(crate) async fn run(dir: &Path, json: bool, command: Volume) -> anyhow::Result<()> {
    match command {
        Volume::Create(create) => {
            let creating = Box::pin(self::create(dir, &create));
            create_unless_present(dir, json, &create.name, create.if_not_exists, creating).await
        }
        Volume::List => list(dir, json).await,
        Volume::Tree { name } => lineage::run(dir, json, name).await,
        Volume::Show { name } => show(json, &find(dir, &name).await?),
        Volume::Rename { from, to } => {
            let renamed = json!({ "renamed": from, "to": to });
            operator::done(dir, OperatorRequest::VolumeRename { from, to }).await?;
            output::done(json, &renamed)
        }
        Volume::Delete { name, if_exists } => delete(dir, json, name, if_exists).await,
        Volume::Limit { name, iops, bandwidth } => limit(dir, json, name, iops, bandwidth).await,
        Volume::Resize { name, size, force } => {
            let (from, to) = resize::run(dir, name.clone(), size, force).await?;
            output::done(json, &json!({ "name": name, "size_bytes": to, "old_size_bytes": from }))
        }
        Volume::Flatten { name } => {
            flatten::run(dir, name.clone()).await?;
            output::done(json, &json!({ "flattened": name }))
        }
        Volume::Readopt { name, origin } => show(json, &origin::readopt(dir, name, origin).await?),
    }
}

async fn delete(dir: &Path, json: bool, name: Name, if_exists: bool) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let reply = session.request(OperatorRequest::VolumeDelete { name: name.clone() }).await;
    let reply = tolerate(reply, Code::NotFound, if_exists)?;
    session.close().await;
    let mut deferred = serde_json::Map::new();
    match &reply {
        None | Some(OperatorReply::Done) => {}
        Some(OperatorReply::Volume(doomed)) => {
            tell_doomed(&name, "has clones", &doomed.name);
            deferred.insert(name.to_string(), json!(doomed.name));
        }
        Some(other) => return Err(unexpected(other)),
    }
    output::done(json, &json!({ "deleted": reply.map(|_| name).as_slice(), "deferred": deferred }))
}

async fn limit(
    dir: &Path,
    json: bool,
    volume: Name,
    iops: Option<u64>,
    bytes_per_second: Option<u64>,
) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let reply =
        session.policy(PolicyRequest::Limit { volume: volume.clone(), iops, bytes_per_second }).await?;
    session.close().await;
    let OperatorReply::Policy(PolicyReply::Limit(limit)) = reply else { return Err(unexpected(&reply)) };
    let [iops, bytes] = [limit.iops, limit.bytes_per_second].map(|most| (most > 0).then_some(most));
    if json {
        return output::json(&json!({ "name": volume, "iops": iops, "bytes_per_second": bytes }));
    }
    let [iops, bytes] = [iops.map(|iops| iops.to_string()), bytes.map(|bytes| size::show(bytes) + "/s")]
        .map(|most| most.unwrap_or_else(|| "unlimited".to_owned()));
    output::print(&format!("iops       {iops}\nbandwidth  {bytes}\n"))
}

/// What was deleted is still there, for those that need it.
pub(super) fn tell_doomed(name: &impl Display, why: &str, now: &impl Display) {
    eprintln!(
        "csnap: {name} {why}: deletion is deferred until nothing depends on it; it is renamed to {now}"
    );
}

/// Shows the volume that `creating` makes. With `if_not_exists`, an existing one will do, and its source is not even looked at.
async fn create_unless_present(
    dir: &Path,
    json: bool,
    name: &Name,
    if_not_exists: bool,
    creating: impl Future<Output = anyhow::Result<VolumeInfo>>,
) -> anyhow::Result<()> {
    let is_present = if_not_exists && tolerate(find(dir, name).await, Code::NotFound, true)?.is_some();
    let created = if is_present { None } else { tolerate(creating.await, Code::Exists, if_not_exists)? };
    let is_new = created.is_some();
    let volume = match created {
        Some(volume) => volume,
        None => find(dir, name).await?,
    };
    if !json {
        if !is_new {
            output::note(format_args!("{name} exists already, and was not changed"));
        }
        return show(false, &volume);
    }
    let mut shown = as_json(&volume);
    shown["changed"] = is_new.into();
    output::json(&shown)
}

async fn create(dir: &Path, create: &VolumeCreate) -> anyhow::Result<VolumeInfo> {
    let volume = match (&create.origin, &create.from) {
        (Some(_), _) if create.layout == Layout::Thin => {
            fail!(
                Invalid,
                "--origin requires the in-place layout; use --from to copy the image into a thin volume"
            )
        }
        (Some(_), _) if create.format.is_some_and(|format| format != Format::Raw) => {
            fail!(Invalid, "--origin adopts only raw images; use --from to convert another format")
        }
        (Some(origin), _) => {
            let Candidate { path, size_bytes, .. } = Candidate::examine(origin, create.format.is_some())?;
            if !csnap_storage::pool::is_directory(&pool::path_of(&agents::any(dir).await?.0).await?) {
                fail!(Invalid, "only a pool in a directory can adopt an origin; use --from to copy it");
            }
            request_create(dir, create, create.size.unwrap_or(size_bytes), Source::Adopt { path }).await?
        }
        (None, Some(file)) => import::run(dir, create, file).await?,
        (None, None) => {
            let size_bytes = create.size.context("clap requires --size here")?;
            let source = if create.layout == Layout::Thin { Source::Thin } else { Source::Empty };
            request_create(dir, create, size_bytes, source).await?
        }
    };
    size::warn_if_unaligned(volume.size_bytes);
    Ok(volume)
}

async fn request_create(
    dir: &Path,
    create: &VolumeCreate,
    size_bytes: u64,
    source: Source,
) -> anyhow::Result<VolumeInfo> {
    let mut session = Session::open(dir).await?;
    let chunk = pool::chunk_for(&session.agent, create.chunk, create.layout, size_bytes).await?;
    let name = create.name.clone();
    let reply = session.request(OperatorRequest::VolumeCreate { name, size_bytes, chunk, source }).await?;
    session.close().await;
    volume_of(reply)
}

/// Makes a volume that holds what a snapshot does, and shares it.
pub(crate) async fn clone(
    dir: &Path,
    json: bool,
    of: &Named,
    name: Name,
    if_not_exists: bool,
) -> anyhow::Result<()> {
    let creating = async { request_clone(dir, of.resolve(dir).await?, name.clone()).await };
    create_unless_present(dir, json, &name, if_not_exists, creating).await
}

async fn request_clone(dir: &Path, of: Target, name: Name) -> anyhow::Result<VolumeInfo> {
    let mut session = Session::open(dir).await?;
    // The snapshot's size and chunks.
    let (size_bytes, chunk) = (0, ChunkSize::THIN);
    let (parent, source) = (of.volume.clone(), Source::Clone { of });
    let was_in_place = session.volume(&parent).await?.head == Head::Pool;
    let reply = session.request(OperatorRequest::VolumeCreate { name, size_bytes, chunk, source }).await?;
    if was_in_place && session.volume(&parent).await.is_ok_and(|now| now.head != Head::Pool) {
        output::note(format_args!(
            "converted {parent} from in-place to thin, to share its data; it is no longer a single raw image"
        ));
    }
    session.close().await;
    volume_of(reply)
}

async fn find(dir: &Path, name: &Name) -> anyhow::Result<VolumeInfo> {
    let mut session = Session::open(dir).await?;
    let volume = session.volume(name).await;
    session.close().await;
    volume
}

fn volume_of(reply: OperatorReply) -> anyhow::Result<VolumeInfo> {
    match reply {
        OperatorReply::Volume(volume) => Ok(volume),
        other => Err(unexpected(&other)),
    }
}

async fn list(dir: &Path, json: bool) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    // The server measures the files when it is asked for its status.
    session.request(OperatorRequest::Status).await?;
    let (volumes, usage) = (session.volumes().await?, session.usage().await?);
    session.close().await;
    let used = |volume: &VolumeInfo| usage.get(&volume.id).map(|usage| usage.used_bytes);
    if json {
        let row = |volume| {
            let mut row = as_json(volume);
            row["used_bytes"] = used(volume).into();
            row
        };
        return output::json(&volumes.iter().map(row).collect());
    }
    let row = |volume: &VolumeInfo| {
        vec![
            volume.name.to_string(),
            size::show(volume.size_bytes),
            size::show(volume.chunk.bytes()),
            volume.snapshots.to_string(),
            size::show(volume.store_bytes),
            attached_to(&volume.attached),
            layout_of(volume).to_owned(),
            clone_of(volume).unwrap_or_else(|| "-".to_owned()),
            used(volume).map_or_else(|| "-".to_owned(), size::show),
        ]
    };
    let rows: Vec<_> = volumes.iter().map(row).collect();
    output::print(&output::table(
        &["NAME", "SIZE", "CHUNK", "SNAPSHOTS", "STORE", "ATTACHED", "LAYOUT", "PARENT", "USED"],
        &rows,
    ))
}

fn show(json: bool, volume: &VolumeInfo) -> anyhow::Result<()> {
    if json {
        return output::json(&as_json(volume));
    }
    let mut rows = vec![
        ("name", volume.name.to_string()),
        ("size", size::show(volume.size_bytes)),
        ("layout", layout_of(volume).to_owned()),
        ("chunk", size::show(volume.chunk.bytes())),
        ("snapshots", volume.snapshots.to_string()),
        ("store", size::show(volume.store_bytes)),
        ("attached", attached_to(&volume.attached)),
        ("head", head_of(volume)),
    ];
    rows.extend(clone_of(volume).map(|of| ("clone of", of)));
    rows.extend(volume.blocked.clone().map(|why| ("blocked", why)));
    let lines: Vec<_> = rows.iter().map(|(key, value)| format!("{key:<10} {value}\n")).collect();
    output::print(&lines.concat())
}

/// Who has it, in a word or two.
pub(crate) fn attached_to(attached: &[Attachment]) -> String {
    let one = |a: &Attachment| {
        let what = a.snapshot.as_ref().map(|snapshot| format!("@{snapshot} ")).unwrap_or_default();
        let lost = if a.present { "" } else { " (lost)" };
        format!("{what}{}:{}{lost}", a.node, a.pid)
    };
    if attached.is_empty() { "-".to_owned() } else { attached.iter().map(one).collect::<Vec<_>>().join(", ") }
}

pub(crate) fn layout_of(volume: &VolumeInfo) -> &'static str {
    match volume.head {
        Head::Thin { .. } => "thin",
        Head::Pool | Head::Adopted { .. } => "in-place",
    }
}

fn clone_of(volume: &VolumeInfo) -> Option<String> {
    match &volume.head {
        Head::Thin { clone_of, .. } => clone_of.as_ref().map(Target::to_string),
        Head::Pool | Head::Adopted { .. } => None,
    }
}

fn head_of(volume: &VolumeInfo) -> String {
    let adopted = volume.head.adopted_path();
    adopted.map_or_else(|| format!("head/{}", volume.id.file_name()), str::to_owned)
}

/// A volume as scripts see it.
pub(crate) fn as_json(volume: &VolumeInfo) -> Value {
    json!({
        "id": volume.id.file_name(),
        "name": volume.name,
        "size_bytes": volume.size_bytes,
        "layout": layout_of(volume),
        "clone_of": clone_of(volume),
        "chunk_bytes": volume.chunk.bytes(),
        "origin": volume.head.adopted_path(),
        "created_ms": volume.created.0,
        "snapshots": volume.snapshots,
        "epoch": volume.epoch.0,
        "store_bytes": volume.store_bytes,
        "attached": volume.attached.iter().map(attachment_json).collect::<Vec<_>>(),
        "blocked": volume.blocked,
    })
}

/// A session of a volume or snapshot as scripts see it.
pub(crate) fn attachment_json(a: &Attachment) -> Value {
    json!({
        "session": a.session.to_string(),
        "node": a.node,
        "pid": a.pid,
        "snapshot": a.snapshot,
        "present": a.present,
    })
}
