//! Drives the client's [`Files`] on the simulated disk, and tells the model what they do.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use csnap_client::BlockRun;
use csnap_client::core::{Input, IoFailure, IoId, IoOp, RequestError, RequestKey};
use csnap_client::files::{Caches, Files, Found, Host, merge_reads};
use csnap_proto::message::volume::{Base, Geometry};
use csnap_proto::sums::{ARENA_SUMS_AT, Summer, Verdict};
use csnap_proto::{ChunkRange, InstanceId, Layer, Location};
use csnap_server::arena::arena_path;
use csnap_storage::{BLOCK_BYTES, Storage, Writer};
use tokio::sync::watch;

use super::{Ended, ExporterProc, LOCK_AGAIN, Stage, index};
use crate::process::pool_link::SimPool;
use crate::sim::{Event, HostId, POOL, Sim, node_name};

/// Pause between attempts at the lock of a head, microseconds.
const LOCK_PAUSE: u64 = 20_000;

/// The host of one I/O. Both kinds of record are the last thing that an I/O does, so they take effect when it ends.
#[derive(Default)]
pub(super) struct IoHost {
    /// The content of the in-place parent, if the I/O reads one.
    base: Vec<u8>,
    copied_up: Cell<Option<(Layer, ChunkRange)>>,
    discards_records: Cell<bool>,
}

impl Host for IoHost {
    async fn read_base(&self, _: Base, bytes: Range<u64>) -> Result<Bytes, IoFailure> {
        let found = self.base.iter().skip(index(bytes.start)).copied().chain(std::iter::repeat(0));
        Ok(found.take(index(bytes.end - bytes.start)).collect())
    }

    async fn base_runs(&self, _: Base, bytes: Range<u64>) -> Result<Vec<BlockRun>, IoFailure> {
        Ok(vec![BlockRun { len: bytes.end - bytes.start, hole: false, zero: false }])
    }

    fn record_copy_up(&self, layer: Layer, chunks: ChunkRange) -> Result<(), IoFailure> {
        self.copied_up.set(Some((layer, chunks)));
        Ok(())
    }

    fn discard_records(&self) {
        self.discards_records.set(true);
    }
}

impl ExporterProc {
    pub(super) fn new_files(
        &self,
        #[cfg_attr(not(feature = "canary"), expect(unused))] sim: &Sim,
    ) -> Rc<Files<SimPool>> {
        let files = Files::new(self.storage.clone(), Caches::none());
        // No crash and no merge may make intact checksums look corrupt.
        let files = files.demanding_checksums(true);
        #[cfg(feature = "canary")]
        let files = files.breaking(sim.plan.canaries.files);
        Rc::new(files)
    }

    pub(super) fn open_head(&mut self, sim: &mut Sim, number: u64, geometry: Geometry) {
        let attachment = self.attachments.get_mut(&number).expect("the caller looked it up");
        if !attachment.is_copy {
            sim.model.volumes[attachment.what.volume].id = Some(geometry.volume);
        }
        if attachment.is_writer() {
            // It begins an empty one.
            sim.hosts[self.host.0].redo.remove(&(self.instance, geometry.volume));
        }
        let (run, node) = (self.instance.0, node_name(self.host).to_string());
        let writer =
            attachment.is_writer().then_some(Writer { run, node, is_one_of_several: attachment.is_multi });
        let (files, (timer, ticks)) = (attachment.files.clone(), watch::channel(()));
        files.set_size(geometry.size_bytes);
        (attachment.geometry, attachment.lock_timer) = (Some(geometry.clone()), Some(timer));
        sim.tell(LOCK_PAUSE, self.id, Event::Timer(LOCK_AGAIN + number));
        self.tasks.spawn(async move {
            let pause = || async {
                let mut ticks = ticks.clone();
                ticks.mark_unchanged();
                ticks.changed().await.map_err(|_| RequestError::Released)
            };
            Ended::Opened { attachment: number, result: files.open(&geometry, writer.as_ref(), pause).await }
        });
    }

