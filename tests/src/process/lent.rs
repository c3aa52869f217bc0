//! The files that a store lends to a client on its host. A read takes a while, and then sees the replica's disk as it is at that moment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};

use bytes::Bytes;
use csnap_storage::replicated::board::Board;
use csnap_storage::replicated::protocol::FileId;
use csnap_storage::replicated::{Lent, LentFile};
use csnap_store::state::PRIVATE;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use crate::sim::{Event, ProcId, Sim};

struct Read {
    path: String,
    offset: u64,
    len: usize,
    tell: oneshot::Sender<Bytes>,
}

struct SimLent(String, Sender<Read>);

impl LentFile for SimLent {
    fn try_read(&self, _offset: u64, _buf: &mut [u8]) -> Option<usize> {
        None
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, Option<Bytes>> {
        let (tell, told) = oneshot::channel();
        let _ = self.1.send(Read { path: self.0.clone(), offset, len, tell });
        told.map(Result::ok).boxed()
    }
}

/// The direct reads of one process.
pub(super) struct LentFiles {
    pub(super) seat: usize,
    /// Of the store at the other end of the present connection.
    pub(super) board: Option<Arc<Board>>,
    queue: (Sender<Read>, Receiver<Read>),
    /// By the tag of their timer.
    reading: BTreeMap<u64, Read>,
    last_tag: u64,
}

impl LentFiles {
    /// Its timers have the tags after `first_tag`.
    pub(super) fn new(seat: usize, first_tag: u64) -> Self {
        Self { seat, board: None, queue: mpsc::channel(), reading: BTreeMap::new(), last_tag: first_tag }
    }

    pub(super) fn lend(&self, file: FileId) -> Lent {
        let [data, sums] = ["files", "sums"]
            .map(|dir| Box::new(SimLent(format!("{PRIVATE}/{dir}/{file}"), self.queue.0.clone())));
        Lent { board: self.board.clone().expect("it is connected"), data, sums }
    }

    /// Now and then, the thread stands still for as long as a store needs to restart.
    pub(super) fn begin_reads(&mut self, sim: &mut Sim, proc: ProcId) {
        for read in self.queue.1.try_iter() {
            let most = if sim.rng.chance(0.001) { 500_000 } else { 200 };
            let wait = sim.rng.below(most);
            self.last_tag += 1;
            self.reading.insert(self.last_tag, read);
            sim.tell(wait, proc, Event::Timer(self.last_tag));
        }
    }

    /// Returns whether the timer was for a read.
    pub(super) fn on_timer(&mut self, sim: &mut Sim, tag: u64) -> bool {
        let Some(Read { path, offset, len, tell }) = self.reading.remove(&tag) else { return false };
        if let Some(found) = sim.disks[sim.store_disk(self.seat)].peek_at(&path, offset, len) {
            sim.tally.reached("a replica's file was read directly");
            let _ = tell.send(found);
        }
        true
    }
}
