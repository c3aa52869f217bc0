//! Who a file or device is: see [`Identity`].

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use csnap_transport::whole;
use rustix::fs::{FileType, fstat, major, minor};
use rustix::io::Errno;

use crate::Identity;

/// Where sysfs has what a block device calls itself: device mapper (logical volumes, multipath, encryption), NVMe, SCSI,
/// virtio, MD and loop devices. The first that says something counts.
const NAMES: [&str; 6] = ["dm/uuid", "wwid", "device/wwid", "serial", "md/uuid", "loop/backing_file"];

/// The identity of an open file or block device. Reads sysfs, which does not wait for the device.
///
/// # Errors
/// Those of `fstat`.
pub fn identity_of(file: impl AsFd) -> Result<Identity, Errno> {
    let stat = fstat(file)?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::BlockDevice {
        return Ok(Identity { device: stat.st_dev, inode: stat.st_ino });
    }
    let sysfs = format!("/sys/dev/block/{}:{}", major(stat.st_rdev), minor(stat.st_rdev));
    Ok(Identity { device: device_name(Path::new(&sysfs)).map_or(0, |name| digest(&name)), inode: 0 })
}

/// What the device behind a directory of sysfs calls itself. A partition goes by its number on the disk that it is on.
fn device_name(sysfs: &Path) -> Option<String> {
    if let Some(number) = read(sysfs.join("partition")) {
        let disk: PathBuf = sysfs.canonicalize().ok()?.parent()?.into();
        return Some(format!("{} partition {number}", device_name(&disk)?));
    }
    NAMES.iter().find_map(|name| read(sysfs.join(name)))
}

fn read(path: PathBuf) -> Option<String> {
    let text = whole::text(path).ok()?;
    Some(text.trim()).filter(|text| !text.is_empty()).map(str::to_owned)
}

/// Never 0, which stands for a device without a name.
fn digest(name: &str) -> u64 {
    let hash = blake3::hash(name.as_bytes());
    let (first, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
    u64::from_le_bytes(*first).max(1)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_device_goes_by_what_it_calls_itself_and_a_partition_by_its_disk() {
        let sysfs = tempfile::tempdir().expect("a directory");
        let put = |path: &str, text: &str| {
            let path = sysfs.path().join(path);
            std::fs::create_dir_all(path.parent().expect("below the root")).expect("fresh");
            std::fs::write(path, text).expect("fresh");
        };
        let name = |path: &str| device_name(&sysfs.path().join(path));
        put("devices/sda/device/wwid", "naa.5000c500\n");
        put("devices/sda/sda2/partition", "2\n");
        put("devices/dm-3/dm/uuid", "LVM-abc\n");
        put("devices/vda/serial", "\n");
        put("devices/vda/vda1/partition", "1\n");
        symlink("devices/sda/sda2", sysfs.path().join("8:2")).expect("fresh");
        assert_eq!(name("devices/sda").as_deref(), Some("naa.5000c500"));
        assert_eq!(name("8:2").as_deref(), Some("naa.5000c500 partition 2"));
        assert_eq!(name("devices/dm-3").as_deref(), Some("LVM-abc"));
        assert_eq!((name("devices/vda"), name("devices/vda/vda1")), (None, None));
    }

    #[test]
    fn hosts_may_number_a_file_system_differently_but_not_its_files() {
        let adopted = Identity { device: 7, inode: 12 };
        assert!(Identity { device: 8, inode: 12 }.is_still(adopted));
        assert!(!Identity { device: 7, inode: 13 }.is_still(adopted));
        let disk = |name| Identity { device: digest(name), inode: 0 };
        assert!(disk("LVM-a").is_still(disk("LVM-a")));
        assert!(!disk("LVM-b").is_still(disk("LVM-a")));
        assert!(!disk("LVM-b").is_still(adopted));
    }
}
