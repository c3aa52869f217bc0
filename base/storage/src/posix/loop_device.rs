//! Block devices for tests, also such that break.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use csnap_transport::whole;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};

/// A block device on a file, for as long as this lives.
#[derive(Debug)]
pub struct LoopDevice(PathBuf);

impl LoopDevice {
    /// Panics where there are no loop devices, because a test without its device would prove nothing.
    pub fn on(image: &Path, block_bytes: u64) -> Self {
        let block = block_bytes.to_string();
        let output = whole::output_blocking(
            Command::new("losetup").args(["--find", "--show", "--sector-size", &block]).arg(image),
        )
        .expect("losetup starts");
        assert!(
            output.status.success(),
            "this test needs root and loop devices: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Self(String::from_utf8(output.stdout).expect("a path").trim().into())
    }

    /// Of the device.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let detached = Command::new("losetup").arg("--detach").arg(&self.0).status();
        assert!(detached.is_ok_and(|status| status.success()) || std::thread::panicking());
    }
}

/// What a device may be on: memory that can be made to refuse writes.
#[derive(Debug)]
pub struct Medium {
    memory: File,
    path: PathBuf,
}

impl Medium {
    /// Full of zeros.
    ///
    /// # Panics
    /// Where the kernel has no such memory.
    pub fn new(size_bytes: u64) -> Self {
        let memory = memfd_create("medium", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING);
        let memory = File::from(memory.expect("memory"));
        memory.set_len(size_bytes).expect("sparse");
        let path = format!("/proc/{}/fd/{}", std::process::id(), memory.as_raw_fd()).into();
        Self { memory, path }
    }

    /// For [`LoopDevice::on`].
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// From now on every write fails. What is there stays readable.
    ///
    /// # Panics
    /// If the kernel refuses.
    pub fn take_no_more(&self) {
        fcntl_add_seals(&self.memory, SealFlags::FUTURE_WRITE).expect("seals");
    }
}
