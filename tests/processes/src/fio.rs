//! fio as a verifying guest.

use std::fs::File;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use super::cluster::Cluster;

/// fio with verification on node 1's exporter, round after round until [`Self::verified`]: there is one as long as trouble
/// lasts, and one that ends after it.
pub struct Fio {
    stop: Arc<AtomicBool>,
    rounds: JoinHandle<u32>,
}

impl Fio {
    /// Each round writes the first `size` of the volume `demo` once, 2000 blocks a second at most, and reads it again.
    pub fn start(cluster: &Cluster, size: &str) -> Self {
        Self::start_at(cluster, &cluster.uri(1, "demo"), size)
    }

    /// As [`Self::start`], by another way to the volume.
    pub fn start_at(cluster: &Cluster, uri: &str, size: &str) -> Self {
        let log = File::create(cluster.scratch().join("fio.log")).expect("a log");
        let mut command = Command::new("fio");
        command
            .current_dir(cluster.scratch())
            .args(["--name=verify", "--ioengine=nbd", "--rw=randwrite", "--bs=4k", "--iodepth=16"])
            .args(["--verify=crc32c", "--verify_fatal=1", "--do_verify=1", "--fsync=64"])
            .args(["--rate_iops=2000", "--verify_state_save=0", "--randrepeat=0"])
            .args([format!("--size={size}"), format!("--uri={uri}")])
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let rounds = std::thread::spawn(move || {
            let mut rounds = 0;
            while !stopped.load(Ordering::Relaxed) {
                let status = command.status().expect("fio is installed by ./test");
                assert!(status.success(), "fio with verification saw an error, in round {rounds}");
                rounds += 1;
            }
            rounds
        });
        Self { stop, rounds }
    }

    /// Lets the round end that is on its way: every round found everything that it wrote.
    pub fn verified(self) {
        assert!(!self.rounds.is_finished(), "fio goes on until it is stopped");
        self.stop.store(true, Ordering::Relaxed);
        let rounds = self.rounds.join().expect("fio with verification saw no error");
        println!("fio verified all that it wrote, {rounds} times");
    }
}
