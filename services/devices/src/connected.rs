//! Operations on a connected device, whoever keeps it.

use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

use anyhow::Context;
use csnap_admin::fail;

use super::kernel::{Device, Kept};
use super::negotiate::{self, Export};
use super::netlink::Driver;
use super::remote::Remote;
use super::shape::DeviceShape;

/// udev opens a device for a moment after each change.
const CLOSED_WITHIN: Duration = Duration::from_secs(2);

/// How long a device is waited for that was told to disconnect.
const GONE_WITHIN: Duration = Duration::from_secs(10);

/// A keeper looks at the size every 5 s.
const GROWN_WITHIN: Duration = Duration::from_secs(20);

/// For a repeated attach: checks that the device is as requested, and waits until it has the export's size.
pub(crate) fn check_and_follow(
    device: Device,
    has: &Export,
    remote: &Remote,
    shape: DeviceShape,
) -> anyhow::Result<()> {
    let (path, export) = (device.path(), negotiate::look_patiently(remote)?);
    if !export.is_same_volume(has) || device.size_bytes() > export.size_bytes {
        fail!(Busy, "{} is connected to an earlier {}; detach it first", path.display(), remote.export);
    }
    let block_bytes = shape.block_size.max(export.block_bytes_min);
    if let Some(other) =
        device.attribute("queue/logical_block_size").filter(|has| *has != block_bytes.to_string())
    {
        fail!(Busy, "{} is already connected with a block size of {other}; detach it first", path.display());
    }
    if !wait(GROWN_WITHIN, || device.size_bytes() + u64::from(block_bytes) > export.size_bytes) {
        fail!(
            TimedOut,
            "{} has not grown to the size of {}; it waits while its requests are slow, so see csnap health and csnap volume limit",
            path.display(),
            remote.export
        );
    }
    Ok(())
}

/// Disconnects a device that is not in use, and waits until it is free.
pub(crate) fn disconnect(device: Device) -> anyhow::Result<()> {
    let (path, backend, keeper) = (device.path(), device.attribute("backend"), device.keeper());
    if !device.is_connected() {
        fail!(NotFound, "{} is not connected", path.display());
    }
    let exclusively = rustix::fs::OFlags::EXCL.bits().cast_signed();
    let held = std::fs::File::options().read(true).custom_flags(exclusively).open(&path);
    if held.is_err_and(|error| error.kind() == std::io::ErrorKind::ResourceBusy) {
        fail!(Busy, "{} is in use: unmount it first", path.display());
    }
    if let Some(alias) = device.alias() {
        fail!(Busy, "{} is in use as {alias}: unmount or detach that first", path.display());
    }
    if !wait(CLOSED_WITHIN, || device.user().is_none())
        && let Some(pid) = device.user()
    {
        fail!(Busy, "{} is open in process {pid}: stop that process first", path.display());
    }
    // The number is given to another volume as soon as it is free.
    let is_same = || device.is_connected() && device.attribute("backend") == backend;
    if is_same() {
        Driver::open()?
            .disconnect(device.0)
            .with_context(|| format!("cannot disconnect {}", path.display()))?;
    }
    let process = || keeper.as_ref().and_then(Kept::process);
    if let Some(pid) = process() {
        // It would notice by itself, unless it is waiting for its exporter.
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
    }
    if !wait(GONE_WITHIN, || !is_same() && process().is_none()) {
        fail!(Failed, "{} was disconnected, but a process still has it open", path.display());
    }
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "the kernel takes real time")]
fn wait(within: Duration, is_done: impl Fn() -> bool) -> bool {
    let began = Instant::now();
    while !is_done() {
        if began.elapsed() > within {
            return false;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    true
}
