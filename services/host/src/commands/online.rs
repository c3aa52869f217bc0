//! The two commands of `csnap-online.service`, which systemd orders after csnap's daemons and before the guests.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use csnap::Cluster;
use csnap_admin::installed::Installed;
use csnap_admin::process::notice;
use csnap_admin::{agents, one_line};
use csnap_proto::message::local::ToAgent;
use csnap_transport::whole;
use futures_util::future::join_all;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use crate::machine::files;

const LOOK_EVERY: Duration = Duration::from_millis(250);

/// An attempt to reach the server is abandoned after this long, and repeated.
const SERVER_WITHIN: Duration = Duration::from_secs(10);

/// The pool may itself depend on a guest or a pod of this host, so the wait must end.
const POOL_WITHIN: Duration = Duration::from_secs(600);

/// Once one pool serves, a sick one keeps its guests waiting for at most this long.
const OTHER_POOLS_WITHIN: Duration = Duration::from_secs(60);

/// How long other units get to stop. By default, systemd gives each 90 s.
const OTHER_UNITS_WITHIN: Duration = Duration::from_secs(300);

/// How long the exporter gets to flush and release its volumes.
const EXPORTER_WITHIN: Duration = Duration::from_secs(30);

/// At boot, waits until a guest could open a volume of every pool on this host, or the host has left its cluster.
pub async fn wait(dir: &Path) -> anyhow::Result<()> {
    // Guests start after this, and need sealed keys unsealed. The host daemon reports a failure.
    let _ = csnap_keys::Home::of(dir).load();
    let layout = Installed::running_in(dir).context("--dir must be the run/csnap of an installed host")?;
    let (mut until, mut last) = (Instant::now() + POOL_WITHIN, String::new());
    while files::config(&layout, "agent").exists() {
        let pools = layout.pools();
        let results = join_all(pools.iter().map(check_serves)).await;
        if results.iter().any(Result::is_ok) {
            until = until.min(Instant::now() + OTHER_POOLS_WITHIN);
        }
        let Some(error) = results.into_iter().find_map(Result::err) else { break };
        let why = one_line(&error);
        let has_booted = systemctl(&["is-system-running"])
            .await
            .is_ok_and(|state| matches!(state.trim(), "running" | "degraded"));
        // A failure would leave the unit inactive, and it has work to do at shutdown.
        if has_booted || Instant::now() > until {
            notice(format!("guests do not wait for the pool any longer: {why}"));
            break;
        }
        if why != last {
            notice(format!("guests wait for the pool: {why}"));
            last = why;
        }
        sleep(LOOK_EVERY).await;
    }
    Ok(())
}

async fn check_serves(Installed { pool, run, .. }: &Installed) -> anyhow::Result<()> {
    let checked = check_serves_in(run).await;
    if pool.is_first() { checked } else { checked.with_context(|| pool.to_string()) }
}

async fn check_serves_in(dir: &Path) -> anyhow::Result<()> {
    let status = agents::status(&dir.join("agent.sock")).await?;
    if let Some(why) = status.vacancy {
        anyhow::bail!(why);
    }
    let has_exporter = status.nodes.iter().any(|node| node.node == status.node && !node.info.nbd.is_empty());
    anyhow::ensure!(has_exporter, "this host's exporter has not started; see csnap health");
    timeout(SERVER_WITHIN, Cluster::new(dir).volumes())
        .await
        .ok()
        .context("the server does not answer")??;
    Ok(())
}

/// If the host is shutting down, releases its devices and volumes while the daemons and the network still run.
pub async fn go_offline(
    dir: &Path,
    release_devices: impl AsyncFn(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if systemctl(&["is-system-running"]).await?.trim() != "stopping" {
        return Ok(());
    }
    // Any service, container or session may use a volume, and few of them are ordered after csnap.
    let others_have_stopped = async {
        let list = ["list-jobs", "--no-legend", "--full"];
        while systemctl(&list).await.is_ok_and(|jobs| jobs.lines().any(stops_processes)) {
            sleep(LOOK_EVERY).await;
        }
    };
    let _ = timeout(OTHER_UNITS_WITHIN, others_have_stopped).await;
    let release = async |pool: &Cluster| {
        let released = release_devices(pool.dir()).await;
        // The exporter would outlive the agent, and could then release no volume.
        let stopped =
            agents::request_within(&pool.dir().join("agent.sock"), ToAgent::StopExporter, EXPORTER_WITHIN)
                .await;
        stopped.context("cannot stop the exporter").and(released)
    };
    join_all(Cluster::new(dir).pools().iter().map(release)).await.into_iter().collect()
}

/// Whether a line of `systemctl list-jobs` is another unit whose processes are being stopped. A job that waits for this unit is not running.
fn stops_processes(job: &str) -> bool {
    let [_, unit, "stop", "running"] = job.split_whitespace().collect::<Vec<_>>()[..] else { return false };
    unit != "csnap-online.service" && matches!(unit.rsplit_once('.'), Some((_, "service" | "scope")))
}

async fn systemctl(arguments: &[&str]) -> anyhow::Result<String> {
    let output =
        whole::output(Command::new("systemctl").args(arguments)).await.context("cannot run systemctl")?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
