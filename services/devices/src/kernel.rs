//! What the kernel reports of a device.

use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap::Target;
use csnap_admin::mounts::{self, Entry};
use csnap_transport::whole;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use serde::{Deserialize, Serialize};

use super::negotiate::Export;
use super::shape::DeviceShape;

/// `/dev/nbdN`, as the kernel counts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Device(pub(crate) u32);

impl Device {
    /// From its path; links are followed.
    pub(crate) fn at(path: &Path) -> anyhow::Result<Self> {
        let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let number = real.to_str().and_then(|path| path.strip_prefix("/dev/nbd")?.parse().ok());
        let number =
            number.with_context(|| format!("{} is not an NBD device (/dev/nbdN)", path.display()))?;
        Ok(Self(number))
    }

    pub(crate) fn path(self) -> PathBuf {
        format!("/dev/nbd{}", self.0).into()
    }

    /// Every device that csnap has connected, in order.
    pub(crate) fn all() -> anyhow::Result<Vec<(Self, Kept)>> {
        let mut devices = Vec::new();
        for entry in std::fs::read_dir("/sys/block").context("cannot list devices")? {
            let name = entry?.file_name();
            let device = name.to_str().and_then(|name| name.strip_prefix("nbd")?.parse().ok()).map(Self);
            devices.extend(device.and_then(|device| Some((device, device.keeper()?))));
        }
        devices.sort_unstable_by_key(|(device, _)| *device);
        Ok(devices)
    }

    pub(crate) fn attribute(self, name: &str) -> Option<String> {
        let text = whole::text(format!("/sys/block/nbd{}/{name}", self.0)).ok()?;
        Some(text.trim_end().to_owned())
    }

    pub(crate) fn size_bytes(self) -> u64 {
        self.attribute("size").and_then(|sectors| sectors.parse::<u64>().ok()).unwrap_or(0) * 512
    }

    /// `None` unless csnap has connected the device.
    pub(crate) fn keeper(self) -> Option<Kept> {
        Kept::from_backend(&self.attribute("backend")?)
    }

    /// The devices whose file is mounted elsewhere, as a pod's raw device is, each with that place. This does not keep a device open.
    pub(crate) fn bound() -> Vec<(Self, PathBuf)> {
        let of_device = |mount: Entry| {
            let device = Self(mount.root.to_str()?.strip_prefix("/nbd")?.parse().ok()?);
            // A container may have the device's own path in this way.
            (mount.kind == "devtmpfs" && mount.point != device.path()).then_some((device, mount.point))
        };
        mounts::of("/proc/self").into_iter().flatten().filter_map(of_device).collect()
    }

    /// A loop device on top of this one, or a place where its file is mounted.
    pub(crate) fn alias(self) -> Option<String> {
        let is_on_top = |other: &std::fs::DirEntry| {
            let file = whole::text(other.path().join("loop/backing_file"));
            file.is_ok_and(|file| self.path() == Path::new(file.trim_end()))
        };
        let on_top = std::fs::read_dir("/sys/block").ok()?.flatten().find(is_on_top);
        let bound =
            || Some(Self::bound().into_iter().find(|(device, _)| *device == self)?.1.display().to_string());
        on_top.map(|other| format!("/dev/{}", other.file_name().display())).or_else(bound)
    }

    /// A process that has it or one of its partitions open.
    pub(crate) fn user(self) -> Option<u32> {
        // By number, because a container has its own name for a device.
        let entries = std::fs::read_dir(format!("/sys/block/nbd{}", self.0)).ok()?.flatten();
        let partitions = entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| name.starts_with("nbd"));
        let numbers: Vec<_> = partitions
            .filter_map(|name| self.attribute(&format!("{name}/dev")))
            .chain(self.attribute("dev"))
            .collect();
        let is_it = |file: std::fs::DirEntry| {
            // Without a sync, so that a file on a hung network file system does not block.
            statx(CWD, file.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).is_ok_and(|found| {
                FileType::from_raw_mode(found.stx_mode.into()) == FileType::BlockDevice
                    && numbers.contains(&format!("{}:{}", found.stx_rdev_major, found.stx_rdev_minor))
            })
        };
        let uses = |pid: &u32| {
            std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().any(is_it)
        };
        let processes = std::fs::read_dir("/proc").ok()?.flatten();
        processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).find(uses)
    }

    pub(crate) fn is_connected(self) -> bool {
        Path::new(&format!("/sys/block/nbd{}/pid", self.0)).exists()
    }
}

/// Who keeps a device connected. The kernel stores it with the device, as its backend identifier.
#[derive(Clone, Debug)]
pub(crate) enum Kept {
    ByProcess(ProcessRecord),
    ByService(Box<Record>),
}

/// Release 0.4 stored the first three fields as an array.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ProcessRecord {
    pub(crate) pid: u32,
    pub(crate) uri: String,
    pub(crate) export: Export,
    /// As [`Record::nonce`].
    #[serde(default)]
    pub(crate) nonce: u64,
}

/// All that the service needs to adopt a device. A later release reads it too, so a new field needs a default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The directory of the service's socket. A host may have a node in each of several pools.
    pub(crate) dir: PathBuf,
    pub(crate) target: Target,
    pub(crate) uri: String,
    pub(crate) shape: DeviceShape,
    /// As it was at the first connection.
    pub(crate) export: Export,
    /// Tells the device from an earlier one of the same number and volume.
    pub(crate) nonce: u64,
    /// When the device was connected, after boot.
    #[serde(default)]
    pub(crate) since_micros: u64,
}

impl Kept {
    fn from_backend(text: &str) -> Option<Self> {
        match text.split_once(' ')? {
            ("csnap-devices", record) => serde_json::from_str(record).ok().map(Self::ByService),
            ("csnap-attach", record) => serde_json::from_str(record).ok().map(Self::ByProcess),
            _ => None,
        }
    }

    /// As the kernel keeps it: at most 4095 bytes of any text.
    pub(crate) fn to_backend(&self) -> anyhow::Result<String> {
        Ok(match self {
            Self::ByProcess(record) => format!("csnap-attach {}", serde_json::to_string(record)?),
            Self::ByService(record) => format!("csnap-devices {}", serde_json::to_string(record)?),
        })
    }

    /// The number by which csnap's exporter knows the device.
    pub(crate) fn nonce(&self) -> u64 {
        match self {
            Self::ByProcess(record) => record.nonce,
            Self::ByService(record) => record.nonce,
        }
    }

    pub(crate) fn uri(&self) -> &str {
        match self {
            Self::ByProcess(record) => &record.uri,
            Self::ByService(record) => &record.uri,
        }
    }

    /// The device's own background process, unless it has exited. Another process may have its number by now.
    pub(crate) fn process(&self) -> Option<rustix::process::Pid> {
        let Self::ByProcess(ProcessRecord { pid, .. }) = self else { return None };
        let words = whole::text(format!("/proc/{pid}/cmdline")).ok()?;
        words.split('\0').find(|word| *word == "--keep")?;
        rustix::process::Pid::from_raw(i32::try_from(*pid).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_that_release_0_4_has_connected_is_known() {
        let text = r#"csnap-attach [7,"nbd://h/v",{"size_bytes":512,"flags":1,"block_bytes_min":1,"description":[]}]"#;
        assert_eq!(Kept::from_backend(text).unwrap().uri(), "nbd://h/v");
    }
}
