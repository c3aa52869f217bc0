//! An io_uring, and the task that drives it.
//!
//! Callers queue operations for the task. On a runtime with one thread the task runs after every other task that is ready, so one
//! system call submits all that they have queued.
//!
//! This is the only module with `unsafe`. Everything that an entry points to (buffers, paths, the answer of a `statx`, descriptors)
//! belongs to its [`InFlight`], which stays in the table until the kernel has answered, even if the caller's future is dropped. The
//! price is that a runtime waits for I/O in flight when it ends.

mod entry;
mod workers;

use std::future::poll_fn;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Context, Poll};

use io_uring::{IoUring, Probe, opcode, squeue};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use self::entry::{OPCODES, StatxBox, Step};
use self::workers::Workers;
pub(super) use self::workers::{WORKERS_MAX, WORKERS_MIN};
use super::operation::{Finished, Operation};

/// The largest batch of submissions. More operations may be in flight: the kernel keeps completions that overflow their queue.
const ENTRIES: u32 = 512;

/// The user data of an entry that only makes the kernel start a worker.
const NUDGE: u64 = u64::MAX;

/// Files that can be [`Pinned`] at once: one for each connection of an exporter.
const PINS_MAX: u32 = 4096;

/// The ring. Dropping it lets the operations in flight finish.
pub(super) struct Ring {
    queue: mpsc::UnboundedSender<InFlight>,
    kernel: Arc<Mutex<Kernel>>,
}

struct Kernel {
    ring: IoUring,
    /// By the user data of their entries.
    in_flight: Vec<Option<InFlight>>,
    free: Vec<usize>,
    /// Operations of the table whose next entry is not in the submission queue yet.
    unsubmitted: Vec<usize>,
    /// Unused slots of the ring's file table.
    free_pins: Vec<u32>,
    workers: Workers,
}

/// An operation that the kernel may be looking at.
struct InFlight {
    operation: Operation,
    statx: Option<StatxBox>,
    answer: oneshot::Sender<Finished>,
    /// See [`Workers::on_begun`].
    period: u64,
    /// Bounds the operations of its storage.
    _slot: OwnedSemaphorePermit,
}

/// Keeps a file open, and so locked, even after the process has died: direct I/O of a dead process goes on, and the kernel closes
/// the files in a ring's table only when the ring's last operation has ended.
pub(super) struct Pinned {
    kernel: Weak<Mutex<Kernel>>,
    slot: u32,
}

fn lock(kernel: &Mutex<Kernel>) -> MutexGuard<'_, Kernel> {
    kernel.lock().expect("nothing panics under this lock")
}

impl Ring {
    /// A ring whose task runs on the current runtime, and which has so many [workers] while nothing is overdue.
    ///
    /// # Errors
    /// If the kernel has no io_uring, refuses it, or lacks an operation; or if there is no runtime.
    pub(super) fn new(workers: u32) -> Result<Self, Errno> {
        let runtime = tokio::runtime::Handle::try_current().map_err(|_| Errno::NOSYS)?;
        let (ring, task) = Self::with_task(workers)?;
        runtime.spawn(task);
        Ok(ring)
    }

    /// A ring whose task has a thread to itself.
    pub(super) async fn on_own_thread() -> Option<Self> {
        let (tell, told) = oneshot::channel();
        let drive = async move {
            let (ring, task) = Self::with_task(WORKERS_MIN).ok()?;
            tell.send(ring).ok()?;
            task.await;
            Some(())
        };
        let run = || tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?.block_on(drive);
        std::thread::Builder::new().name("csnap-ring".into()).spawn(run).ok()?;
        told.await.ok()
    }

