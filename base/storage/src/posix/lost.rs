//! What a sync could not write.

use std::os::fd::AsFd;

use rustix::fs::{Advice, fadvise, fdatasync};

/// After a sync that failed: has everybody read what the medium has. The kernel keeps what it could not write in its cache
/// and calls it clean, so whoever opens the file next would read it, sync it with success, and lose it with the power.
///
/// Blocks for as long as the medium takes with what else is to be written. Nothing is known of that either: whoever calls this has
/// made sure that no sync of the file is believed any more.
pub fn forget_unwritten(file: impl AsFd) {
    // What is still dirty cannot be dropped, and would be the next to be lost.
    let _ = fdatasync(&file);
    let _ = fadvise(&file, 0, None, Advice::DontNeed);
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use super::super::loop_device::{LoopDevice, Medium};
    use super::*;

    fn first_byte(path: &std::path::Path) -> u8 {
        let mut byte = [0];
        File::open(path).expect("exists").read_exact_at(&mut byte, 0).expect("reads");
        byte[0]
    }

    #[test]
    fn the_kernel_takes_what_it_could_not_write_for_clean_until_it_is_forgotten() {
        let medium = Medium::new(1 << 20);
        let device = LoopDevice::on(medium.path(), 512);
        let file = File::options().read(true).write(true).open(device.path()).expect("opens");
        file.write_all_at(&[1; 4096], 0).expect("writes");
        file.sync_data().expect("syncs");
        medium.take_no_more();
        file.write_all_at(&[2; 4096], 0).expect("writes, into the cache");
        file.sync_data().expect_err("the medium takes no more");
        assert_eq!(first_byte(device.path()), 2);
        File::open(device.path()).expect("exists").sync_data().expect("as if all were well");
        forget_unwritten(&file);
        assert_eq!(first_byte(device.path()), 1);
    }
}
