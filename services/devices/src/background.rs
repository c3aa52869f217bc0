//! Gives a device a background process of its own, where there is no device service.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};
use csnap_admin::fail;
use csnap_transport::listener;
use csnap_transport::whole;

use super::connected;
use super::keeper::{self, Keeper, Owner};
use super::kernel::{Device, Kept, ProcessRecord};
use super::remote::Remote;
use super::shape::DeviceShape;

/// In place of a device's path: any free device.
pub const AUTO: &str = "auto";

/// Makes commands that choose a device take turns, so that two at once do not give a volume two devices.
const CHOICE_LOCK: &str = "/run/csnap-attach.lock";

/// The device that a background process has connected to `remote`, if any.
pub(crate) fn existing(
    remote: &Remote,
    wanted: Option<Device>,
    shape: DeviceShape,
) -> anyhow::Result<Option<PathBuf>> {
    let is_it = |(device, kept): &(Device, Kept)| {
        matches!(kept, Kept::ByProcess(record) if record.uri == remote.uri())
            && wanted.is_none_or(|wanted| wanted == *device)
    };
    let Some((device, kept)) = Device::all()?.into_iter().find(is_it) else { return Ok(None) };
    let (Kept::ByProcess(ProcessRecord { export, .. }), Some(_)) = (&kept, kept.process()) else {
        fail!(
            Busy,
            "{} is already connected to {remote}, by a process that is gone; detach it first",
            device.path().display()
        );
    };
    connected::check_and_follow(device, export, remote, shape)?;
    Ok(Some(device.path()))
}

pub(crate) fn attach(remote: &Remote, wanted: Option<Device>, shape: DeviceShape) -> anyhow::Result<PathBuf> {
    let open = || std::fs::File::options().append(true).create(true).mode(0o600).open(CHOICE_LOCK).ok();
    // A rescue system may have no /run.
    let turn = wanted.is_none().then(open).flatten();
    turn.iter().try_for_each(std::fs::File::lock)?;
    if let Some(path) = existing(remote, wanted, shape)? {
        return Ok(path);
    }
    let mut keeper = Command::new(csnap_admin::binary::path()?);
    // It must not keep a file system busy with its working directory.
    keeper.current_dir("/").args(["attach", "--keep", "--uri", remote.uri()]);
    keeper.arg(wanted.map_or_else(|| AUTO.into(), Device::path));
    keeper.arg("--block-size").arg(shape.block_size.to_string());
    keeper.arg("--connections").arg(shape.connections.to_string());
    let trusted: Vec<_> = listener::trusted_users().iter().map(u32::to_string).collect();
    keeper.env(listener::TRUSTED_USERS_VARIABLE, trusted.join(","));
    keeper.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    // Ctrl-C must not reach it.
    let mut keeper = keeper.process_group(0).spawn()?;
    let told = whole::stream(keeper.stdout.take().context("it is piped")?, whole::LINE_BYTES_MAX)?;
    if !told.is_empty() {
        return Ok(String::from_utf8(told)?.into());
    }
    let told = whole::stream(keeper.stderr.take().context("it is piped")?, whole::COMPLAINT_BYTES_MAX)?;
    keeper.wait()?;
    bail!("{}", String::from_utf8_lossy(&told).trim().trim_start_matches("csnap: "))
}

struct Background;

impl Owner for Background {}

/// The background process. Prints the device's path and closes its output, then runs until the device is disconnected.
pub fn keep(remote: &Remote, path: Option<&Path>, shape: DeviceShape) -> anyhow::Result<()> {
    let wanted = path.map(Device::at).transpose()?;
    keeper::check_free(wanted)?;
    let null = std::fs::File::options().write(true).open("/dev/null")?;
    let nonce = getrandom::u64().map_err(anyhow::Error::msg)?;
    let (sockets, export) = keeper::connect_all(&remote.clone().for_device(Some(nonce)), shape.connections)?;
    let (pid, uri) = (std::process::id(), remote.uri().to_owned());
    let kept = Kept::ByProcess(ProcessRecord { pid, uri, export: export.identifying(), nonce });
    let keeper = Keeper::connect(wanted, &kept, shape, (sockets, export))?;
    // If the command was interrupted, the next one finds the device.
    let _ = write!(std::io::stdout(), "{}", keeper.device.path().display())
        .and_then(|()| std::io::stdout().flush());
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    keeper.stay(&Background);
    Ok(())
}
