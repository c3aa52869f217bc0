//! `csnap mirror`

use std::time::Duration;

use csnap::{Cluster, MirrorRole, MirroredVolume, Name, Target, TokenOptions};
use csnap_admin::fail;
use csnap_admin::text::{interval, size, some_names};
use csnap_host::machine::config::read_token;
use csnap_mirror::shell::Token;
use serde_json::{Value, json};

use crate::args::mirror::{Mirror, Volumes};
use crate::output;

pub(crate) async fn run(cluster: &Cluster, json: bool, command: Mirror) -> anyhow::Result<()> {
    match command {
        Mirror::Token { name, patterns, port, address } => {
            let mut options = TokenOptions::default();
            (options.port, options.addresses) = (port, address);
            let token = cluster.mirror_token(&name, &patterns, &options).await?;
            if json { output::json(&json!({ "token": token })) } else { output::print(&format!("{token}\n")) }
        }
        Mirror::Add { name, token, settings } => {
            let token = read_token(&token, (Token::PREFIX, "csnap mirror token"), |text| {
                Token::decode(text).is_some()
            })?;
            cluster.add_mirror(&name, &token, &settings.into()).await?;
            if !json {
                output::note("the sites are paired; csnap mirror list shows the first copies");
            }
            output::done(json, &json!({ "added": name }))
        }
        Mirror::Set { name, patterns, settings } => {
            cluster.set_mirror(&name, &patterns, &settings.into()).await?;
            output::done(json, &json!({ "set": name }))
        }
        Mirror::List { name } => list(cluster, json, name).await,
        Mirror::Demote(Volumes { name, volumes }) => {
            let demoted = cluster.demote_mirror(&name, &volumes).await?;
            let text = format!(
                "the other site has every write of {}; run csnap mirror promote there\n",
                some_names(&demoted)
            );
            if json { output::json(&json!({ "demoted": demoted })) } else { output::print(&text) }
        }
        Mirror::Promote { of, consent } => {
            match cluster.promote_mirror(&of.name, &of.volumes, consent.into()).await {
                Err(error) => output::dry_run(json, error.into()),
                Ok(promoted) if json => {
                    output::json(&json!({ "promoted": promoted.iter().map(volume_json).collect::<Value>() }))
                }
                Ok(promoted) => output::print(&promotion(&promoted)),
            }
        }
        Mirror::Reverse(Volumes { name, volumes }) => {
            let reversed = cluster.reverse_mirror(&name, &volumes).await?;
            if json {
                let one = |(name, kept): &(Name, Option<Target>)| json!({ "name": name, "kept": kept.as_ref().map(Target::to_string) });
                return output::json(&json!({ "reversed": reversed.iter().map(one).collect::<Value>() }));
            }
            let line = |(name, kept): &(Name, Option<Target>)| match kept {
                Some(kept) => format!("{name} follows the other site; {kept} has what was written here\n"),
                None => format!("{name} follows the other site\n"),
            };
            let lines = reversed.iter().map(line).reduce(|all, next| all + &next);
            output::print(lines.as_deref().unwrap_or("no volume has two primaries\n"))
        }
        Mirror::Remove(Volumes { name, volumes }) => {
            cluster.remove_mirror(&name, &volumes).await?;
            output::done(json, &json!({ "removed": name, "volumes": volumes }))
        }
    }
}

fn seconds(lag: Duration) -> String {
    if lag.as_secs() == 0 { "0s".to_owned() } else { interval(Duration::from_secs(lag.as_secs())) }
}

fn promotion(volumes: &[MirroredVolume]) -> String {
    let names = some_names(&Vec::from_iter(volumes.iter().map(|it| it.name.clone())));
    let lag = volumes.iter().filter(|it| it.role == MirrorRole::Copy).filter_map(|it| it.lag).max();
    match lag.filter(|lag| !lag.is_zero()) {
        _ if volumes.is_empty() => "there is no copy to promote\n".to_owned(),
        Some(lag) => {
            format!("promoted {names}; the data is up to {} old\n", seconds(lag.max(Duration::from_secs(1))))
        }
        None => format!("promoted {names}, with every write\n"),
    }
}

