//! The one pool of threads of a process, for system calls that may block.
//!
//! Calls come through [`Lane`]s, one or two for each storage. Invariant: a lane can always run one call, and starts another only
//! while it has fewer than half of the threads that are free. So a volume that hangs takes neither another's last thread, nor its share.
//!
//! Threads start one after another, each by its predecessor. A burst of short calls is thus done before it has a thread for each.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::io::Errno;
use tokio::sync::oneshot;

/// The threads that lanes share. The pool exceeds this only by the one call that each lane can always run.
const SHARED_THREADS: usize = 256;

/// A thread without work exits after this.
const IDLE_TIME_MAX: Duration = Duration::from_secs(1);

type Call = Box<dyn FnOnce() + Send>;

/// Calls that have a thread, or are about to get one.
static RUNNING: AtomicUsize = AtomicUsize::new(0);
static POOL: Mutex<Pool> =
    Mutex::new(Pool { ready: VecDeque::new(), threads: 0, idle: 0, is_growing: false });
static ARRIVED: Condvar = Condvar::new();

struct Pool {
    ready: VecDeque<(Lane, Call)>,
    threads: usize,
    idle: usize,
    /// A new thread has yet to take its first call.
    is_growing: bool,
}

impl Pool {
    /// Starts a thread if a call would otherwise wait. After a failure, the other threads take the calls.
    fn grow(&mut self) {
        if self.idle < self.ready.len() && !self.is_growing {
            self.is_growing = std::thread::Builder::new().name("csnap-storage".into()).spawn(work).is_ok();
            self.threads += usize::from(self.is_growing);
        }
    }
}

/// A queue of calls, started in order.
#[derive(Clone)]
pub(super) struct Lane(Arc<Mutex<Calls>>);

struct Calls {
    threads_max: usize,
    running: usize,
    waiting: VecDeque<Call>,
}

/// No call runs under a lock, so a panic leaves no state half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Lane {
    pub(super) fn new(threads_max: usize) -> Self {
        Self(Arc::new(Mutex::new(Calls { threads_max, running: 0, waiting: VecDeque::new() })))
    }

    /// Runs `call` on a thread, even if the future is dropped after its first poll.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> Result<T, Errno> + Send + 'static,
    ) -> Result<T, Errno> {
        let (answer, answered) = oneshot::channel();
        self.spawn(move || drop(answer.send(call())));
        answered.await.unwrap_or(Err(Errno::AGAIN))
    }

    /// Runs `call` on a thread, without waiting for it. If the process can start no thread at all, `call` is dropped.
    pub(super) fn spawn(&self, call: impl FnOnce() + Send + 'static) {
        lock(&self.0).waiting.push_back(Box::new(call));
        self.start_waiting();
    }

    fn start_waiting(&self) {
        while let Some(call) = self.admit() {
            let mut pool = lock(&POOL);
            pool.ready.push_back((self.clone(), call));
            pool.grow();
            if pool.threads == 0 {
                let refused = pool.ready.pop_back();
                drop(pool);
                drop(refused);
                self.finish();
                continue;
            }
            drop(pool);
            ARRIVED.notify_one();
        }
    }

    /// The next call, if the lane may run another.
    fn admit(&self) -> Option<Call> {
        let mut calls = lock(&self.0);
        let share = SHARED_THREADS.saturating_sub(RUNNING.load(Ordering::Relaxed)) / 2;
        if calls.running >= share.clamp(1, calls.threads_max) {
            return None;
        }
        let call = calls.waiting.pop_front()?;
        calls.running += 1;
        RUNNING.fetch_add(1, Ordering::Relaxed);
        Some(call)
    }

    fn finish(&self) {
        lock(&self.0).running -= 1;
        RUNNING.fetch_sub(1, Ordering::Relaxed);
    }
}

fn work() {
    let mut is_new = true;
    while let Some((lane, first)) = next_ready(std::mem::take(&mut is_new)) {
        let mut next = Some(first);
        while let Some(call) = next {
            call();
            lane.finish();
            next = lane.admit();
            lane.start_waiting();
        }
    }
}

/// `None` when the calling thread is to exit.
fn next_ready(is_new: bool) -> Option<(Lane, Call)> {
    let mut pool = lock(&POOL);
    pool.is_growing &= !is_new;
    pool.idle += 1;
    (pool, _) = ARRIVED
        .wait_timeout_while(pool, IDLE_TIME_MAX, |pool| pool.ready.is_empty())
        .unwrap_or_else(PoisonError::into_inner);
    pool.idle -= 1;
    let next = pool.ready.pop_front();
    pool.threads -= usize::from(next.is_none());
    pool.grow();
    next
}

#[cfg(test)]
mod tests {
    use std::sync::{RwLock, mpsc};

    use super::*;

    #[test]
    fn lanes_that_hang_leave_threads_to_others() {
        const LANES: usize = 30;
        static DISK: RwLock<()> = RwLock::new(());
        let hangs = DISK.write().expect("it is free");
        let (done, finished) = mpsc::channel();
        for lane in (0..LANES).map(|_| Lane::new(64)) {
            for done in std::iter::repeat_n(done.clone(), 100) {
                lane.spawn(move || done.send(DISK.read().is_ok()).expect("the test listens"));
            }
        }
        let threads = lock(&POOL).threads;
        Lane::new(64).spawn(move || done.send(false).expect("the test listens"));
        let first = finished.recv_timeout(Duration::from_secs(20));
        drop(hangs);
        assert_eq!(first, Ok(false), "the healthy lane got a thread");
        assert!(threads < SHARED_THREADS + 2 * LANES, "{threads} threads");
        assert_eq!(finished.iter().count(), LANES * 100, "the calls that waited ran too");
    }
}
