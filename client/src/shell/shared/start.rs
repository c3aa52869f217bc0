//! An I/O of the core on its way: done at once, held until its file is there, or given to a thread; and back as an event.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use csnap_proto::Layer;
use csnap_proto::message::volume::Place;

use super::{Shared, State};
use crate::core::{Content, Input, IoFailure, IoId, IoOp, RequestKey};
use crate::head::{BlockRun, HeadFile};
use crate::shell::clock;
use crate::shell::io::{Brought, Fetched, as_len, perform, raise_at_once, read_at_once};

/// An I/O with the data that it writes, if it does.
#[derive(Debug)]
pub(super) struct Started {
    io: IoId,
    op: IoOp,
    data: Bytes,
    fetched: Fetched,
}

impl Shared {
    /// Starts an I/O on a thread that may block, or holds it until the head is open.
    pub(super) fn start_io(self: &Arc<Self>, state: &mut State, io: IoId, op: IoOp) {
        if state.answer_at_once(op) {
            let State { core, outputs, .. } = state;
            core.step(clock::now(), Input::IoDone { io, result: Ok(()) }, outputs);
            return;
        }
        let Some(first) = self.heads.first() else {
            match &state.no_head {
                None => state.held.push((io, op)),
                Some(error) => {
                    let result = Err(IoFailure::Media(error.to_string()));
                    let State { core, outputs, .. } = state;
                    core.step(clock::now(), Input::IoDone { io, result }, outputs);
                }
            }
            return;
        };
        // Readers of a head have tried that before.
        let reads_snapshot = self.target.snapshot.is_some();
        if let Some(brought) = reads_snapshot.then(|| read_at_once(&first, &self.heads, op)).flatten() {
            state.take_in(op, brought);
            let State { core, outputs, .. } = state;
            return core.step(clock::now(), Input::IoDone { io, result: Ok(()) }, outputs);
        }
        let head = match (self.heads.written(), op) {
            (Some(head), _) => head,
            // These name their file.
            (
                None,
                IoOp::StoreRead { .. } | IoOp::LayerRead { .. } | IoOp::BaseRead { .. } | IoOp::Runs { .. },
            ) => first,
            (None, IoOp::HeadSync { .. }) if self.is_multi => return self.sync_for_others(state, io),
            // Nothing was written since the last drain.
            (None, IoOp::HeadSync { .. } | IoOp::Writeback) => {
                let State { core, outputs, .. } = state;
                return core.step(clock::now(), Input::IoDone { io, result: Ok(()) }, outputs);
            }
            (None, _) => {
                state.held.push((io, op));
                return self.make_layer(state);
            }
        };
        let data = match op {
            IoOp::HeadWrite { request, .. } | IoOp::Raise { request, .. } => {
                state.waiters[&request].data.clone()
            }
            _ => Bytes::new(),
        };
        let started = Started { io, op, data, fetched: Fetched::new() };
        if op.base().is_some() {
            return self.start_at_base(head, started);
        }
        let may_be_here = matches!(op, IoOp::Raise { .. }) && head.is_quick();
        if may_be_here && state.begins.take_if(|begins| op.request() == Some(*begins)).is_some() {
            state.at_once = Some((head, started));
        } else {
            self.hand_over(head, started);
        }
    }

    /// The base may have to ask a server, which no thread waits for.
    fn start_at_base(self: &Arc<Self>, head: Arc<HeadFile>, started: Started) {
        let shared = self.clone();
        self.runtime.spawn(async move {
            let Started { io, op, .. } = started;
            let result = match op {
                IoOp::BaseRead { base, offset, len, .. } => {
                    shared.base.read(base, offset, len).await.map(Brought::Data)
                }
                IoOp::Runs { place: Place::Base(base), offset, len, .. } => {
                    shared.base.runs(base, offset, len).await.map(Brought::Runs)
                }
                IoOp::Raise { offset, len, before, after, .. } => {
                    match shared.base.fetch([(offset - before.len, before), (offset + len, after)]).await {
                        Ok(fetched) => return shared.hand_over(head, Started { fetched, ..started }),
                        Err(failure) => Err(failure),
                    }
                }
                _ => unreachable!("nothing else has a base"),
            };
            shared.io_done(io, op, result);
        });
    }

    /// Nothing was written here in this epoch; but other writers may have made the layer, and a sync covers what they wrote.
    fn sync_for_others(self: &Arc<Self>, state: &State, io: IoId) {
        let (shared, layer) = (self.clone(), state.layer);
        self.threads.run(move || {
            let size_bytes = shared.size_bytes.load(Ordering::Acquire);
            match layer.map_or(Ok(None), |layer| shared.heads.layers.find(layer, size_bytes)) {
                Ok(Some(file)) => {
                    let file = Arc::new(file);
                    shared.keep_open(layer, &file);
                    let synced = file.sync().map(|()| Brought::Nothing);
                    shared.io_done(io, IoOp::SYNC, shared.noted(&file, IoOp::SYNC, synced));
                }
                nothing => shared.io_done(io, IoOp::SYNC, nothing.map(|_| Brought::Nothing)),
            }
        });
    }

    /// The kernel tells of data that it could not write whoever has the file open, and not those who open it later.
    fn keep_open(&self, layer: Option<Layer>, file: &Arc<HeadFile>) {
        let state = self.lock();
        if state.layer == layer && !state.makes_layer && self.heads.written().is_none() {
            self.heads.set_written(Some(file.clone()));
        }
    }

