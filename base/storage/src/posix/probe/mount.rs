//! What the mount table says about a directory: the properties that no test on one host can show, and the cures by name.

use std::io;
use std::path::Path;

use rustix::fs::{major, minor};

use super::{Row, Verdict};
use crate::posix::mounts::{self, Entry};

/// The volume options without which a GlusterFS client serves direct reads from its own cache, and holds back direct writes.
const GLUSTER_CURE: &str =
    "set the GlusterFS volume options performance.strict-o-direct=on and performance.quick-read=off";

/// A mounted file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// Its type, as `mount` prints it.
    pub kind: String,
    pub(super) options: Vec<String>,
}

impl Mount {
    /// The file system that holds `dir`.
    ///
    /// # Errors
    /// If `dir` cannot be examined.
    pub fn of(dir: &Path) -> io::Result<Self> {
        let (device, dir) = (rustix::fs::stat(dir)?.st_dev, dir.canonicalize()?);
        let device = format!("{}:{}", major(device), minor(device));
        Ok(Self::find(mounts::of("/proc/self").unwrap_or_default(), &device, &dir))
    }

    /// By device number; or by mount point, since a btrfs subvolume has a number of its own.
    fn find(mut table: Vec<Entry>, device: &str, dir: &Path) -> Self {
        table.retain(|mount| mount.number == device || dir.starts_with(&mount.point));
        match table.into_iter().max_by_key(|mount| (mount.number == device, mount.point.as_os_str().len())) {
            Some(mount) => Self { kind: mount.kind, options: mount.shared_options },
            None => Self { kind: "unknown".to_owned(), options: Vec::new() },
        }
    }

    /// Whether this is a kind of file system that several hosts usually mount.
    #[must_use]
    pub fn is_networked(&self) -> bool {
        self.is_nfs()
            || matches!(self.kind.as_str(), "ceph" | "fuse.ceph-fuse" | "fuse.glusterfs" | "gfs2" | "ocfs2")
    }

    /// Whether operations wait for another process or host.
    pub(in crate::posix) fn has_server(&self) -> bool {
        self.is_networked() || self.kind.starts_with("fuse")
    }

    /// What to change if hosts do not see each other's writes.
    #[must_use]
    pub fn coherence_cure(&self) -> &'static str {
        match self.kind.as_str() {
            "fuse.glusterfs" => GLUSTER_CURE,
            _ if self.is_nfs() => {
                "check that both nodes mount the same export, with lookupcache=positive and without nocto"
            }
            _ => {
                "check that both nodes mount the same shared file system, and turn off its client-side caches"
            }
        }
    }

    fn is_nfs(&self) -> bool {
        matches!(self.kind.as_str(), "nfs" | "nfs4")
    }

    fn has_option(&self, names: &[&str]) -> bool {
        self.options.iter().any(|option| names.contains(&option.as_str()))
    }

    /// A soft NFS mount fails a write that the server may still carry out later, over newer data.
    pub(super) fn retries(&self) -> Option<Row> {
        let verdict = match self.has_option(&["soft", "softerr"]) {
            true => Verdict::Fatal("mount it with the option hard, not soft".to_owned()),
            false => Verdict::Works,
        };
        self.is_nfs().then_some(Row { property: "unlimited retries", verdict })
    }

    /// The rows of the properties that a probe on one host cannot test.
    pub(super) fn rows(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        let mut row = |property, verdict| rows.push(Row { property, verdict });
        if self.has_option(&["nolock", "local_lock=all", "local_lock=flock"]) {
            let instead = "csnap check cannot tell that another host serves the pool; mount without nolock or local_lock";
            row("locks between hosts", Verdict::Missing(instead.to_owned()));
        }
        if self.kind == "zfs" {
            let instead = "a full pool may be unable to fail over or delete; give its dataset a quota that you can raise";
            row("overwrite in place", Verdict::Missing(instead.to_owned()));
        }
        let hint = if self.kind == "fuse.glusterfs" {
            format!("; if you have not yet, {GLUSTER_CURE}")
        } else {
            String::new()
        };
        row(
            "coherence",
            Verdict::Untested(format!(
                "needs two hosts: each node tests it when it joins a shared pool{hint}"
            )),
        );
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "\
21 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw
30 21 0:40 / /mnt/my\\040pool rw - nfs4 server:/export rw,vers=4.2,soft,proto=tcp
31 21 0:41 / /mnt/b rw - btrfs /dev/vdb rw,subvol=/
";

    #[test]
    fn a_directory_is_found_by_its_device_or_its_longest_mount_point() {
        let kind = |device, dir| Mount::find(mounts::parse(TABLE.as_bytes()), device, Path::new(dir)).kind;
        assert_eq!(kind("0:40", "/elsewhere"), "nfs4");
        assert_eq!(kind("0:99", "/mnt/my pool/p"), "nfs4");
        assert_eq!(kind("0:99", "/mnt/b/subvolume"), "btrfs");
        assert_eq!(kind("0:99", "/mnt/bb"), "ext4");
    }

    #[test]
    fn a_soft_nfs_mount_is_fatal() {
        let verdict = |table: &str| {
            Mount::find(mounts::parse(table.as_bytes()), "0:40", Path::new("/"))
                .retries()
                .map(|row| row.verdict)
        };
        assert!(matches!(verdict(TABLE), Some(Verdict::Fatal(cure)) if cure.contains("hard")));
        assert_eq!(verdict(&TABLE.replace("soft", "hard")), Some(Verdict::Works));
    }
}