    pub(super) fn lock_again(&mut self, sim: &mut Sim, number: u64) {
        if let Some(timer) = self.attachments.get(&number).and_then(|a| a.lock_timer.as_ref()) {
            timer.send_replace(());
            sim.tell(LOCK_PAUSE, self.id, Event::Timer(LOCK_AGAIN + number));
        }
    }

    pub(super) fn on_ended(&mut self, sim: &mut Sim, ended: Ended) {
        match ended {
            Ended::Opened { attachment: number, result } => {
                let Some(attachment) = self.attachments.get_mut(&number) else { return };
                attachment.lock_timer = None;
                if let Err(error) = &result {
                    sim.note(|| format!("attachment {number} cannot open its head: {error}"));
                }
                if attachment.stage == Stage::Attaching
                    && !(result.is_ok()
                        && self.owners.as_mut().is_some_and(|owners| owners.confirm(sim, number)))
                {
                    attachment.stage = if result.is_ok() { Stage::Open } else { Stage::Failed };
                }
            }
            Ended::Io { attachment, io, op, host, result } => {
                self.on_io(sim, attachment, (io, *op), &host, result)
            }
            Ended::Fast { attachment, request, result } => self.on_fast(sim, attachment, request, result),
            Ended::Head { attachment, result } => self.on_head(sim, attachment, result),
        }
    }

    pub(super) fn start_io(&mut self, sim: &mut Sim, number: u64, io: IoId, op: IoOp) {
        let attachment = self.attachments.get_mut(&number).expect("the caller looked it up");
        let mut data = Bytes::new();
        if let Some(request) = changing_request(op) {
            attachment.write_begins(sim, request);
            data = Bytes::from(attachment.requests[&request].buffer.clone());
        }
        let op = match op {
            // The model expects zeros after a trim.
            IoOp::HeadPunch { request, offset, len } if !self.storage.capabilities().punch => {
                IoOp::HeadZero { request, offset, len, may_punch: true }
            }
            op => op,
        };
        let (mut host, ahead) = (IoHost::default(), attachment.core.take_chunks_ahead(io));
        if let Some(base) = op.base().or(ahead.base()) {
            sim.tally.reached("a clone read its in-place parent");
            host.base = sim.model.bases[&base].clone();
        }
        let job = attachment.files.job(op, data).copying(ahead).dropping(attachment.core.take_notes(io));
        sim.tally.did("copies ahead of a log", (job.op() != op).into());
        attachment.started.push((io, job, host));
    }

