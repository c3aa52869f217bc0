//! Unmounts and detaches the service's devices when the host shuts down.
//!
//! systemd takes them for local disks, and would unmount them only after it has stopped csnap and the network.
//!
//! Invariant: no device stays connected. Its requests would wait for an exporter, and the host would never power off.
//! Anything that can wait for a device runs in another process or thread.

use std::path::{Path, PathBuf};
use std::time::Duration;

use csnap_admin::one_line;
use csnap_admin::process::notice;
use futures_util::future::join_all;
use rustix::process::{Signal, kill_process};
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::kernel::{Device, Kept};
use super::netlink::Driver;
use super::stack::Stack;

const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The time that a process gets after each signal.
const EXIT_WITHIN: Duration = Duration::from_secs(10);

/// A device that completes no request for this long is given up. A failover and the replacement of a frozen exporter take less.
const STALLED_AFTER: Duration = Duration::from_secs(45);

/// The limit for a device that makes progress. The unit's own timeout must not expire first.
const RELEASED_WITHIN: Duration = Duration::from_secs(240);

pub async fn release_all(dir: &Path) -> anyhow::Result<()> {
    let mut devices = Device::all()?;
    devices.retain(|(_, kept)| matches!(kept, Kept::ByService(record) if record.dir == dir));
    // All are unmounted before any is disconnected, because a file system may span several.
    join_all(devices.iter().map(|(device, _)| attempt(*device, "unmount", vacate(*device)))).await;
    let detach = async |device: Device| {
        attempt(device, "detach", async { super::detach(dir, &device.path()).await.map(drop) }).await;
        if device.is_connected() {
            notice(format!("disconnecting {} by force", device.path().display()));
            Driver::open()?.disconnect(device.0)?;
        }
        Ok(())
    };
    join_all(devices.iter().map(|(device, _)| detach(*device))).await.into_iter().collect()
}

/// Logs a step that fails or stalls.
async fn attempt(device: Device, verb: &str, step: impl Future<Output = anyhow::Result<()>>) {
    let why = tokio::select! {
        result = step => result.err().map(|error| one_line(&error)),
        () = stalls(device) => Some("the pool does not answer".to_owned()),
        () = sleep(RELEASED_WITHIN) => Some("timed out".to_owned()),
    };
    if let Some(why) = why {
        notice(format!("cannot {verb} {}: {why}", device.path().display()));
    }
}

async fn stalls(device: Device) {
    // The first eight fields count completed reads and writes.
    let completed = || Some(device.attribute("stat")?.split_whitespace().take(8).collect::<String>());
    let (mut last, mut since) = (completed(), Instant::now());
    while since.elapsed() < STALLED_AFTER {
        sleep(LOOK_EVERY).await;
        if std::mem::replace(&mut last, completed()) != last {
            since = Instant::now();
        }
    }
}

/// Ends the processes that systemd has left running on the device, unmounts it, and flushes it.
async fn vacate(device: Device) -> anyhow::Result<()> {
    let stack = spawn_blocking(move || Stack::on(device)).await?;
    run_on_each("swapoff", "--", stack.swap_areas()).await;
    for signal in [Signal::TERM, Signal::KILL] {
        unmount(&stack).await;
        for pid in stack.users() {
            // It may have exited.
            let _ = kill_process(pid, signal);
        }
        let until = Instant::now() + EXIT_WITHIN;
        while !stack.users().is_empty() && Instant::now() < until {
            sleep(LOOK_EVERY).await;
        }
    }
    unmount(&stack).await;
    run_on_each("sync", "--file-system", stack.mount_points()).await;
    run_on_each("sync", "--", stack.paths()).await;
    anyhow::ensure!(stack.mount_points().is_empty(), "its file system is still in use, and was only flushed");
    Ok(())
}

async fn unmount(stack: &Stack) {
    run_on_each("umount", "--recursive", stack.mount_points()).await;
}

/// The program logs its own failure.
async fn run_on_each(program: &str, option: &str, paths: Vec<PathBuf>) {
    for path in paths {
        if let Err(error) = Command::new(program).arg(option).arg(path).status().await {
            notice(format!("cannot run {program}: {error}"));
        }
    }
}
