//! Carries requests from the rings to the disk, and their answers back, in whatever order they complete.
//!
//! A request holds guest addresses, and no pointer. So the memory and the dirty log can change while it is with the disk.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Sleep, sleep};
use virtio_bindings::virtio_blk::VIRTIO_BLK_F_FLUSH;

use crate::block::{self, Failure, Outcome, Request};
use crate::disk::{Disk, Error, Operation};
use crate::ring::Chain;
use crate::setup::{Queue, Setup};

/// A device takes no further request while it has this many, or this much data.
const REQUESTS_MAX: usize = 1024;
const BYTES_MAX: usize = 16 << 20;

/// The thread is yielded after this many requests, so that the disk works on them while the next are prepared. At depth 32, both half
/// and twice as many are a fifth slower.
const BATCH: usize = 16;

/// Where a request came from.
pub(crate) struct Origin {
    queue: usize,
    chain: Chain,
    bytes: usize,
}

pub(crate) struct Job {
    origin: Origin,
    request: Request,
    /// A guest that cannot flush expects each change to be durable.
    writes_through: bool,
}

pub(crate) async fn perform(
    disk: &impl Disk,
    Job { origin, request, writes_through }: Job,
) -> (Origin, Outcome) {
    let operation = match request {
        Request::ForDisk(operation) => operation,
        Request::Answered(outcome) => return (origin, outcome),
    };
    let must_flush = writes_through && matches!(operation, Operation::Write { .. } | Operation::Zero { .. });
    let mut result = disk.execute(operation).await;
    if must_flush && result.is_some() {
        result = disk.execute(Operation::Flush).await;
    }
    (origin, result.ok_or(Failure::Io))
}

/// `F` is the future of [`perform`].
pub(crate) struct Queues<'a, D, F> {
    disk: &'a D,
    perform: fn(&'a D, Job) -> F,
    running: FuturesUnordered<F>,
    bytes: usize,
    /// The request that the disk's limit holds back.
    throttled: Option<(Job, Pin<Box<Sleep>>)>,
    last_queue: usize,
}

impl<'a, D: Disk, F: Future<Output = (Origin, Outcome)>> Queues<'a, D, F> {
    pub(crate) fn new(disk: &'a D, perform: fn(&'a D, Job) -> F) -> Self {
        Self { disk, perform, running: FuturesUnordered::new(), bytes: 0, throttled: None, last_queue: 0 }
    }

    /// Does what can be done now. Unless it `takes_new` requests, it is ready once none is in flight.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>, setup: &mut Setup, takes_new: bool) -> Poll<()> {
        setup.queues.iter_mut().for_each(|queue| watch_kicks(context, queue));
        self.finish(context, setup);
        let mut started = 0;
        while started < BATCH && self.has_room() && self.start_one(context, setup, takes_new) {
            started += 1;
        }
        let was_cut_short = started == BATCH || !self.has_room();
        if started > 0 {
            self.finish(context, setup);
        }
        if was_cut_short && self.has_room() {
            context.waker().wake_by_ref();
        }
        if takes_new || was_cut_short || !self.running.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    fn has_room(&self) -> bool {
        self.running.len() < REQUESTS_MAX && self.bytes < BYTES_MAX
    }

    fn start_one(&mut self, context: &mut Context<'_>, setup: &mut Setup, takes_new: bool) -> bool {
        loop {
            if takes_new
                && self.throttled.as_mut().is_some_and(|(_, timer)| timer.as_mut().poll(context).is_pending())
            {
                return false;
            }
            let Some(job) = self.throttled.take().map(|(job, _)| job).or_else(|| self.take(setup, takes_new))
            else {
                return false;
            };
            if takes_new
                && matches!(&job.request, Request::ForDisk(operation) if *operation != Operation::Flush)
                && let Err(pause) = self.disk.admit(job.origin.bytes as u64)
            {
                self.throttled = Some((job, Box::pin(sleep(pause))));
                continue;
            }
            self.bytes += job.origin.bytes;
            self.running.push((self.perform)(self.disk, job));
            return true;
        }
    }

    /// From each queue in turn.
    fn take(&mut self, setup: &mut Setup, takes_new: bool) -> Option<Job> {
        let writes_through = !setup.has_feature(VIRTIO_BLK_F_FLUSH);
        let starts_enabled = setup.rings_start_enabled();
        let Setup { memory, queues, disk, .. } = setup;
        for _ in 0..queues.len() {
            self.last_queue = (self.last_queue + 1) % queues.len();
            let queue = &mut queues[self.last_queue];
            // QEMU disables a ring before it stops the ring, whose requests must still be answered.
            let is_served =
                queue.failure.is_none() && (queue.is_enabled.unwrap_or(starts_enabled) || !takes_new);
            let Some(ring) = queue.ring.as_mut().filter(|_| is_served) else { continue };
            let Some(chain) = ring.take(memory, takes_new).transpose() else {
                continue;
            };
            match chain.and_then(|chain| Ok((Request::read(memory, &chain, disk)?, chain))) {
                Ok((request, chain)) => {
                    let origin = Origin { queue: self.last_queue, chain, bytes: request.bytes() };
                    return Some(Job { origin, request, writes_through });
                }
                Err(why) => queue.fail(&why),
            }
        }
        None
    }

    fn finish(&mut self, context: &mut Context<'_>, Setup { memory, queues, .. }: &mut Setup) {
        while let Poll::Ready(Some((Origin { queue, chain, bytes }, outcome))) =
            self.running.poll_next_unpin(context)
        {
            self.bytes -= bytes;
            let ring = queues[queue].ring.as_mut().expect("a ring stops only at rest");
            if ring.touches_gap(memory) || chain.touches_gap(memory) {
                ring.put_back(chain.head);
            } else if let Err(why) = block::answer(memory, &chain, outcome)
                .and_then(|count| ring.give_back(memory, chain.head, count))
            {
                queues[queue].fail(&why);
            }
        }
        for queue in queues {
            match queue.ring.as_mut().map(|ring| ring.needs_interrupt(memory)) {
                Some(Ok(true)) => queue.interrupt(),
                Some(Err(why)) => queue.fail(&why),
                _ => {}
            }
        }
    }
}

/// Has the task woken by the next kick. Each write to an eventfd is an edge, so the counter need not be read.
fn watch_kicks(context: &mut Context<'_>, queue: &mut Queue) {
    while let Some(kick) = queue.kick.as_ref().filter(|_| queue.failure.is_none())
        && let Poll::Ready(ready) = kick.poll_read_ready(context)
    {
        match ready {
            Ok(mut guard) if !guard.ready().is_read_closed() => guard.clear_ready(),
            _ => queue.fail(&Error::Violation("its kick descriptor was closed")),
        }
    }
}