    /// Performs the I/Os that one step of the core has started.
    pub(super) fn perform_started(&mut self, number: u64) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        merge_reads(attachment.started.iter_mut().map(|(_, job, _)| job));
        for (io, job, host) in attachment.started.drain(..) {
            let (files, op) = (attachment.files.clone(), Box::new(job.op()));
            self.tasks.spawn(async move {
                let result = files.perform(job, &host).await;
                Ended::Io { attachment: number, io, op, host, result }
            });
        }
    }

    fn on_io(
        &mut self,
        sim: &mut Sim,
        number: u64,
        (io, op): (IoId, IoOp),
        host: &IoHost,
        result: Result<Found, IoFailure>,
    ) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        match (op, &result) {
            (IoOp::LayerRead { layer, offset, .. }, Ok(Found::Data(content))) => {
                expect_sums(sim, Summer::of_layer(layer), (&layer.sums_path(), 0), offset, content);
            }
            (IoOp::StoreRead { location, skip, .. }, Ok(Found::Data(content))) => {
                let Location { term, arena, .. } = location;
                let sums = (&*arena_path(term, arena), ARENA_SUMS_AT);
                expect_sums(sim, Summer::of_arena(term, arena), sums, location.offset() + skip, content);
            }
            // Injected faults excuse other media errors, but nothing here damages data.
            (_, Err(IoFailure::Media(why))) if why.contains("damaged") => sim.violation(why.clone()),
            _ => {}
        }
        if let (Some((request, at)), Ok(Found::Data(data))) = (op.request().zip(op.buffer_at()), &result)
            && let Some(running) = attachment.requests.get_mut(&request)
        {
            running.buffer[index(at)..][..data.len()].copy_from_slice(data);
        }
        let is_copy_up = matches!(op, IoOp::Raise { .. });
        // Without a redo file, a copy-up counts when it is answered.
        if let Some(request) = changing_request(op)
            .filter(|_| !(is_copy_up && (attachment.is_multi || sim.plan.are_writes_durable())))
        {
            // After the attachment has ended, a copy-up reaches the layer but is never reported to the server.
            let in_vain = is_copy_up && attachment.error.is_some();
            if let Some((layer, range)) = host.copied_up.get().filter(|_| !in_vain) {
                note_raised(sim, (self.host, self.instance), layer, range);
            }
            attachment.write_ends(sim, request, result.is_ok() && !in_vain);
        }
        if let Some(geometry) = attachment.geometry.as_ref().filter(|_| host.discards_records.get()) {
            sim.hosts[self.host.0].redo.remove(&(self.instance, geometry.volume));
        }
        if matches!(result, Ok(Found::Noted)) {
            sim.tally.did("copy-ups with a note", 1);
            self.step(sim, number, Input::Noted { io });
        }
        self.step(sim, number, Input::IoDone { io, result: result.map(drop) });
    }

    /// A write that does not go through the core.
    pub(super) fn write_fast(&mut self, sim: &mut Sim, number: u64, key: RequestKey) {
        sim.tally.did("fast writes", 1);
        let attachment = self.attachments.get_mut(&number).expect("the caller looked it up");
        attachment.fast_running.insert(key);
        attachment.write_begins(sim, key);
        let running = &attachment.requests[&key];
        let (file, offset) = (attachment.files.written().expect("it is open"), running.offset);
        let data = Bytes::from(running.buffer.clone());
        self.tasks.spawn(async move {
            Ended::Fast { attachment: number, request: key, result: file.write(offset, data).await }
        });
    }

    fn on_fast(&mut self, sim: &mut Sim, number: u64, key: RequestKey, result: Result<(), IoFailure>) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        attachment.fast_running.remove(&key);
        attachment.write_ends(sim, key, result.is_ok());
        let bytes = attachment.requests[&key].len;
        self.complete(sim, number, key, result.map_err(RequestError::from));
        self.step(sim, number, Input::Written { bytes });
        self.check_stopped(sim, number);
    }
}

/// Whoever reads content at rest and its sums must not take for damaged what nobody damaged.
fn expect_sums(sim: &mut Sim, summer: Summer, (path, sums_at): (&str, u64), offset: u64, content: &[u8]) {
    let read = |at, known: &mut [u8]| {
        let found = sim.disks[POOL].peek_at(path, sums_at + at, known.len()).ok_or(())?;
        known[..found.len()].copy_from_slice(&found);
        Ok(())
    };
    let first = offset / BLOCK_BYTES as u64;
    match summer.judge(first, &summer.sums(first, content), read) {
        Ok(Verdict::Sound | Verdict::Unverified) => {
            sim.tally.reached("content at rest was read, and had its sums")
        }
        Ok(Verdict::Damaged(block)) => {
            sim.violation(format!("block {block} of {path} was read, and does not have its sum"));
        }
        Err(()) => {} // There are none yet.
    }
}

/// As the redo file of the real thing does.
fn note_raised(sim: &mut Sim, (host, writer): (HostId, InstanceId), layer: Layer, range: ChunkRange) {
    let noted = sim.hosts[host.0].redo.entry((writer, layer.volume)).or_default();
    if noted.0 != layer.epoch {
        *noted = (layer.epoch, BTreeSet::new());
    }
    noted.1.extend(range.chunks());
}

/// The request whose bytes the I/O changes.
fn changing_request(op: IoOp) -> Option<RequestKey> {
    let changes = matches!(
        op,
        IoOp::HeadWrite { .. } | IoOp::Raise { .. } | IoOp::HeadPunch { .. } | IoOp::HeadZero { .. }
    );
    op.request().filter(|_| changes)
}
