//! Syncs many files with `syncfs`, because each `fsync` flushes the device.

use std::os::fd::OwnedFd;

use rustix::fs::{self, FsWord, UTIME_NOW};

use super::touch;
use crate::Result;
use crate::posix::{PosixFile, PosixStorage};
use crate::volume::sync_each;

/// Up to so many files are synced one by one, because `syncfs` also waits for the data of other programs.
const SEPARATE_FILES_MAX: usize = 32;

/// The magic numbers of ext4 and XFS. On FUSE, for example, `syncfs` may make nothing durable.
const FILE_SYSTEMS: [FsWord; 2] = [0xef53, 0x5846_5342];

/// The first Linux whose `syncfs` reports failed writeback.
const KERNEL_MIN: [u32; 2] = [5, 8];

fn reports_errors(release: &str) -> bool {
    release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok()).ge(KERNEL_MIN)
}

pub(super) async fn sync(storage: &PosixStorage, files: &[PosixFile]) -> Result<()> {
    if files.len() <= SEPARATE_FILES_MAX {
        return sync_each(storage, files).await;
    }
    let all = files.to_vec();
    // The root was opened before any of the files, so it learns of every error of theirs.
    let sync = move |root: &OwnedFd| {
        let (device, kernel) = (fs::fstat(root)?.st_dev, rustix::system::uname());
        let is_able = FILE_SYSTEMS.contains(&fs::fstatfs(root)?.f_type)
            && reports_errors(&kernel.release().to_string_lossy())
            && all.iter().all(|file| fs::fstat(file.fd()).is_ok_and(|stat| stat.st_dev == device));
        if is_able {
            all.iter().try_for_each(|file| touch(file, UTIME_NOW))?;
            fs::syncfs(root)?;
        }
        Ok(is_able)
    };
    let is_synced = storage.blocking(files[0].path(), "syncfs", sync).await?;
    // One `fsync` follows in any case: older kernels do not report a failed commit or flush from `syncfs`.
    sync_each(storage, if is_synced { &files[..1] } else { files }).await
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]
mod tests {
    use std::path::Path;
    use std::process::Command;

    use crate::posix::loop_device::{LoopDevice, Medium};
    use crate::posix::{PosixOptions, PosixStorage};
    use crate::{Storage, VolumeStorage};

    fn run(command: &mut Command) -> bool {
        command.status().is_ok_and(|status| status.success())
    }

    /// `None` where this machine has no loop devices or mounts.
    fn ext4_on(medium: &Medium) -> (LoopDevice, PosixStorage) {
        let (device, dir) = (LoopDevice::on(medium.path(), 512), tempfile::tempdir().unwrap());
        assert!(run(Command::new("mkfs.ext4").arg("-q").arg(device.path())));
        assert!(run(Command::new("mount").args([device.path(), dir.path()])), "this test needs to mount");
        let storage = PosixStorage::open(dir.path(), PosixOptions::default());
        assert!(run(Command::new("umount").arg("--lazy").arg(dir.path())));
        (device, storage.unwrap())
    }

    fn flushes(device: &LoopDevice) -> u64 {
        let stat = Path::new("/sys/block").join(device.path().file_name().unwrap()).join("stat");
        std::fs::read_to_string(stat).unwrap().split_whitespace().nth(15).unwrap().parse().unwrap()
    }

    #[tokio::test]
    async fn each_write_to_a_log_flushes_the_device_and_a_failure_is_reported() {
        let medium = Medium::new(64 << 20);
        let (device, storage) = ext4_on(&medium);
        storage.create("log").await.unwrap();
        let log = storage.open_log("log").await.unwrap();
        for byte in 1..10 {
            let before = flushes(&device);
            storage.write_and_sync(&log, 0, vec![byte; 8192].into()).await.unwrap();
            assert!(flushes(&device) > before);
            assert_eq!(storage.read(&log, 5000, 2).await.unwrap(), [byte; 2][..]);
        }
        medium.take_no_more();
        storage.write_and_sync(&log, 0, vec![0; 8192].into()).await.unwrap_err();
    }

    #[tokio::test]
    async fn many_files_share_their_flushes_and_a_failure_is_reported() {
        let (medium, mut files) = (Medium::new(64 << 20), Vec::new());
        let (device, storage) = ext4_on(&medium);
        for number in 0..200 {
            files.push(storage.create_data(&number.to_string()).await.unwrap());
        }
        let write_and_sync = async || {
            for file in &files {
                storage.write(file, 0, vec![1; 4096].into()).await?;
            }
            storage.sync_together(&files).await
        };
        let before = flushes(&device);
        write_and_sync().await.unwrap();
        let count = flushes(&device) - before;
        assert!((1..20).contains(&count), "{count} flushes");
        medium.take_no_more();
        write_and_sync().await.unwrap_err();
    }

    #[test]
    fn an_old_or_unknown_kernel_is_not_trusted() {
        assert!(["5.8.0", "5.14.0-70.el9", "6.1-rc1"].into_iter().all(super::reports_errors));
        assert!(!["5.4.0-150", "4.18.0", ""].into_iter().any(super::reports_errors));
    }
}
