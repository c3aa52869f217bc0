//! Finds what lies on top of a device: partitions, device-mapper and loop devices, mounts, swap areas and processes.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use csnap_admin::mounts::{self, Entry, unescape};
use csnap_transport::whole;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use rustix::process::Pid;

use super::kernel::Device;

const BLOCK_DEVICES: &str = "/sys/class/block";

/// A device, and the block devices that depend on it.
#[derive(Default)]
pub(crate) struct Stack {
    /// Their kernel names, lowest first.
    names: Vec<OsString>,
    /// Their numbers and those of their file systems, as `MAJOR:MINOR`.
    numbers: BTreeSet<String>,
}

impl Stack {
    pub(crate) fn on(device: Device) -> Self {
        let (mut stack, mut others) = (Self::default(), Vec::from_iter(entries(BLOCK_DEVICES)));
        let mut next = others.iter().position(|dir| dir.file_name() == device.path().file_name());
        while let Some(dir) = next.map(|index| others.swap_remove(index)) {
            stack.names.extend(dir.file_name().map(Into::into));
            stack.numbers.extend(line_of(dir.join("dev")));
            next = others.iter().position(|dir| stack.carries(dir));
        }
        // Btrfs has numbers of its own.
        for Entry { number, source, point, .. } in mounts("/proc/self") {
            if source.starts_with("/dev") && stack.has(source) {
                stack.numbers.extend(number_of(point).into_iter().chain([number]));
            }
        }
        stack
    }

    /// Whether the block device with this sysfs directory lies directly on the stack.
    fn carries(&self, dir: &Path) -> bool {
        let below = entries(dir.join("slaves")).chain([dir.join("..")]);
        below.filter_map(|lower| line_of(lower.join("dev"))).any(|number| self.numbers.contains(&number))
            || line_of(dir.join("loop/backing_file")).is_some_and(|file| self.has(file))
    }

    /// Whether a file is one of the devices, or lies on one.
    fn has(&self, file: impl AsRef<Path>) -> bool {
        number_of(file).is_some_and(|number| self.numbers.contains(&number))
    }

    /// The device files, highest first.
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        self.names.iter().rev().map(|name| Path::new("/dev").join(name)).collect()
    }

    /// The newest first. A pod's raw device is a mount of the device file.
    pub(crate) fn mount_points(&self) -> Vec<PathBuf> {
        let of_files = Device::bound().into_iter().filter(|(device, _)| self.has(device.path()));
        let own = mounts("/proc/self").into_iter().rev().filter(|mount| self.numbers.contains(&mount.number));
        own.map(|mount| mount.point).chain(of_files.map(|(_, point)| point)).collect()
    }

    /// One mount point for each file system.
    pub(crate) fn file_systems(&self) -> Vec<PathBuf> {
        let own = mounts("/proc/self").into_iter().filter(|mount| self.numbers.contains(&mount.number));
        let mut seen = BTreeSet::new();
        own.filter(|mount| self.has(&mount.point) && seen.insert(mount.number.clone()))
            .map(|mount| mount.point)
            .collect()
    }

    pub(crate) fn swap_areas(&self) -> Vec<PathBuf> {
        let table = line_of("/proc/swaps").unwrap_or_default();
        let areas = table.lines().skip(1).filter_map(|line| line.split_whitespace().next());
        areas.map(|area| unescape(area.as_bytes())).filter(|area| self.has(area)).collect()
    }

    /// The processes that have a file open, or that have a mount which the host lacks, as a container does.
    pub(crate) fn users(&self) -> Vec<Pid> {
        let points = |process: &Path| -> BTreeSet<PathBuf> {
            let own = mounts(process).into_iter().filter(|mount| self.numbers.contains(&mount.number));
            own.map(|mount| mount.point).collect()
        };
        let namespace = |process: &Path| std::fs::read_link(process.join("ns/mnt")).ok();
        let host = Path::new("/proc/self");
        let (host_points, host_namespace) = (points(host), namespace(host));
        let uses = |process: &Path| {
            let mut files =
                entries(process.join("fd")).chain(["cwd", "root", "exe"].map(|link| process.join(link)));
            files.any(|file| self.has(file))
                || namespace(process) != host_namespace && !points(process).is_subset(&host_points)
        };
        let is_csnap = |process: &Path| {
            line_of(process.join("cgroup")).is_some_and(|group| group.contains("/system.slice/csnap-"))
        };
        let user = |process: PathBuf| {
            let pid = Pid::from_raw(process.file_name()?.to_str()?.parse().ok()?)?;
            (!pid.is_init() && uses(&process) && !is_csnap(&process)).then_some(pid)
        };
        entries("/proc").filter_map(user).collect()
    }
}

/// The number of a block device, or else that of the file's file system. A hung network file system is not asked.
fn number_of(file: impl AsRef<Path>) -> Option<String> {
    let found = statx(CWD, file.as_ref(), AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    Some(match FileType::from_raw_mode(found.stx_mode.into()) {
        FileType::BlockDevice => format!("{}:{}", found.stx_rdev_major, found.stx_rdev_minor),
        _ => format!("{}:{}", found.stx_dev_major, found.stx_dev_minor),
    })
}

fn mounts(process: impl AsRef<Path>) -> Vec<Entry> {
    mounts::of(process).unwrap_or_default()
}

fn entries(dir: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn line_of(file: impl AsRef<Path>) -> Option<String> {
    Some(whole::text(file).ok()?.trim_end().to_owned())
}
