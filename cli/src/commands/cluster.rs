//! `csnap cluster`

use std::path::Path;
use std::time::{Duration, SystemTime};

use csnap_admin::fail;
use csnap_admin::text::{quoted, utc};
use csnap_host::commands::init::{self, Bundles};
use csnap_host::commands::install::{self, Started};
use csnap_host::commands::show::{self, Members, Row};
use csnap_host::commands::{join, members, online, reboot, recover, upgrade};
use csnap_proto::Name;
use serde_json::{Value, json};

use crate::args::Cluster;
use crate::output;

pub(crate) async fn run(dir: &Path, json: bool, command: Cluster) -> anyhow::Result<()> {
    let (object, text) = match command {
        Cluster::Init { pool, replicated, out, certificate_lifetime, witness, hosts } => {
            let (is_replicated, pool) = (replicated.is_some(), pool.or(replicated).unwrap_or_default());
            bundles(&init::init(&pool, is_replicated, &out, certificate_lifetime, hosts, witness).await?)
        }
        Cluster::Add { host, out } => bundles(&init::add(dir, out, host)?),
        Cluster::Install { bundle, root } => {
            installed(&install::run(&bundle, root.as_deref()).await?, root.is_some())
        }
        Cluster::Token { host, witness, expires } => {
            let (token, expiry) = members::token(dir, host, expires, witness).await?;
            (json!({ "token": token, "expires_ms": expiry * 1000 }), token)
        }
        Cluster::Join { token_file, root } => {
            let (node, layout, has) = join::run(&token_file, root.as_deref()).await?;
            let [config, dir] = [&layout.config, &layout.run].map(|dir| dir.to_string_lossy());
            (
                json!({ "node": node, "config": config, "dir": dir }),
                format!("{node} has joined the cluster, with {has}"),
            )
        }
        Cluster::Show => show::run(dir).await.map(|members| (json!(members), table(&members)))?,
        Cluster::Replace { old, with, consent } => {
            let (has, stays) = members::replace(dir, &old, &with, consent.into()).await?;
            let next = stays.then(|| format!("; if {old} is to go, run csnap cluster remove {old}"));
            (
                json!({ "replaced": old, "with": with }),
                format!("{with} has {has}{}", next.unwrap_or_default()),
            )
        }
        Cluster::Remove { host } => {
            members::remove(dir, &host).await?;
            (json!({ "removed": host }), format!("{host} is removed, and its certificates are revoked"))
        }
        Cluster::SetAddress { host } => {
            members::set_address(dir, &host).await?;
            (
                json!({ "node": host.name, "address": host.address }),
                format!("{} is at {}", host.name, host.address),
            )
        }
        Cluster::SetAuthority { directory } => {
            let node = members::set_authority(dir, directory.as_deref()).await?;
            (json!({ "authority": node }), format!("{node} has the authority"))
        }
        Cluster::SetReplicas { count, hosts, consent } => {
            let lack = if hosts.is_empty() { "there are" } else { "--hosts names" };
            let [replicas, lockds] = members::set_replicas(dir, count, hosts, consent.into()).await?;
            if replicas.len() < count && !replicas.is_empty() || lockds.len() < count {
                output::note(format_args!("{lack} too few hosts for {count}; those that join get the rest"));
            }
            let of_replicas =
                (!replicas.is_empty()).then(|| format!("replicas: {}\n", output::list(&replicas)));
            (
                json!({ "replicas": replicas, "lockds": lockds }),
                format!("{}lockds: {}", of_replicas.unwrap_or_default(), output::list(&lockds)),
            )
        }
        Cluster::PrepareReboot { host } => return readiness(json, &reboot::prepare(dir, host).await?),
        Cluster::Recover { yes, dry_run } => {
            let consent = crate::args::consent::of(yes, dry_run);
            let confirm = |node: &Name, consequences: &[String], losses| {
                output::confirm_recovery(consent, node, consequences, losses)
            };
            let recovered = recover::run(dir, consent, confirm).await?;
            let next = "let further hosts join with csnap cluster token; if several have survived, run csnap cluster set-replicas 3";
            let further = recovered.pools.iter().filter(|(pool, _)| !pool.is_first());
            let also = String::from_iter(
                further.map(|(pool, _)| format!(", and csnap{} cluster set-replicas 3", pool.option())),
            );
            (json!(recovered), format!("the cluster is recovered; {next}{also}"))
        }
        Cluster::Upgrade => upgrade(dir, json).await?,
        Cluster::WaitOnline => return online::wait(dir).await,
        Cluster::GoOffline => return online::go_offline(dir, csnap_devices::shutdown::release_all).await,
        Cluster::Supervise { .. } => anyhow::bail!("a daemon is not a command"),
    };
    if json { output::json(&object) } else { output::print(&(text + "\n")) }
}

