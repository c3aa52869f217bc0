//! The files of attachments: heads opened and locked, reads and writes of heads and arenas.

use std::collections::BTreeSet;

use bytes::Bytes;
use csnap_client::core::{Content, Input, IoFailure, IoId, IoOp, RequestError, RequestKey};
use csnap_proto::message::volume::{Geometry, Place};
use csnap_proto::sums::{ARENA_SUMS_AT, Summer};
use csnap_proto::{ChunkRange, InstanceId, Layer, Location};
use csnap_server::arena::arena_path;
use csnap_server::copy::head_path;
use csnap_storage::sim::{SimFile, SimStorage};
use csnap_storage::{Access, BLOCK_BYTES, Storage, StorageError};

use super::{Ended, ExporterProc, IoResult, LOCK_AGAIN, Stage, index};
use crate::sim::{Event, HostId, POOL, Sim};

impl ExporterProc {
    /// Opens the head; whoever writes also locks it before anything is read or written.
    pub(super) fn open_head(&mut self, sim: &mut Sim, number: u64, geometry: Geometry) {
        let attachment = self.attachments.get_mut(&number).expect("the caller looked it up");
        let (storage, path) = (self.storage.clone(), head_path(geometry.volume));
        let access = if attachment.is_writer() { Access::ReadWrite } else { Access::Read };
        if !attachment.is_copy {
            sim.model.volumes[attachment.what.volume].id = Some(geometry.volume);
        }
        if attachment.is_writer() {
            // It begins an empty one.
            sim.hosts[self.host.0].redo.remove(&(self.instance, geometry.volume));
        }
        attachment.geometry = Some(geometry);
        self.tasks.spawn(async move {
            Ended::Opened { attachment: number, head: storage.open(&path, access).await }
        });
    }

    pub(super) fn lock_again(&mut self, number: u64) {
        let Some(head) = self.attachments.get(&number).and_then(|a| a.lock.clone()) else { return };
        self.lock(number, head);
    }

    fn lock(&mut self, number: u64, head: SimFile) {
        let storage = self.storage.clone();
        self.tasks.spawn(async move {
            let locked = storage.try_lock(&head).await.unwrap_or(false);
            Ended::Locked { attachment: number, head, locked }
        });
    }

    pub(super) fn on_ended(&mut self, sim: &mut Sim, ended: Ended) {
        match ended {
            Ended::Opened { attachment: number, head } => {
                let Some(attachment) = self.attachments.get_mut(&number) else { return };
                match head {
                    // Nothing of a dead process is in flight here, so one of several needs no lock of its own.
                    Ok(head) if attachment.is_writer() && !attachment.is_multi => self.lock(number, head),
                    Ok(head) => self.open(sim, number, head),
                    Err(error) => {
                        sim.note(|| format!("attachment {number} cannot open its head: {error}"));
                        attachment.stage = Stage::Failed;
                        let held = std::mem::take(&mut attachment.held);
                        held.into_iter().for_each(|(io, op)| self.start_io(sim, number, io, op));
                    }
                }
            }
            Ended::Locked { attachment: number, head, locked: true } => self.open(sim, number, head),
            Ended::Locked { attachment: number, head, .. } => {
                if let Some(attachment) = self.attachments.get_mut(&number) {
                    attachment.lock = Some(head);
                    sim.tell(20_000, self.id, Event::Timer(LOCK_AGAIN + number));
                }
            }
            Ended::Layer { attachment, layer, file } => self.on_layer(sim, attachment, layer, file),
            Ended::Io { attachment, io, result } => self.on_io(sim, attachment, io, result),
            Ended::Fast { attachment, request, result } => self.on_fast(sim, attachment, request, result),
            Ended::Head { attachment, result } => self.on_head(sim, attachment, result),
        }
    }

