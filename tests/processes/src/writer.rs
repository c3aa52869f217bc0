//! Runs the verifying [`Guest`] in a thread that writes all the time, and measures its stalls.
//!
//! Stall: the longest time between two completions while requests were outstanding.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::guest::Guest;
use crate::nbd::Nbd;

const DEPTH: usize = 8;

/// The writes between two flushes of [`Writer::start_flushing`].
pub const FLUSH_EVERY: u64 = 32;

/// A writer in its own thread, over blocks `0..blocks` of an export.
pub struct Writer {
    shared: Arc<Shared>,
    thread: JoinHandle<(Guest, io::Result<()>)>,
    socket: PathBuf,
    export: String,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    stall_us: AtomicU64,
    completed: AtomicU64,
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
        let (mut guest, shared) =
            (Guest::new(Nbd::must_open(socket, export), blocks), Arc::<Shared>::default());
        let theirs = shared.clone();
        let thread = std::thread::spawn(move || {
            let ended = write(&mut guest, pause, flush_every, &theirs);
            (guest, ended)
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
        let (guest, ended) = self.thread.join().expect("no request failed");
        ended.expect("the connection lasted");
        guest.reconnected(&self.export, || Nbd::must_open(&self.socket, &self.export));
        self.shared.completed.load(Ordering::Relaxed)
    }

    /// Waits until the connection breaks, and checks through `socket` that every block holds what was flushed, or a later write. Returns the
    /// number of flushed blocks.
    pub fn verify_after_break(self, socket: &Path) -> usize {
        let (guest, _) = self.thread.join().expect("no request failed");
        assert!(!guest.flushed.is_empty(), "it has flushed");
        guest.reconnected(&self.export, || Nbd::must_open(socket, &self.export)).flushed.len()
    }
}

/// Keeps [`DEPTH`] writes outstanding, until it is stopped or the connection breaks.
fn write(guest: &mut Guest, pause: Duration, flush_every: u64, shared: &Shared) -> io::Result<()> {
    let (mut last, mut unflushed) = (Instant::now(), 0);
    loop {
        let is_stopped = shared.stop.load(Ordering::Relaxed);
        while guest.in_flight() < DEPTH && unflushed < flush_every && !is_stopped {
            guest.send_write()?;
            unflushed += 1;
        }
        if guest.in_flight() == 0 {
            assert_eq!(guest.flush()?, 0, "a flush failed");
            unflushed = 0;
            if is_stopped {
                return Ok(());
            }
            continue;
        }
        assert_eq!(guest.await_write()?, 0, "a write failed");
        shared
            .stall_us
            .fetch_max(u64::try_from(last.elapsed().as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
        std::thread::sleep(pause);
        last = Instant::now();
        shared.completed.fetch_add(1, Ordering::Relaxed);
    }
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