/// The snapshot that stands for a copy.
pub(crate) async fn snapshot_of_copy(cluster: &Cluster, volume: &Name) -> anyhow::Result<Target> {
    let mut all = cluster.mirrors().await?.into_iter().flat_map(|mirror| mirror.volumes);
    match all.find(|it| it.name == *volume && it.role == MirrorRole::Copy).map(|it| it.snapshot) {
        Some(Some(snapshot)) => {
            output::note(format_args!("the newest state of {volume} is {snapshot}"));
            Ok(snapshot)
        }
        Some(None) => {
            fail!(NotFound, "the copy of {volume} is not complete yet; see csnap mirror list")
        }
        None => fail!(Invalid, "expected a snapshot name, VOL@SNAP"),
    }
}

fn volume_json(MirroredVolume { name, role, state, snapshot, lag, progress, .. }: &MirroredVolume) -> Value {
    json!({
        "name": name,
        "role": <&str>::from(role),
        "state": <&str>::from(state),
        "snapshot": snapshot.as_ref().map(Target::to_string),
        "lag_seconds": lag.map(|lag| lag.as_secs_f64()),
        "progress": progress.map(|(done_bytes, total_bytes)| json!({ "done_bytes": done_bytes, "total_bytes": total_bytes })),
    })
}

fn mirror_json(mirror: &csnap::Mirror) -> Value {
    let [keep, keep_daily, keep_weekly, keep_monthly] = mirror.retention.counts();
    json!({
        "name": mirror.name, "patterns": mirror.patterns, "every_seconds": mirror.every.as_secs_f64(),
        "keep": keep, "keep_daily": keep_daily, "keep_weekly": keep_weekly, "keep_monthly": keep_monthly,
        "bytes_per_second": mirror.bytes_per_second, "port": mirror.port, "addresses": mirror.addresses, "paired": mirror.is_paired,
        "trouble": mirror.trouble, "peer_trouble": mirror.peer_trouble,
        "volumes": mirror.volumes.iter().map(volume_json).collect::<Value>(),
    })
}

fn mirror_text(mirror: &csnap::Mirror) -> String {
    let end = match mirror.port {
        Some(port) if mirror.is_paired => format!("listens on port {port}"),
        Some(port) => format!("waits for its second site on port {port}"),
        None => format!("connects to {}", mirror.addresses.join(", ")),
    };
    let rate = mirror.bytes_per_second.map(|rate| format!(" at up to {}/s", size(rate))).unwrap_or_default();
    let mut text = format!(
        "{}: {}, every {}{rate}; {end}\n",
        mirror.name,
        mirror.patterns.join(" "),
        interval(mirror.every)
    );
    text.extend(mirror.trouble.iter().map(|why| format!("trouble: {why}\n")));
    text.extend(mirror.peer_trouble.iter().map(|why| format!("trouble at the other site: {why}\n")));
    let row = |it: &MirroredVolume| {
        let snapshot = it.snapshot.as_ref().and_then(|it| it.snapshot.as_ref()).map(Name::to_string);
        let progress = it.progress.map(|(done, total)| format!("{} of {}", size(done), size(total)));
        let cells =
            [it.name.to_string(), <&str>::from(it.role).to_owned(), <&str>::from(it.state).to_owned()];
        cells
            .into_iter()
            .chain([it.lag.map(seconds), snapshot, progress].map(|it| it.unwrap_or_else(|| "-".to_owned())))
            .collect()
    };
    text + &output::table(
        &["VOLUME", "ROLE", "STATE", "LAG", "SNAPSHOT", "ARRIVING"],
        &Vec::from_iter(mirror.volumes.iter().map(row)),
    )
}

async fn list(cluster: &Cluster, json: bool, only: Option<Name>) -> anyhow::Result<()> {
    let mut mirrors = cluster.mirrors().await?;
    mirrors.retain(|mirror| only.as_ref().is_none_or(|only| *only == mirror.name));
    match only {
        Some(name) if mirrors.is_empty() => fail!(NotFound, "there is no mirror {name}"),
        _ if json => output::json(&mirrors.iter().map(mirror_json).collect()),
        _ => output::print(&Vec::from_iter(mirrors.iter().map(mirror_text)).join("\n")),
    }
}
