//! Keeps an installed host's daemons running where there is no systemd. A file `restart-DAEMON` beside the sockets asks for a restart.

use std::fs::{DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use csnap::internal::installed::Installed;
use csnap::internal::text::quoted;
use csnap::internal::{agents, binary, fail, lockds, process};
use csnap_proto::message::local::ToAgent;
use tokio::time::{Instant, sleep, timeout};

use super::child::{self, Program, Supervised};
use super::files;

const STARTS_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(200);

fn restart_request(layout: &Installed, daemon: &str) -> PathBuf {
    layout.run.join(format!("restart-{daemon}"))
}

pub(crate) fn is_running(layout: &Installed) -> bool {
    File::open(layout.run.join("supervisor.pid")).is_ok_and(|file| file.try_lock_shared().is_err())
}

pub(crate) async fn restart(layout: &Installed, daemon: &str) -> anyhow::Result<()> {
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
    for (dir, mode) in [(&layout.run, 0o755), (&layout.state, 0o700), (&layout.logs, 0o750)] {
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
        if lockd_listens && store_listens && agents::status(&layout.run.join("agent.sock")).await.is_ok() {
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
        &csnap::internal::hosts::Hosts::default().resolve_in(text, file)?,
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
        let mut shutdown = std::pin::pin!(process::shutdown()?);
        let mut daemons = ["store", "lockd", "agent", "devices", "host"].map(|daemon| (daemon, None));
        loop {
            for (daemon, running) in &mut daemons {
                let request = restart_request(&layout, daemon);
                if request.exists() {
                    child::stop_all(Vec::from_iter(running.take())).await;
                    let _ = std::fs::remove_file(request);
                }
                let (config, log) = (
                    files::config(&layout, if *daemon == "devices" { "agent" } else { daemon }),
                    layout.logs.join(format!("{daemon}.log")),
                );
                if running.is_none() && config.exists() {
                    *running =
                        Some(Supervised::start(Program { name: (*daemon).to_owned(), daemon, config, log }));
                }
            }
            if timeout(LOOK_EVERY, &mut shutdown).await.is_ok() {
                break;
            }
        }
        let [store, lockd, agent, devices, host] = daemons.map(|(_, running)| running);
        let _ =
            agents::ask(&layout.run.join("agent.sock"), ToAgent::StopExporter, child::EXPORTERS_WITHIN).await;
        child::stop_all(host.into_iter().chain(devices).chain(agent).collect()).await;
        child::stop_all(lockd.into_iter().chain(store).collect()).await;
        Ok(())
    })
}
