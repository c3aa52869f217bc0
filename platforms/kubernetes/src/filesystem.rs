//! Recognises, creates, mounts and grows the file system on a device.

use std::os::unix::fs::FileExt;
use std::path::Path;

use tokio::process::Command;

use crate::error::{Result, fail, io};
use crate::mounts::{self, run};

/// The offset of `sb_inprogress`. mkfs.xfs writes the superblock first and clears this byte last; mkfs.ext4 writes the superblock last.
const XFS_IN_PROGRESS: u64 = 126;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FileSystem {
    #[default]
    Ext4,
    Xfs,
}

impl FileSystem {
    pub(crate) fn named(name: &str) -> Option<Self> {
        [Self::Ext4, Self::Xfs].into_iter().find(|known| known.name() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    /// Below this, ext4 gets no journal, and mkfs.xfs refuses.
    pub(crate) fn bytes_min(self) -> u64 {
        match self {
            Self::Ext4 => 8 << 20,
            Self::Xfs => 300 << 20,
        }
    }

    /// `None` if the device has no known signature, or `mkfs` has not finished. That does not make it empty.
    pub(crate) async fn on(device: &csnap::Device) -> Result<Option<Self>> {
        let tags = run(Command::new("blkid").args(["-p", "-o", "export"]).arg(&device.path), &[0, 2]).await?;
        let tag = |key| tags.lines().find_map(|line| line.strip_prefix(key));
        let Some(content) = tag("PTTYPE=").map(|_| "a partition table").or(tag("TYPE=")) else {
            return Ok(None);
        };
        match Self::named(content) {
            Some(Self::Xfs) if byte_at(&device.path, XFS_IN_PROGRESS).await? != 0 => Ok(None),
            None => fail!(
                FailedPrecondition,
                "{} holds {content}, not ext4 or xfs; use it with volumeMode: Block",
                device.target
            ),
            known => Ok(known),
        }
    }

    pub(crate) async fn create(self, device: &Path, is_blank: bool) -> Result<()> {
        let options = match self {
            // Otherwise the kernel would fill the inode tables with zeros, which take space.
            Self::Ext4 if is_blank => "-F -b 4096 -m 0 -E nodiscard,assume_storage_prezeroed=1",
            Self::Ext4 => "-F -b 4096 -m 0",
            Self::Xfs => "-f -K",
        };
        run(
            Command::new(format!("mkfs.{}", self.name())).arg("-q").args(options.split(' ')).arg(device),
            &[0],
        )
        .await
        .map(drop)
    }

    /// The caller's options override the defaults.
    pub(crate) async fn mount(
        self,
        device: &Path,
        point: &Path,
        options: &[String],
        is_read_only: bool,
    ) -> Result<()> {
        if self == Self::Ext4 && !is_read_only && mounts::of(device)?.is_empty() {
            // Statuses 1 and 2 mean that errors were corrected.
            run(Command::new("e2fsck").arg("-p").arg(device), &[0, 1, 2]).await?;
        }
        // A clone has the UUID of its source.
        let defaults = if self == Self::Xfs { "discard,nouuid" } else { "discard" };
        let all = [defaults]
            .into_iter()
            .chain(options.iter().map(String::as_str))
            .chain(is_read_only.then_some("ro"));
        mounts::mount(self.name(), &all.collect::<Vec<_>>().join(","), device, point).await
    }
}

/// Lets the file system fill its device, if it is mounted writable.
pub(crate) async fn grow(device: &Path) -> Result<()> {
    let Some(mount) = mounts::of(device)?.into_iter().find(|mount| !mount.is_read_only) else {
        return Ok(());
    };
    match mount.file_system.as_deref().and_then(FileSystem::named) {
        Some(FileSystem::Ext4) => run(Command::new("resize2fs").arg(device), &[0]).await.map(drop),
        Some(FileSystem::Xfs) => {
            run(Command::new("xfs_growfs").arg("-d").arg(mount.point), &[0]).await.map(drop)
        }
        None => Ok(()),
    }
}

async fn byte_at(device: &Path, offset: u64) -> Result<u8> {
    let (path, mut byte) = (device.to_owned(), [0]);
    let read = move || std::fs::File::open(path)?.read_exact_at(&mut byte, offset).map(|()| byte[0]);
    tokio::task::spawn_blocking(read).await.expect("it does not panic").map_err(io("read", device))
}
