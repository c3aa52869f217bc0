//! A guest that writes stamped blocks all the time, measures how long it stalls, and knows what must be there.
//!
//! Stall: the longest time between two completions while requests were outstanding.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::nbd::{FLUSH, Nbd, WRITE};

const BLOCK: usize = 4096;
const DEPTH: usize = 8;

/// The writes between two flushes of [`Writer::start_flushing`].
pub const FLUSH_EVERY: u64 = 32;

/// A writer in its own thread, over blocks `0..blocks` of an export.
pub struct Writer {
    shared: Arc<Shared>,
    thread: JoinHandle<(Known, io::Result<()>)>,
    socket: PathBuf,
    export: String,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    stall_us: AtomicU64,
    completed: AtomicU64,
}

#[derive(Default)]
struct Known {
    /// The stamp of each block at the last flush that was acknowledged.
    flushed: BTreeMap<u64, u64>,
    /// The last stamp that was sent.
    last: u64,
}

impl Writer {
    pub fn start(socket: &Path, export: &str, blocks: u64) -> Self {
        Self::start_paced(socket, export, blocks, Duration::ZERO)
    }

    /// The same with a pause after each completion, for a slow machine.
    pub fn start_paced(socket: &Path, export: &str, blocks: u64, pause: Duration) -> Self {
        Self::spawn(socket, export, blocks, pause, u64::MAX)
    }

    /// A writer that also flushes, for a test that breaks its connection.
    pub fn start_flushing(socket: &Path, export: &str) -> Self {
        Self::spawn(socket, export, 1024, Duration::ZERO, FLUSH_EVERY)
    }

    fn spawn(socket: &Path, export: &str, blocks: u64, pause: Duration, flush_every: u64) -> Self {
        let (mut nbd, shared) = (Nbd::must_open(socket, export), Arc::<Shared>::default());
        let theirs = shared.clone();
        let thread = std::thread::spawn(move || {
            let mut known = Known::default();
            let ended = write(&mut nbd, blocks, pause, flush_every, &theirs, &mut known);
            (known, ended)
        });
        Self { shared, thread, socket: socket.to_owned(), export: export.to_owned() }
    }

    /// The longest stall since this was asked last.
    pub fn take_stall(&self) -> Duration {
        Duration::from_micros(self.shared.stall_us.swap(0, Ordering::Relaxed))
    }

    /// Writes that were acknowledged so far.
    pub fn writes(&self) -> u64 {
        self.shared.completed.load(Ordering::Relaxed)
    }

    /// Waits until so many more writes were acknowledged. Fails if they stop, but not if they are slow.
    pub fn wait_for(&self, writes: u64) {
        let completed = || self.shared.completed.load(Ordering::Relaxed);
        let goal = completed() + writes;
        while let Some(before) = Some(completed()).filter(|count| *count < goal) {
            super::cluster::wait_until("the guest's writes go on", || {
                assert!(!self.thread.is_finished(), "the guest's disk broke");
                completed() > before
            });
        }
    }

    /// Stops, flushes, and checks that every block holds what was acknowledged last.
    pub fn stop_and_verify(self) -> u64 {
        self.shared.stop.store(true, Ordering::Relaxed);
        let (known, ended) = self.thread.join().expect("no request failed");
        ended.expect("the connection lasted");
        verify(&self.socket, &self.export, &known.flushed, 0);
        self.shared.completed.load(Ordering::Relaxed)
    }

    /// Waits until the connection breaks, and checks through `socket` that every block holds what was flushed, or a later write. Returns the
    /// number of flushed blocks.
    pub fn verify_after_break(self, socket: &Path) -> usize {
        let (known, _) = self.thread.join().expect("no request failed");
        assert!(!known.flushed.is_empty(), "it has flushed");
        verify(socket, &self.export, &known.flushed, known.last);
        known.flushed.len()
    }
}

/// Each block has its stamp, or a later one up to `newest`.
fn verify(socket: &Path, export: &str, stamps: &BTreeMap<u64, u64>, newest: u64) {
    let mut nbd = Nbd::must_open(socket, export);
    for (&block, &stamp) in stamps {
        let content = nbd.read(block * BLOCK as u64, BLOCK).expect("a read");
        let found = u64::from_le_bytes(content[8..16].try_into().expect("eight bytes"));
        assert!(
            (stamp..=newest.max(stamp)).contains(&found),
            "block {block} lost write {stamp}, and has {found}"
        );
        assert!(content == stamped(block, found), "block {block} is torn");
    }
}

/// Keeps [`DEPTH`] writes to distinct blocks outstanding, until it is stopped or the connection breaks.
fn write(
    nbd: &mut Nbd,
    blocks: u64,
    pause: Duration,
    flush_every: u64,
    shared: &Shared,
    known: &mut Known,
) -> io::Result<()> {
    let (mut written, mut flying) = (BTreeMap::new(), BTreeMap::new());
    let (mut last, mut unflushed) = (Instant::now(), 0);
    loop {
        let is_stopped = shared.stop.load(Ordering::Relaxed);
        while flying.len() < DEPTH && unflushed < flush_every && !is_stopped {
            known.last += 1;
            // A step that is odd and large against a power of two visits every block in a scattered order.
            let block = known.last.wrapping_mul(0x9E37_79B1) % blocks;
            if flying.values().all(|&(busy, _)| busy != block) {
                let cookie =
                    nbd.try_send(WRITE, block * BLOCK as u64, BLOCK as u32, &stamped(block, known.last))?;
                flying.insert(cookie, (block, known.last));
                unflushed += 1;
            }
        }
        if flying.is_empty() {
            nbd.try_send(FLUSH, 0, 0, &[])?;
            assert_eq!(nbd.try_reply()?.1, 0, "a flush failed");
            known.flushed.append(&mut written);
            unflushed = 0;
            if is_stopped {
                return Ok(());
            }
            continue;
        }
        let (cookie, error) = nbd.try_reply()?;
        assert_eq!(error, 0, "a write failed");
        let (block, stamp) = flying.remove(&cookie).expect("our cookie");
        written.insert(block, stamp);
        shared
            .stall_us
            .fetch_max(u64::try_from(last.elapsed().as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
        std::thread::sleep(pause);
        last = Instant::now();
        shared.completed.fetch_add(1, Ordering::Relaxed);
    }
}

/// A block that says where it belongs and when it was written.
pub fn stamped(block: u64, stamp: u64) -> Vec<u8> {
    let words = [block, stamp].map(u64::to_le_bytes).concat();
    words.iter().copied().cycle().take(BLOCK).collect()
}

/// As a number of milliseconds.
pub fn ms(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1000.0)
}

/// p50, p99 (nearest rank) and the longest of some stalls, in milliseconds, as one line.
pub fn summary(stalls: &mut [Duration]) -> String {
    stalls.sort();
    let at = |percent: usize| {
        let rank = (stalls.len() * percent).div_ceil(100).max(1);
        stalls[rank - 1].as_secs_f64() * 1000.0
    };
    format!("stall p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms over {}", at(50), at(99), at(100), stalls.len())
}