    fn with_task(workers: u32) -> Result<(Self, impl Future<Output = ()> + use<>), Errno> {
        // The flag (Linux 5.19) spares a busy thread an interrupt for each completion.
        let ring = IoUring::builder().setup_coop_taskrun().build(ENTRIES).or_else(|_| IoUring::new(ENTRIES));
        let ring = ring.map_err(errno_of)?;
        let mut probe = Probe::new();
        ring.submitter().register_probe(&mut probe).map_err(errno_of)?;
        if !OPCODES.iter().all(|opcode| probe.is_supported(*opcode)) {
            return Err(Errno::NOSYS);
        }
        ring.submitter().register_iowq_max_workers(&mut [workers, 0]).map_err(errno_of)?;
        let files_max = getrlimit(Resource::Nofile).current.and_then(|limit| u32::try_from(limit).ok());
        let free_pins: Vec<u32> = (0..files_max.unwrap_or(u32::MAX).min(PINS_MAX)).collect();
        ring.submitter().register_files(&vec![-1; free_pins.len()]).map_err(errno_of)?;
        // SAFETY: `ring` keeps its descriptor open beyond this statement.
        let watched =
            unsafe { BorrowedFd::borrow_raw(ring.as_raw_fd()) }.try_clone_to_owned().map_err(errno_of)?;
        // SAFETY: an `OwnedFd` is one open descriptor, the same for as long as the `AsyncFd` owns it.
        let watched = unsafe { AsyncFd::register_with_interest(watched, Interest::READABLE) };
        let completions = watched.map_err(|refused| errno_of(refused.into_parts().1))?;

        let (in_flight, free, unsubmitted) = Default::default();
        let kernel = Arc::new(Mutex::new(Kernel {
            ring,
            in_flight,
            free,
            unsubmitted,
            free_pins,
            workers: Workers::new(workers),
        }));
        let (queue, queued) = mpsc::unbounded_channel();
        let (batch, over) = Default::default();
        let mut task = Task { kernel: Arc::clone(&kernel), queued, completions, batch, over };
        Ok((Self { queue, kernel }, poll_fn(move |context| task.poll(context))))
    }

    /// Does an operation, even if the future is dropped after its first poll.
    pub(super) async fn submit(&self, operation: Operation, slot: OwnedSemaphorePermit) -> Finished {
        let (answer, finished) = oneshot::channel();
        let statx = entry::statx_box(&operation);
        self.queue
            .send(InFlight { operation, statx, answer, period: 0, _slot: slot })
            .map_err(|_| Errno::CANCELED)?;
        finished.await.unwrap_or(Err(Errno::CANCELED))
    }

    pub(super) fn pin(&self, fd: BorrowedFd<'_>) -> Result<Pinned, Errno> {
        let mut kernel = lock(&self.kernel);
        let slot = *kernel.free_pins.last().ok_or(Errno::MFILE)?;
        kernel.ring.submitter().register_files_update(slot, &[fd.as_raw_fd()]).map_err(errno_of)?;
        kernel.free_pins.pop();
        Ok(Pinned { kernel: Arc::downgrade(&self.kernel), slot })
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let Some(kernel) = self.kernel.upgrade() else { return };
        let mut kernel = lock(&kernel);
        // If this fails, the next use of the slot replaces the file.
        let _ = kernel.ring.submitter().register_files_update(self.slot, &[-1]);
        kernel.free_pins.push(self.slot);
    }
}

struct Task {
    kernel: Arc<Mutex<Kernel>>,
    queued: mpsc::UnboundedReceiver<InFlight>,
    completions: AsyncFd<OwnedFd>,
    /// Both are empty between polls, and keep their memory.
    batch: Vec<InFlight>,
    over: Vec<(InFlight, Finished)>,
}

