//! Kernel devices: `csnap attach VOL /dev/nbdN`, and `csnap detach`.
//!
//! The kernel speaks NBD itself over sockets that it is given. What it cannot do is connect anew when the exporter was restarted, and
//! the stock client's `-persist` does not do it either. So a [`keeper`] stays with each device, in the node's [`service`] or else in a
//! [`background`] process: requests wait in the kernel until it brings a new socket.
//!
//! One socket unless more are asked for, since the kernel sends a request that takes long again if it has another one, while the first may still be carried out:
//! after whatever was written there since.
//!
//! This crate offers no API to other programs. They use the crate `csnap`.
#![allow(missing_docs, reason = "it is no API")]

mod background;
mod connected;
mod keeper;
mod kernel;
mod negotiate;
mod netlink;
mod remote;
pub mod service;
mod shape;
pub mod shutdown;
mod stack;

use std::path::{Path, PathBuf};

use anyhow::bail;
use csnap::{Cluster, Sharing, Target};
use csnap_admin::devices::{self, Request};
use csnap_admin::fail;
use csnap_admin::installed::POOLS;
use tokio::task::spawn_blocking;

pub use background::{AUTO, keep};
use kernel::{Device, Kept};
pub use remote::Remote;
pub use shape::DeviceShape;

/// Connects the device at `path` or a free one, and returns its path. The node's service keeps it if `of` says which volume it is.
pub async fn attach(
    remote: Remote,
    of: Option<(&Cluster, Target, Sharing)>,
    path: Option<&Path>,
    shape: DeviceShape,
) -> anyhow::Result<PathBuf> {
    let wanted = path.map(Device::at).transpose()?;
    if !may_configure_devices() {
        let command = remote.nbd_client(&wanted.unwrap_or(Device(0)).path(), shape);
        bail!("connecting a device requires root; use sudo, or have root run: {command}");
    }
    let Some((cluster, target, sharing)) =
        of.filter(|(cluster, ..)| devices::socket(cluster.dir()).is_some())
    else {
        return spawn_blocking(move || background::attach(&remote, wanted, shape)).await?;
    };
    if let Some(from_before_the_service) =
        spawn_blocking(move || background::existing(&remote, wanted, shape)).await??
    {
        return Ok(from_before_the_service);
    }
    let DeviceShape { block_size: block_bytes, connections } = shape;
    let request =
        Request::Attach { target, sharing, path: wanted.map(Device::path), block_bytes, connections };
    Ok(devices::ask::<csnap::Device>(cluster.dir(), &request).await?.path)
}

/// Whether this process has `CAP_SYS_ADMIN`; where that is not known, the kernel will say.
fn may_configure_devices() -> bool {
    const CAP_SYS_ADMIN: u64 = 1 << 21;
    csnap_transport::procfs::own_mask("CapEff").is_none_or(|capabilities| capabilities & CAP_SYS_ADMIN != 0)
}

/// Disconnects the device at a path, or that of a volume or snapshot. Returns its path.
pub async fn detach(dir: &Path, what: &Path) -> anyhow::Result<PathBuf> {
    let (device, path) = match (Device::at(what), what.to_str().and_then(|name| name.parse().ok())) {
        (Err(_), Some(target)) => device_of(dir, &target).map(|device| (device, device.path()))?,
        (device, _) => (device?, what.to_owned()),
    };
    match device.keeper() {
        Some(Kept::ByService(record))
            if tokio::net::UnixStream::connect(record.dir.join(devices::SOCKET)).await.is_ok() =>
        {
            devices::ask(&record.dir, &Request::Detach { path: device.path(), target: record.target }).await?
        }
        _ => spawn_blocking(move || connected::disconnect(device)).await??,
    }
    Ok(path)
}

/// Among the devices of the nodes under `dir`.
fn device_of(dir: &Path, target: &Target) -> anyhow::Result<Device> {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let is_here =
        |other: &Path| real(other).strip_prefix(real(dir)).is_ok_and(|rest| !rest.starts_with(POOLS));
    let mut devices = Device::all()?;
    devices.retain(|(_, kept)| match kept {
        Kept::ByService(record) => record.target == *target && is_here(&record.dir),
        Kept::ByProcess(record) => record.uri.parse().is_ok_and(|remote: Remote| {
            [Sharing::Exclusive, Sharing::Movable, Sharing::Multi]
                .iter()
                .any(|sharing| sharing.export_name(target) == remote.export)
                && remote.socket().is_some_and(is_here)
        }),
    });
    match devices[..] {
        [(device, _)] => Ok(device),
        [] => fail!(NotFound, "{target} has no device on this host; see csnap attach --list"),
        _ => fail!(Invalid, "{target} has several devices; name one from csnap attach --list"),
    }
}

/// Every device that was connected by `csnap attach`, with its URI.
pub fn list() -> anyhow::Result<Vec<(PathBuf, String)>> {
    Ok(Device::all()?.iter().map(|(device, kept)| (device.path(), kept.uri().to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_known_by_their_number() {
        assert_eq!(Device::at(Path::new("/dev/nbd12")).expect("one"), Device(12));
        for path in ["/dev/nbd", "/dev/sda", "/dev/nbd1p1", "nbd1"] {
            assert!(Device::at(Path::new(path)).is_err(), "{path}");
        }
    }
}