    /// The head is there, and locked if it is to be written.
    fn open(&mut self, sim: &mut Sim, number: u64, head: SimFile) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        attachment.lock = Some(head.clone());
        match attachment.layer {
            Some(layer) => self.open_layer(sim, number, layer, false),
            None => self.begin(sim, number, Some(head)),
        }
    }

    fn open_layer(&mut self, sim: &Sim, number: u64, layer: Layer, makes: bool) {
        let (storage, attachment) = (self.storage.clone(), &self.attachments[&number]);
        let (size_bytes, trusts) = (attachment.size_bytes(), sim.plan.canaries.trust_length);
        self.tasks.spawn(async move {
            let path = layer.path();
            let file = match find_layer(&storage, &path).await {
                Ok(Some(file)) if !trusts => secure_length(&storage, file).await.map(Some),
                Ok(None) if makes => make_layer(&storage, &path, size_bytes).await.map(Some),
                found => found,
            };
            Ended::Layer { attachment: number, layer, file }
        });
    }

    fn on_layer(
        &mut self,
        sim: &mut Sim,
        number: u64,
        layer: Layer,
        file: Result<Option<SimFile>, StorageError>,
    ) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        attachment.makes_layer = false;
        match (attachment.layer, file) {
            // A snapshot was made while it was looked for.
            (Some(now), _) if now != layer => self.open_layer(sim, number, now, false),
            (_, Ok(file)) => self.begin(sim, number, file),
            (_, Err(error)) => {
                let held = std::mem::take(&mut attachment.held);
                let failure = io_result(Err(error)).map(drop);
                held.into_iter().for_each(|(io, _)| self.step_io(sim, number, io, failure.clone()));
            }
        }
    }

    fn begin(&mut self, sim: &mut Sim, number: u64, head: Option<SimFile>) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        attachment.head = head;
        if attachment.stage == Stage::Attaching {
            attachment.stage = Stage::Open;
        }
        let held = std::mem::take(&mut attachment.held);
        held.into_iter().for_each(|(io, op)| self.start_io(sim, number, io, op));
    }

    pub(super) fn start_io(&mut self, sim: &mut Sim, number: u64, io: IoId, op: IoOp) {
        let attachment = self.attachments.get_mut(&number).expect("the caller looked it up");
        if attachment.stage == Stage::Attaching {
            attachment.held.push((io, op));
            return;
        }
        if let (Some(layer), None) = (attachment.layer, &attachment.head) {
            match op {
                IoOp::HeadSync { .. } if attachment.is_multi => {
                    attachment.ios.insert(io, op);
                    return self.sync_for_others(number, io, layer);
                }
                // Nothing was written since the last drain.
                IoOp::HeadSync { .. } | IoOp::Writeback => return self.step_io(sim, number, io, Ok(())),
                IoOp::LayerRead { .. } | IoOp::BaseRead { .. } | IoOp::ReadZeros { .. } => {}
                _ => {
                    attachment.held.push((io, op));
                    if !attachment.makes_layer {
                        attachment.makes_layer = true;
                        self.open_layer(sim, number, layer, true);
                    }
                    return;
                }
            }
        }
        attachment.ios.insert(io, op);
        let (storage, head) =
            (self.storage.clone(), attachment.head.clone().or_else(|| attachment.lock.clone()));
        let Some(head) = head else {
            let result = Err(IoFailure::Media("the head could not be opened".to_owned()));
            return self.step_io(sim, number, io, result);
        };
        if let IoOp::HeadWrite { request, .. }
        | IoOp::Raise { request, .. }
        | IoOp::HeadPunch { request, .. }
        | IoOp::HeadZero { request, .. } = op
        {
            attachment.write_begins(sim, request);
        }
        let data = match op {
            IoOp::HeadWrite { request, .. } | IoOp::Raise { request, .. } => {
                Bytes::from(attachment.requests[&request].buffer.clone())
            }
            _ => Bytes::new(),
        };
        let base = op.base().map_or_else(Vec::new, |base| {
            sim.tally.reached("a clone read its in-place parent");
            sim.model.bases[&base].clone()
        });
        let pads = attachment.layer.is_some();
        self.tasks.spawn(async move {
            let mut result = io_result(perform(&storage, &head, &base, op, data).await);
            // A layer is not made longer when its volume grows.
            if let (true, IoOp::HeadRead { len, .. }, Ok(found)) = (pads, op, &mut result) {
                *found = [&found[..], &vec![0; index(len) - found.len()]].concat().into();
            }
            Ended::Io { attachment: number, io, result }
        });
    }

    /// Syncs a layer that other writers may have made.
    fn sync_for_others(&mut self, number: u64, io: IoId, layer: Layer) {
        let storage = self.storage.clone();
        self.tasks.spawn(async move {
            let synced = match find_layer(&storage, &layer.path()).await {
                Ok(Some(file)) => async { storage.sync(&secure_length(&storage, file).await?).await }.await,
                nothing => nothing.map(drop),
            };
            Ended::Io { attachment: number, io, result: io_result(synced.map(|()| Bytes::new())) }
        });
    }

    fn on_io(&mut self, sim: &mut Sim, number: u64, io: IoId, result: IoResult) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        let Some(op) = attachment.ios.remove(&io) else { return };
        match (op, &result) {
            (IoOp::LayerRead { layer, offset, .. }, Ok(content)) => {
                expect_sums(sim, Summer::of_layer(layer), (&layer.sums_path(), 0), offset, content);
            }
            (IoOp::StoreRead { location, skip, .. }, Ok(content)) => {
                let Location { term, arena, .. } = location;
                let sums = (&*arena_path(term, arena), ARENA_SUMS_AT);
                expect_sums(sim, Summer::of_arena(term, arena), sums, location.offset() + skip, content);
            }
            _ => {}
        }
        let result = match op {
            IoOp::HeadRead { request, len, buffer_at, .. }
            | IoOp::StoreRead { request, len, buffer_at, .. }
            | IoOp::LayerRead { request, len, buffer_at, .. }
            | IoOp::BaseRead { request, len, buffer_at, .. }
            | IoOp::ReadZeros { request, len, buffer_at } => result.and_then(|bytes| {
                if bytes.len() != index(len) {
                    return Err(IoFailure::Media("a file is shorter than it should be".to_owned()));
                }
                if let Some(running) = attachment.requests.get_mut(&request) {
                    running.buffer[index(buffer_at)..index(buffer_at + len)].copy_from_slice(&bytes);
                }
                Ok(())
            }),
            // It counts when the server has heard of it.
            IoOp::Raise { .. } if attachment.is_multi => result.map(drop),
            IoOp::HeadWrite { request, .. }
            | IoOp::Raise { request, .. }
            | IoOp::HeadPunch { request, .. }
            | IoOp::HeadZero { request, .. } => {
                // What an attachment raises after its end is in the layer, but nobody says so to the server.
                let in_vain = matches!(op, IoOp::Raise { .. }) && attachment.error.is_some();
                if let (IoOp::Raise { layer, range, .. }, Ok(_), false) = (op, &result, in_vain) {
                    note_raised(sim, (self.host, self.instance), layer, range);
                }
                attachment.write_ends(sim, request, result.is_ok() && !in_vain);
                result.map(drop)
            }
            IoOp::Runs { .. } => result.map(drop),
            IoOp::HeadSync { .. } | IoOp::Writeback => {
                // What the redo file names may be lost.
                if let (Err(_), Some(geometry)) = (&result, &attachment.geometry) {
                    sim.hosts[self.host.0].redo.remove(&(self.instance, geometry.volume));
                    let layer = attachment.layer.map(|layer| layer.path());
                    sim.disks[POOL].forget_unwritten(&layer.unwrap_or_else(|| head_path(geometry.volume)));
                }
                result.map(drop)
            }
            IoOp::StopFast => result.map(drop),
        };
        self.step_io(sim, number, io, result);
    }

    fn step_io(&mut self, sim: &mut Sim, number: u64, io: IoId, result: Result<(), IoFailure>) {
        self.step(sim, number, Input::IoDone { io, result });
    }

    /// A write that does not go through the core.
    pub(super) fn write_fast(&mut self, sim: &mut Sim, number: u64, key: RequestKey) {
        sim.tally.did("fast writes", 1);
        let attachment = self.attachments.get_mut(&number).expect("the caller looked it up");
        attachment.fast_running.insert(key);
        attachment.write_begins(sim, key);
        let running = &attachment.requests[&key];
        let (head, offset) = (attachment.head.clone().expect("open"), running.offset);
        let (storage, data) = (self.storage.clone(), Bytes::from(running.buffer.clone()));
        self.tasks.spawn(async move {
            let result = storage.write(&head, offset, data).await;
            Ended::Fast { attachment: number, request: key, result: io_result(result.map(|()| Bytes::new())) }
        });
    }

    fn on_fast(&mut self, sim: &mut Sim, number: u64, key: RequestKey, result: IoResult) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        attachment.fast_running.remove(&key);
        attachment.write_ends(sim, key, result.is_ok());
        let bytes = attachment.requests[&key].len;
        self.complete(sim, number, key, result.map(drop).map_err(RequestError::from));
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
    match summer.first_damaged(offset / BLOCK_BYTES as u64, content, read) {
        Ok(None) => sim.tally.reached("content at rest was read, and had its sums"),
        Ok(Some(block)) => {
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

/// A layer has a length once its name is durable, so that one whose making failed is made anew: a second sync of the directory
/// would not say what the first one lost.
async fn find_layer(storage: &SimStorage, path: &str) -> Result<Option<SimFile>, StorageError> {
    let file = match storage.open(path, Access::ReadWrite).await {
        Err(StorageError::NotFound { .. }) => return Ok(None),
        opened => opened?,
    };
    Ok((storage.stat_file(&file).await?.size_bytes > 0).then_some(file))
}

/// The sync of whoever gave a layer its length may have failed. Files have no times here, which the real thing changes instead.
async fn secure_length(storage: &SimStorage, layer: SimFile) -> Result<SimFile, StorageError> {
    storage.set_len(&layer, storage.stat_file(&layer).await?.size_bytes).await?;
    Ok(layer)
}

async fn make_layer(storage: &SimStorage, path: &str, size_bytes: u64) -> Result<SimFile, StorageError> {
    let heads = storage.open_dir("head").await?;
    if storage.stat(path).await.is_ok() {
        storage.unlink(path).await?;
    }
    let file = storage.create(path).await?;
    storage.sync_dir(&heads).await?;
    storage.set_len(&file, size_bytes).await?;
    Ok(file)
}

/// What lies there; zeros beyond the end.
async fn read_place(
    storage: &SimStorage,
    base: &[u8],
    place: Place,
    offset: u64,
    len: u64,
) -> Result<Vec<u8>, StorageError> {
    let mut found = Vec::new();
    if let Place::Layer(layer) = place
        && len > 0
    {
        let file = storage.open(&layer.path(), Access::Read).await?;
        found = storage.read(&file, offset, index(len)).await?.to_vec();
    }
    if let Place::Base(_) = place {
        found.extend(base.iter().skip(index(offset)).take(index(len)));
    }
    found.resize(index(len), 0);
    Ok(found)
}

async fn perform(
    storage: &SimStorage,
    head: &SimFile,
    base: &[u8],
    op: IoOp,
    data: Bytes,
) -> Result<Bytes, StorageError> {
    match op {
        IoOp::HeadRead { offset, len, .. } => storage.read(head, offset, index(len)).await,
        IoOp::ReadZeros { len, .. } => Ok(Bytes::from(vec![0; index(len)])),
        IoOp::StoreRead { location, skip, len, .. } => {
            let arena = storage.open(&arena_path(location.term, location.arena), Access::Read).await?;
            storage.read(&arena, location.offset() + skip, index(len)).await
        }
        IoOp::LayerRead { layer, offset, len, .. } => {
            read_place(storage, base, Place::Layer(layer), offset, len).await.map(Bytes::from)
        }
        IoOp::BaseRead { base: of, offset, len, .. } => {
            read_place(storage, base, Place::Base(of), offset, len).await.map(Bytes::from)
        }
        IoOp::Raise { offset, len, buffer_at, content, before, after, .. } => {
            let start = offset - before.len;
            let mut whole = read_place(storage, base, before.place, start, before.len).await?;
            match content {
                Content::Data => whole.extend_from_slice(&data[index(buffer_at)..index(buffer_at + len)]),
                Content::Zeros { .. } => whole.resize(whole.len() + index(len), 0),
            }
            whole.extend(read_place(storage, base, after.place, offset + len, after.len).await?);
            storage.write(head, start, Bytes::from(whole)).await.map(|()| Bytes::new())
        }
        IoOp::Runs { .. } => Ok(Bytes::new()),
        IoOp::HeadWrite { offset, .. } => storage.write(head, offset, data).await.map(|()| Bytes::new()),
        IoOp::HeadPunch { offset, len, .. } | IoOp::HeadZero { offset, len, may_punch: true, .. }
            if storage.capabilities().punch =>
        {
            storage.punch(head, offset, len).await.map(|()| Bytes::new())
        }
        // The model expects zeros after a trim.
        IoOp::HeadPunch { offset, len, .. } | IoOp::HeadZero { offset, len, .. } => {
            storage.write(head, offset, Bytes::from(vec![0; index(len)])).await.map(|()| Bytes::new())
        }
        IoOp::HeadSync { .. } => storage.sync(head).await.map(|()| Bytes::new()),
        // Its success promises nothing.
        IoOp::Writeback | IoOp::StopFast => storage.stat_file(head).await.map(|_| Bytes::new()),
    }
}

fn io_result(result: Result<Bytes, StorageError>) -> IoResult {
    result.map_err(|error| match error {
        StorageError::NoSpace { .. } => IoFailure::NoSpace,
        error => IoFailure::Media(error.to_string()),
    })
}

const _: () = assert!(BLOCK_BYTES == 4096);
