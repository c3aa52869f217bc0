//! Keeps an installed host's daemons running where there is no systemd. A file `restart-DAEMON` beside the sockets asks for a restart,
//! and the daemon stays down while there is a file `stopped-DAEMON`.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use csnap_admin::installed::Installed;
use csnap_admin::text::quoted;
use csnap_admin::{PoolName, agents, binary, fail, lockds, process};
use csnap_proto::message::local::ToAgent;
use tokio::time::{Instant, sleep, timeout};

use super::child::{self, Program, Supervised};
use super::files;
use super::units::OF_A_POOL;
use crate::core::service::{daemon_of, split_daemon};

const STARTS_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(200);

fn restart_request(layout: &Installed, daemon: &str) -> PathBuf {
    layout.run.join(format!("restart-{daemon}"))
}

fn stop_mark(layout: &Installed, daemon: &str) -> PathBuf {
    layout.run.join(format!("stopped-{daemon}"))
}

pub(super) fn is_running(layout: &Installed) -> bool {
    File::open(layout.run.join("supervisor.pid")).is_ok_and(|file| file.try_lock_shared().is_err())
}

pub(super) async fn stop(layout: &Installed, daemon: &str) -> anyhow::Result<()> {
    if !is_running(layout) {
        return Ok(());
    }
    // A daemon without its file stays down anyway, and starts when it gets one.
    if files::config(layout, daemon).exists() {
        std::fs::write(stop_mark(layout, daemon), "")?;
    }
    request_restart(layout, daemon).await
}

/// Ends a [`stop`], if there was one.
pub(super) fn allow(layout: &Installed, daemon: &str) {
    let _ = std::fs::remove_file(stop_mark(layout, daemon));
}

pub(super) async fn restart(layout: &Installed, daemon: &str) -> anyhow::Result<()> {
    allow(layout, daemon);
    request_restart(layout, daemon).await
}

async fn request_restart(layout: &Installed, daemon: &str) -> anyhow::Result<()> {
    let (request, until) = (restart_request(layout, daemon), Instant::now() + STARTS_WITHIN);
    std::fs::write(&request, "").with_context(|| format!("cannot write {}", request.display()))?;
    while request.exists() {
        if Instant::now() > until {
            fail!(
                Unavailable,
                "cannot restart the {daemon}: neither systemd nor csnap cluster supervise runs it"
            );
        }
        sleep(LOOK_EVERY / 4).await;
    }
    Ok(())
}

/// `/run` is empty after a reboot.
fn create_directories(layout: &Installed) -> anyhow::Result<()> {
    for (dir, mode) in [(&layout.run, 0o755), (&layout.state, 0o700), (&layout.logs, 0o700)] {
        dir.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        DirBuilder::new()
            .recursive(true)
            .mode(mode)
            .create(dir)
            .with_context(|| format!("cannot create {}", dir.display()))?;
    }
    Ok(())
}

pub(crate) async fn start(root: &Path) -> anyhow::Result<String> {
    let layout = Installed::under(root);
    create_directories(&layout)?;
    // A second supervisor exits at once.
    let mut supervisor = Command::new(binary::path()?);
    supervisor
        .args(["cluster", "supervise"])
        .arg(root)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    tokio::process::Command::from(supervisor).spawn().context("cannot start the supervisor")?;
    let (until, pid_file) =
        (Instant::now() + STARTS_WITHIN, quoted(&layout.run.join("supervisor.pid").to_string_lossy()));
    loop {
        let lockd_listens = !layout.config.join("lockd.toml").exists()
            || lockds::read(&layout.state.join("lockd/address")).is_some();
        let store = lockds::read(&layout.config.join("store.toml"))
            .map(|text| store_address(&text, &layout.config))
            .transpose()?;
        let store_listens = store.is_none_or(|address| std::net::TcpStream::connect(address).is_ok());
        let has_node = layout.is_witness() || agents::status(&layout.run.join("agent.sock")).await.is_ok();
        if lockd_listens && store_listens && has_node && is_running(&layout) {
            return Ok(format!("in the background, until the next reboot or kill $(cat {pid_file})"));
        }
        if Instant::now() > until {
            fail!(
                Unavailable,
                "the daemons did not start, and are being retried; see the logs in {}, or stop them with kill $(cat {pid_file})",
                layout.logs.display()
            );
        }
        sleep(Duration::from_millis(20)).await;
    }
}

fn store_address(text: &str, file: &Path) -> anyhow::Result<std::net::SocketAddr> {
    Ok(csnap_store::shell::StoreConfig::parse(
        &csnap_admin::hosts::Hosts::default().resolve_in(text, file)?,
        file,
    )?
    .address())
}

/// Keeps the daemons running until SIGTERM, as `csnap up` does.
pub fn supervise(root: &Path) -> anyhow::Result<()> {
    // It fails only if this process has left its terminal already.
    let _ = rustix::process::setsid();
    let layout = Installed::under(root);
    if !layout.config.is_dir() {
        fail!(
            NotFound,
            "{} does not exist; run csnap cluster install or join first",
            layout.config.display()
        );
    }
    create_directories(&layout)?;
    let mut pid_file = File::options().append(true).create(true).open(layout.run.join("supervisor.pid"))?;
    pid_file.try_lock().context("another supervisor is running")?;
    pid_file.set_len(0)?;
    writeln!(pid_file, "{}", std::process::id())?;
    process::block_on(async {
        let (mut shutdown, mut running) = (std::pin::pin!(process::shutdown()?), BTreeMap::new());
        loop {
            look_after_daemons(&layout, &mut running).await;
            if timeout(LOOK_EVERY, &mut shutdown).await.is_ok() {
                break;
            }
        }
        for pool in layout.pools() {
            let _ = agents::ask(&pool.run.join("agent.sock"), ToAgent::StopExporter, child::EXPORTERS_WITHIN)
                .await;
        }
        let is_last = |daemon: &String| ["lockd", "store"].contains(&split_daemon(daemon).0);
        let (last, first): (Vec<_>, Vec<_>) = running.into_iter().partition(|(daemon, _)| is_last(daemon));
        for daemons in [first, last] {
            child::stop_all(daemons.into_iter().map(|(_, child)| child).collect()).await;
        }
        Ok(())
    })
}

/// Carries the requests out, and starts each daemon that has its file.
async fn look_after_daemons(layout: &Installed, running: &mut BTreeMap<String, Supervised>) {
    for request in std::fs::read_dir(&layout.run).into_iter().flatten().flatten() {
        if let Some(daemon) = request.file_name().to_str().and_then(|name| name.strip_prefix("restart-")) {
            child::stop_all(Vec::from_iter(running.remove(daemon))).await;
            let _ = std::fs::remove_file(request.path());
        }
    }
    for pool in
        [PoolName::FIRST].into_iter().chain(files::further_pools(layout)).map(|pool| layout.of_pool(pool))
    {
        let kinds = ["store", "lockd", "agent", "devices", "host"].into_iter();
        for kind in kinds.filter(|kind| pool.pool.is_first() || OF_A_POOL.contains(kind)) {
            let name = daemon_of(kind, pool.pool);
            let (config, log) = (files::config(layout, &name), layout.logs.join(format!("{name}.log")));
            if !running.contains_key(&name) && config.exists() && !stop_mark(layout, &name).exists() {
                // The daemon reports a directory that is missing.
                let _ = std::fs::create_dir_all(&pool.run);
                running.insert(name.clone(), Supervised::start(Program { name, daemon: kind, config, log }));
            }
        }
    }
}
