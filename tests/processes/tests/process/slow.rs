//! A cold cache and a slow disk: requests that need the disk do not hold up the others of their connection, nor does a
//! snapshot that needs it hold up guests.
//!
//! strace lets the exporter's calls to the head wait, as a slow disk would. Order is what is checked, not time: a request
//! that is sent after a slow one is answered before it. When strace lets go, the slow one ends at once.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::nbd::{FLUSH, Nbd, READ, WRITE};
use csnap_processes::strace::Strace;

/// Where cold data lies: far from everything that is read ahead of it, and from each other.
const FAR: [u64; 4] = [512 << 20, 576 << 20, 640 << 20, 704 << 20];
const BLOCK: u32 = 4096;

/// A call that waits so long has not ended before the test let it.
const FOREVER: &str = "delay_enter=120s";

/// No case takes so long, unless strace hangs.
const TRACED_WITHIN: Duration = Duration::from_secs(60);

struct Slow {
    cluster: Cluster,
    disk: Nbd,
}

impl Slow {
    fn new() -> Self {
        let cluster = Cluster::start_without_uring(1);
        let mut disk = Nbd::must_open(&cluster.socket(1), "demo");
        for offset in [0].into_iter().chain(FAR) {
            assert_eq!(disk.write(offset, &[3; 16 * BLOCK as usize]), 0);
        }
        assert_eq!(disk.flush(), 0);
        Self { cluster, disk }
    }

    fn head(&self) -> PathBuf {
        self.cluster.written_file()
    }

    /// From now on these calls to the head take as long as `how` says.
    fn delay(&self, calls: &str, how: &str) -> Strace {
        let head = self.head();
        let (trace, inject) = (format!("trace={calls},preadv2"), format!("inject={calls}:{how}"));
        let head = head.to_str().expect("temporary directories are text");
        let arguments = ["-P", head, "-e", &trace, "-e", &inject];
        let exporter = self.cluster.pid("n1", "export_pid");
        let log = self.cluster.scratch().join("slow.log");
        Strace::attach(log, &[exporter], TRACED_WITHIN, &arguments).expect("it lives")
    }

    fn read(&mut self, offset: u64) -> u64 {
        self.disk.send(READ, offset, BLOCK, &[])
    }

    fn write(&mut self, offset: u64) -> u64 {
        self.disk.send(WRITE, offset, BLOCK, &[4; BLOCK as usize])
    }

    /// Lets the kernel forget the far half of the head.
    fn cool(&self) {
        let (head, from) = (format!("of={}", self.head().display()), format!("seek={}", FAR[0]));
        let dropped = ["oflag=nocache,seek_bytes", "conv=notrunc,fdatasync", "count=0", "if=/dev/null"];
        assert!(Command::new("dd").args([head, from]).args(dropped).output().expect("dd").status.success());
    }

    /// Reads cold data, then warm data, whose answer comes first. Returns the request that waits for the disk.
    fn read_cold(&mut self) -> u64 {
        let mut waits = None;
        wait_until("a cold read lets another one pass", || {
            self.cool();
            waits = FAR.into_iter().find_map(|offset| self.read_and_overtake(offset));
            waits.is_some()
        });
        waits.expect("it was waited for")
    }

    /// Reads there, then warm data twice. Returns the first request if it was overtaken both times.
    fn read_and_overtake(&mut self, offset: u64) -> Option<u64> {
        let cold = self.read(offset);
        for _ in 0..2 {
            let warm = self.read(0);
            let (first, error) = self.disk.reply();
            assert_eq!((error, self.disk.data(BLOCK as usize).len()), (0, BLOCK as usize));
            if first == cold {
                // Asking whether it is there makes the kernel fetch it; a quick disk had done so before a thread was needed.
                self.answered_read(warm, "the read behind it");
                return None;
            }
        }
        Some(cold)
    }

    /// The next answer is to this request, and good.
    fn answered(&mut self, request: u64, what: &str) {
        assert_eq!(self.disk.reply(), (request, 0), "{what}");
    }

    fn answered_read(&mut self, request: u64, what: &str) {
        self.answered(request, what);
        assert_eq!(self.disk.data(BLOCK as usize).len(), BLOCK as usize);
    }
}

#[test]
fn a_read_that_waits_for_the_disk_holds_up_nothing_else() {
    let mut slow = Slow::new();
    let trace = slow.delay("pread64", FOREVER);
    let cold = slow.read_cold();
    let (written, flushed) = (slow.write(BLOCK.into()), slow.disk.send(FLUSH, 0, 0, &[]));
    let mut answered = [slow.disk.reply(), slow.disk.reply()];
    answered.sort_unstable();
    assert_eq!(answered, [(written, 0), (flushed, 0)], "the cold read is answered last");
    let log = trace.detach();
    assert!(log.contains("EAGAIN"), "the data was not cold: {log}");
    slow.answered_read(cold, "and then the cold read");
}

#[test]
fn a_flush_that_waits_for_the_disk_holds_up_nothing_else() {
    let mut slow = Slow::new();
    assert_eq!(slow.disk.write(0, &[5; BLOCK as usize]), 0);
    let trace = slow.delay("fdatasync", FOREVER);
    let flushed = slow.disk.send(FLUSH, 0, 0, &[]);
    let written = slow.write(BLOCK.into());
    slow.answered(written, "a write");
    let read = slow.read(0);
    slow.answered_read(read, "a read");
    trace.detach();
    slow.answered(flushed, "and then the flush");
}

#[test]
fn a_snapshot_that_waits_for_the_disk_stops_no_guest_and_is_made_in_the_end() {
    let mut slow = Slow::new();
    slow.cluster.csnap(&["volume", "create", "quiet", "--size", "4M"]);
    let socket = slow.cluster.socket(1);
    let mut quiet = Nbd::must_open(&socket, "quiet");
    let trace = slow.delay("fdatasync", FOREVER);
    let count = |volume, message| slow.cluster.messages("n1", volume).get(message).copied().unwrap_or(0);
    let block = [7; BLOCK as usize];
    std::thread::scope(|scope| {
        let create = scope.spawn(|| slow.cluster.csnap(&["snapshot", "create", "demo@a", "quiet@a"]));
        wait_until("the create is put off", || count("demo", "Presyncing") == 1);
        // They are 3 s apart: so it lasts longer than a drain may.
        let renewed = count("demo", "Renewed");
        wait_until("three more renewals", || count("demo", "Renewed") >= renewed + 3);
        assert_eq!((slow.disk.write(0, &block), quiet.write(0, &block)), (0, 0));
        assert!(!create.is_finished(), "the guests wrote only after it");
        trace.detach();
    });
    for snapshot in ["demo@a", "quiet@a"] {
        assert_eq!(Nbd::must_open(&socket, snapshot).read(0, block.len()).expect("a read"), block);
    }
}

#[test]
fn once_a_write_was_slow_the_next_ones_hold_up_nothing_else() {
    let mut slow = Slow::new();
    // Nobody can know beforehand that a write into the page cache will wait; the first one shows it. The slower it is, the
    // longer nothing is tried at once.
    let trace = slow.delay("pwrite64", "delay_enter=1s");
    let first = slow.write(0);
    slow.answered(first, "a write that shows how slow the disk is");
    for turn in 0..3 {
        let written = slow.write(u64::from(BLOCK) * turn);
        let read = slow.read(u64::from(BLOCK) * 8);
        slow.answered_read(read, "a read that was sent after a slow write");
        slow.answered(written, "and then the write");
    }
    trace.detach();
}