    /// Makes the layer that is to be written: what waits for it begins when it is there.
    fn make_layer(self: &Arc<Self>, state: &mut State) {
        let Some(layer) = state.layer.filter(|_| !state.makes_layer) else { return };
        let size_bytes = state.core.geometry().map_or(0, |geometry| geometry.size_bytes);
        state.makes_layer = true;
        let shared = self.clone();
        self.threads.run(move || {
            let made = shared.heads.layers.make(layer, size_bytes);
            let mut state = shared.lock();
            state.makes_layer = false;
            let held = std::mem::take(&mut state.held);
            match made {
                Ok(file) => {
                    shared.heads.set_written(Some(Arc::new(file)));
                    held.into_iter().for_each(|(io, op)| shared.start_io(&mut state, io, op));
                    shared.drive_locked(&mut state, Input::Tick);
                }
                Err(failure) => held.into_iter().for_each(|(io, _)| {
                    shared.drive_locked(&mut state, Input::IoDone { io, result: Err(failure.clone()) });
                }),
            }
        });
    }

    /// Has the I/O done on a thread that may block.
    fn hand_over(self: &Arc<Self>, head: Arc<HeadFile>, started: Started) {
        let Started { io, op, data, fetched } = started;
        let is_plain = match op {
            IoOp::HeadWrite { offset, len, .. } => head.only_copies(offset, len),
            // What is copied along may have to be read from the disk.
            IoOp::Raise { offset, len, before, after, content: Content::Data, .. } => {
                before.len + after.len == 0 && head.only_copies(offset, len)
            }
            _ => false,
        };
        let threads = if is_plain { &self.writer } else { &self.threads };
        let shared = self.clone();
        threads.run(move || {
            let wanted = op.request().is_none_or(|request| shared.is_awaited(request));
            let result = match op {
                _ if wanted => perform(&head, &shared.heads, op, &data, &fetched),
                // Its chunks are not there.
                IoOp::Raise { .. } => Err(IoFailure::Media("the caller gave up".to_owned())),
                _ => Ok(Brought::Nothing),
            };
            shared.io_done(io, op, shared.noted(&head, op, result));
        });
    }

    /// Whether the caller of a request still waits for it. A client that lost its connection writes the same again over
    /// another one, and then other things: what it gave up must not begin after that.
    fn is_awaited(&self, request: RequestKey) -> bool {
        !self.lock().waiters[&request].done.is_closed()
    }

    /// Sees to what others may find here later, before anybody hears of a result.
    fn noted(
        &self,
        head: &HeadFile,
        op: IoOp,
        result: Result<Brought, IoFailure>,
    ) -> Result<Brought, IoFailure> {
        match (op, &result) {
            (IoOp::Raise { layer, range, .. }, Ok(_)) => {
                let noted = self.redo.note(layer.epoch, range);
                noted.map_err(|error| {
                    // Written, but if this process died nobody would find it.
                    IoFailure::Media(format!("cannot record copied-up chunks in the redo file: {error}"))
                })?;
            }
            // What the redo file names may be lost, and another sync would not say so.
            (IoOp::HeadSync { .. } | IoOp::Writeback, Err(_)) => {
                self.redo.remove();
                head.forget_unwritten();
            }
            _ => {}
        }
        result
    }

    fn io_done(self: &Arc<Self>, io: IoId, op: IoOp, result: Result<Brought, IoFailure>) {
        let mut state = self.lock();
        let result = result.map(|brought| state.take_in(op, brought));
        self.drive_locked(&mut state, Input::IoDone { io, result });
    }

    /// A first write to a chunk mostly finds the rest of it in the page cache: that takes less than waking a thread.
    pub(super) fn raise_here(self: &Arc<Self>, head: Arc<HeadFile>, started: Started) {
        let Started { io, op, ref data, .. } = started;
        let note = || self.noted(&head, op, Ok(Brought::Nothing)).map(drop);
        match raise_at_once(&head, &self.heads, op, data, note) {
            Ok(false) => self.hand_over(head, started),
            done => self.io_done(io, op, done.map(|_| Brought::Nothing)),
        }
    }
}

impl State {
    /// Gives a request what an I/O of it brought.
    fn take_in(&mut self, op: IoOp, brought: Brought) {
        let waiter = op.request().and_then(|request| self.waiters.get_mut(&request));
        match (op, brought, waiter) {
            (
                IoOp::HeadRead { buffer_at, .. }
                | IoOp::StoreRead { buffer_at, .. }
                | IoOp::LayerRead { buffer_at, .. }
                | IoOp::BaseRead { buffer_at, .. },
                Brought::Data(bytes),
                Some(waiter),
            ) => waiter.add_part(buffer_at, bytes),
            (IoOp::Runs { offset, len, .. }, Brought::Runs(runs), Some(waiter)) => {
                waiter.add_runs(offset, len, runs);
            }
            _ => {}
        }
    }

    /// What needs no file; whether it was that.
    fn answer_at_once(&mut self, op: IoOp) -> bool {
        let Some(waiter) = op.request().and_then(|request| self.waiters.get_mut(&request)) else {
            return false;
        };
        match op {
            IoOp::ReadZeros { len, buffer_at, .. } => {
                waiter.add_part(buffer_at, Bytes::from(vec![0; as_len(len)]));
            }
            IoOp::Runs { place: Place::Zero, offset, len, .. } => {
                waiter.add_runs(offset, len, vec![BlockRun { len, hole: true, zero: true }]);
            }
            IoOp::Runs { place: Place::Store(_), offset, len, .. } => {
                waiter.add_runs(offset, len, vec![BlockRun { len, hole: false, zero: false }]);
            }
            _ => return false,
        }
        true
    }
}