fn readiness(
    json: bool,
    readiness @ reboot::Readiness { node, hazards, guests, moved }: &reboot::Readiness,
) -> anyhow::Result<()> {
    let is_safe = hazards.is_empty() && guests.is_empty();
    if json {
        let mut object = json!(readiness);
        object["safe"] = is_safe.into();
        output::json(&object)?;
    } else {
        let guests = guests.iter().map(|volume| format!("{volume} is attached on {node}"));
        let lines =
            moved.iter().cloned().chain(guests).chain(is_safe.then(|| format!("{node} can be rebooted")));
        output::print(&lines.map(|line| line + "\n").collect::<String>())?;
    }
    if !hazards.is_empty() {
        fail!(
            Busy,
            "a reboot of {node} would stop the guests of other hosts: {}; start or add hosts, or let those guests wait",
            hazards.join("; ")
        );
    } else if !guests.is_empty() {
        fail!(Busy, "{node} can be rebooted once its guests are stopped or migrated");
    }
    Ok(())
}

fn bundles(bundles: &Bundles) -> (Value, String) {
    let each = bundles.iter().map(|(host, bundle)| {
        let (name, address, bundle) = (&host.name, &host.address, bundle.to_string_lossy());
        (
            json!({ "node": name, "address": address, "bundle": bundle }),
            format!(
                "copy {} to {address}, and run there: csnap cluster install {name}.bundle",
                quoted(&bundle)
            ),
        )
    });
    let (objects, lines): (Vec<_>, Vec<_>) = each.unzip();
    (json!({ "bundles": objects }), lines.join("\n"))
}

fn installed(
    Started { node, layout, daemons, how, is_serving }: &Started,
    has_root: bool,
) -> (Value, String) {
    let [config, run] = [&layout.config, &layout.run].map(|dir| dir.to_string_lossy());
    let dir = if has_root { format!(" --dir {}", quoted(&run)) } else { String::new() };
    let state = if *is_serving { "the cluster serves; " } else { "" };
    let started = daemons.join(" and ").replacen(" and ", ", ", daemons.len().saturating_sub(2));
    (
        json!({ "node": node, "config": config, "dir": run, "started": daemons, "serving": is_serving }),
        format!(
            "installed {node} in {config}, and started {started} {how}\n{state}once every host is installed, run: csnap{dir} health"
        ),
    )
}

fn table(Members { authority, authority_dir, members, progress }: &Members) -> String {
    let cells = |row: &Row| {
        let expiry =
            row.certificate_expires_ms.map(|ms| utc(SystemTime::UNIX_EPOCH + Duration::from_millis(ms)));
        let known = [row.node.as_str(), &row.address, row.state].map(Some);
        let further = row.pools.iter().map(|(pool, duty)| format!("{pool}:{duty}"));
        let replicas =
            Some(Vec::from_iter(row.replica.map(str::to_owned).into_iter().chain(further)).join(","))
                .filter(|all| !all.is_empty());
        let cells = known.into_iter().chain([
            row.lockd,
            replicas.as_deref().or(row.witness.then_some("witness")),
            row.version.as_deref(),
            expiry.as_deref(),
        ]);
        cells.map(|cell| cell.unwrap_or("-").to_owned()).collect()
    };
    let table = output::table(
        &["NODE", "ADDRESS", "STATE", "LOCKD", "REPLICA", "VERSION", "CERTIFICATE UNTIL"],
        &members.iter().map(cells).collect::<Vec<_>>(),
    );
    let troubles = members.iter().flat_map(|row| &row.troubles).filter(|trouble| !progress.contains(trouble));
    let notes: String = progress.iter().chain(troubles).map(|note| format!("\n{note}")).collect();
    format!("{table}\n{authority} has the authority, in {}{notes}", authority_dir.display())
}

async fn upgrade(dir: &Path, json: bool) -> anyhow::Result<(Value, String)> {
    let mut restarted = Vec::new();
    let release = upgrade::run(dir, |node, daemon| {
        restarted.push(json!({ "node": node, "daemon": daemon }));
        if json { Ok(()) } else { output::print(&format!("restarted the {daemon} of {node}\n")) }
    });
    let release = release.await?;
    let text =
        format!("all daemons run {release}; csnap pool upgrade enables its new features, if it has any");
    Ok((json!({ "version": release, "restarted": restarted }), text))
}