impl Task {
    /// Submits what is queued and delivers what is complete. Ready when the [`Ring`] is gone and nothing is in flight.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let is_closed = loop {
            match self.queued.poll_recv_many(context, &mut self.batch, usize::MAX) {
                Poll::Ready(0) => break true,
                Poll::Ready(_) => {}
                Poll::Pending => break false,
            }
        };
        // Before the completion queue is read, so that a later completion wakes the task again.
        while let Poll::Ready(Ok(mut ready)) = self.completions.poll_read_ready(context) {
            ready.clear_ready();
        }
        let mut kernel = lock(&self.kernel);
        self.batch.drain(..).for_each(|operation| kernel.insert(operation));
        if !kernel.turn(0, &mut self.over) {
            context.waker().wake_by_ref();
        }
        if let Some(limit) = kernel.workers.poll(context) {
            kernel.limit_workers(limit);
            context.waker().wake_by_ref();
        }
        let is_idle = kernel.is_idle();
        drop(kernel);
        self.deliver();
        if is_closed && is_idle { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Not under the lock: an operation may hold the last handle of a pinned file.
    fn deliver(&mut self) {
        for (InFlight { operation, answer, .. }, finished) in self.over.drain(..) {
            drop(operation);
            let _ = answer.send(finished);
        }
    }
}

impl Drop for Task {
    /// Waits for the kernel, which may still write to the memory of operations.
    fn drop(&mut self) {
        let mut kernel = lock(&self.kernel);
        while !kernel.is_idle() {
            kernel.turn(1, &mut self.over);
        }
        drop(kernel);
        self.deliver();
    }
}

impl Kernel {
    fn is_idle(&self) -> bool {
        self.free.len() == self.in_flight.len()
    }

    /// The kernel starts a worker only when work arrives, or when another worker begins to sleep. So the next turn submits a no-op
    /// for a worker. If the queue has no room for it, the entries there have the same effect.
    fn limit_workers(&mut self, limit: u32) {
        let _ = self.ring.submitter().register_iowq_max_workers(&mut [limit, 0]);
        let nudge = opcode::Nop::new().build().flags(squeue::Flags::ASYNC).user_data(NUDGE);
        // SAFETY: the entry points to nothing.
        let _ = unsafe { self.ring.submission().push(&nudge) };
    }

    fn insert(&mut self, mut operation: InFlight) {
        operation.period = self.workers.on_begun();
        let index = self.free.pop().unwrap_or_else(|| {
            self.in_flight.push(None);
            self.in_flight.len() - 1
        });
        self.in_flight[index] = Some(operation);
        self.unsubmitted.push(index);
    }

    /// Submits one batch, waits for `wanted` completions, and takes all that there are. `false` if another turn is due at once.
    fn turn(&mut self, wanted: usize, over: &mut Vec<(InFlight, Finished)>) -> bool {
        let mut queue = self.ring.submission();
        let room = queue.capacity() - queue.len();
        for index in self.unsubmitted.drain(..room.min(self.unsubmitted.len())) {
            let in_flight = self.in_flight[index].as_mut().expect("it is in the table");
            let entry = entry::entry(&mut in_flight.operation, in_flight.statx.as_mut());
            // SAFETY: the entry points into heap memory that the operation in the table owns. Nothing moves or touches that memory
            // until the completion with this index is taken.
            unsafe { queue.push(&entry.user_data(index as u64)) }.expect("the queue has room");
        }
        let has_work = !queue.is_empty() || queue.cq_overflow();
        drop(queue);
        if has_work || wanted > 0 {
            // After a failure the entries stay in the queue for the next turn.
            let _ = self.ring.submit_and_wait(wanted);
        }
        for completion in self.ring.completion().filter(|completion| completion.user_data() != NUDGE) {
            let index = usize::try_from(completion.user_data()).expect("we gave it an index");
            let in_flight = self.in_flight[index].as_mut().expect("each entry completes once");
            match entry::step(&mut in_flight.operation, in_flight.statx.as_ref(), completion.result()) {
                Step::Again => self.unsubmitted.push(index),
                Step::Finished(finished) => {
                    self.workers.on_ended(in_flight.period);
                    over.push((self.in_flight[index].take().expect("it was just used"), finished));
                    self.free.push(index);
                }
            }
        }
        let queue = self.ring.submission();
        self.unsubmitted.is_empty() && queue.is_empty() && !queue.cq_overflow()
    }
}

fn errno_of(error: std::io::Error) -> Errno {
    crate::errno::errno_of(&error)
}
