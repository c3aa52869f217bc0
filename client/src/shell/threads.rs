//! The threads of one attachment that may wait for its disk.
//!
//! A disk that hangs keeps whoever waits for it, for ever if need be. So an attachment has so many threads and no more:
//! what comes on top waits here, and other volumes find threads of the process that are free.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::runtime::Handle;

/// Most threads of one attachment: the depth that a disk makes use of. A runtime needs several times as many.
pub const DISK_THREADS_MAX: usize = 64;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Jobs {
    threads: usize,
    waiting: VecDeque<Job>,
}

/// See the module.
pub(super) struct Threads {
    runtime: Handle,
    most: usize,
    jobs: Mutex<Jobs>,
}

impl fmt::Debug for Threads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Threads").field("threads", &self.jobs().threads).finish_non_exhaustive()
    }
}

impl Threads {
    pub(super) fn new(runtime: Handle, most: usize) -> Self {
        Self { runtime, most, jobs: Mutex::default() }
    }

    fn jobs(&self) -> MutexGuard<'_, Jobs> {
        self.jobs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has `job` done as soon as a thread is free, in the order of calls.
    pub(super) fn run(self: &Arc<Self>, job: impl FnOnce() + Send + 'static) {
        let mut jobs = self.jobs();
        if jobs.threads == self.most {
            return jobs.waiting.push_back(Box::new(job));
        }
        jobs.threads += 1;
        drop(jobs);
        let threads = Arc::clone(self);
        drop(self.runtime.spawn_blocking(move || {
            job();
            while let Some(next) = threads.next() {
                next();
            }
        }));
    }

    /// What the calling thread does next; without anything it is not ours any more.
    fn next(&self) -> Option<Job> {
        let mut jobs = self.jobs();
        let next = jobs.waiting.pop_front();
        if next.is_none() {
            jobs.threads -= 1;
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_disk_that_hangs_leaves_threads_to_others() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(DISK_THREADS_MAX + 1)
            .build()
            .expect("a runtime");
        let [hung, well] =
            [(); 2].map(|()| Arc::new(Threads::new(runtime.handle().clone(), DISK_THREADS_MAX)));
        let (returns, wait) = mpsc::channel::<()>();
        let (wait, (done, finished)) = (Arc::new(Mutex::new(wait)), mpsc::channel());
        let jobs = 3 * DISK_THREADS_MAX;
        for _ in 0..jobs {
            let (wait, done) = (wait.clone(), done.clone());
            hung.run(move || {
                // An error is the disk's return: all of them go on.
                let _ = wait.lock().unwrap_or_else(PoisonError::into_inner).recv();
                done.send(()).expect("the test listens");
            });
        }
        let (other, answer) = mpsc::channel();
        well.run(move || other.send(()).expect("the test listens"));
        let answered = answer.recv_timeout(std::time::Duration::from_secs(20));
        drop(returns);
        answered.expect("the other volume has a thread");
        assert_eq!(finished.iter().take(jobs).count(), jobs, "what waited is done, too");
    }
}
