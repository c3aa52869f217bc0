//! A file is a header object with its size, and data objects of [`OBJECT_BYTES`] each. A missing data object reads as zeros.
//!
//! The header's content is the object map, with one byte for each data object. So all work on a sparse file costs what was written.
//!
//! Invariants:
//! - an object is marked in the map before it is created, and stays marked while the file has that length;
//! - a file that is being removed loses its size first. So zeros are returned for a missing object only after the size was found, and
//!   a removed file is an error, never a hole;
//! - a process that creates an object knows every fence that was enforced on the file. So the object's OSD learns of them too.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use rustix::io::Errno;

use super::notes::{self, Slots};
use super::operation::{Keys, Objects, Step};
use super::{Outcome, decode, encode, unless};
use crate::NO_MORE_DATA;
use crate::handles::Opened;
use crate::posix::RangeLocks;

pub(super) const OBJECT_BYTES: u64 = 4 << 20;

/// Its map has 64 MiB, half of what Ceph allows an object.
const FILE_BYTES_MAX: u64 = 256 << 40;

/// Bytes of the map besides 0. A trimmed object was removed, but a racing write may have created it again, so only the figure for
/// space believes it.
const WRITTEN: u8 = 1;
const TRIMMED: u8 = 2;

/// A map is read in pieces that grow from the first of these sizes to the second.
const MAP_PIECE_BYTES: [usize; 2] = [4 << 10, 1 << 20];

const REMOVALS_AT_ONCE: usize = 16;

const SIZE: &str = "size";

/// A key of the header that gets a new random value whenever fences are enforced on the file.
const FENCES: &str = "fences";

/// An open file of a [`RadosStorage`](super::RadosStorage).
#[derive(Clone)]
pub struct RadosFile(pub(super) Arc<Handle>);

pub(super) struct Handle {
    pub(super) id: u64,
    pub(super) path: String,
    pub(super) may_write: bool,
    /// Of a data file, which nobody shortens while it is read: the rest of a short object needs no look at the header.
    pub(super) is_data: bool,
    /// As last seen.
    size: AtomicU64,
    /// The value of [`FENCES`] before this process last fetched the OSD map.
    fences: Mutex<String>,
    changes: RangeLocks,
    pub(super) notes: Mutex<Slots>,
    pub(super) opened: Opened,
}

fn header_of(id: u64) -> String {
    format!("file.{}", encode(id))
}

pub(super) fn object_of(id: u64, index: u64) -> String {
    format!("data.{}.{index:x}", encode(id))
}

pub(super) fn indexes(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / OBJECT_BYTES..bytes.end.div_ceil(OBJECT_BYTES)
}

/// The part of `bytes` that lies in one object.
pub(super) fn within(index: u64, bytes: &Range<u64>) -> Range<u64> {
    bytes.start.max(index * OBJECT_BYTES)..bytes.end.min((index + 1) * OBJECT_BYTES)
}

fn len_of(bytes: Range<u64>) -> usize {
    usize::try_from(bytes.end.saturating_sub(bytes.start)).expect("a request fits in memory")
}

fn mark(indexes: Range<u64>, value: u8) -> Step {
    Step::Write(indexes.start, vec![value; len_of(indexes)].into())
}

fn is_alive() -> Step {
    Step::Above(SIZE.to_owned(), String::new())
}

impl Objects {
    /// Makes the header of an empty file that has no name yet.
    pub(super) async fn create_header(&self) -> Outcome<u64> {
        let id = getrandom::u64().map_err(|_| Errno::NODEV)?.max(1);
        self.change(
            &header_of(id),
            &[Step::Create { is_exclusive: true }, Step::Set(SIZE.to_owned(), encode(0))],
        )
        .await
        .map(|()| id)
    }

    pub(super) fn handle(&self, id: u64, path: &str, size: u64, may_write: bool, is_data: bool) -> RadosFile {
        let (changes, opened) = (RangeLocks::default(), self.connection.files.open(id));
        RadosFile(Arc::new(Handle {
            id,
            path: path.to_owned(),
            may_write,
            is_data,
            size: size.into(),
            fences: Mutex::default(),
            notes: Mutex::default(),
            changes,
            opened,
        }))
    }

    /// Fails with `ESTALE` if the file was removed.
    pub(super) async fn size(&self, id: u64) -> Outcome<u64> {
        let found = unless(Errno::NOENT, self.read(&header_of(id), (0, 0), Keys::These(&[SIZE])).await)?;
        decode(found.unwrap_or_default().values.get(SIZE).ok_or(Errno::STALE)?)
    }

    pub(super) async fn refresh_size(&self, file: &Handle) -> Outcome<u64> {
        self.size(file.id).await.inspect(|size| file.size.store(*size, Ordering::Relaxed))
    }

    /// Fails with `ESTALE` if the file was removed.
    async fn change_header(&self, id: u64, steps: impl IntoIterator<Item = Step>) -> Outcome<()> {
        let steps: Vec<_> = [is_alive()].into_iter().chain(steps).collect();
        self.change(&header_of(id), &steps).await.map_err(|errno| {
            if matches!(errno, Errno::NOENT | Errno::CANCELED) { Errno::STALE } else { errno }
        })
    }

    /// Runs of objects among `indexes` whose byte in the map `counts`, until `most` runs are complete.
    async fn marked(
        &self,
        id: u64,
        indexes: Range<u64>,
        most: usize,
        counts: fn(u8) -> bool,
    ) -> Outcome<Vec<Range<u64>>> {
        let (mut runs, mut at, mut piece) = (Vec::<Range<u64>>::new(), indexes.start, MAP_PIECE_BYTES[0]);
        while at < indexes.end && runs.len() <= most {
            let len = len_of(at..indexes.end.min(at + piece as u64));
            let map = unless(Errno::NOENT, self.read(&header_of(id), (at, len), Keys::None).await)?
                .ok_or(Errno::STALE)?
                .data;
            for (index, _) in (at..).zip(&map).filter(|(_, byte)| counts(**byte)) {
                match runs.last_mut().filter(|last| last.end == index) {
                    Some(last) => last.end += 1,
                    None => runs.push(index..index + 1),
                }
            }
            (at, piece) = (
                if map.len() < len { indexes.end } else { at + len as u64 },
                (piece * 16).min(MAP_PIECE_BYTES[1]),
            );
        }
        runs.truncate(most);
        Ok(runs)
    }

    pub(super) async fn may_exist(&self, id: u64, indexes: Range<u64>) -> Outcome<Vec<Range<u64>>> {
        self.marked(id, indexes, usize::MAX, |byte| byte != 0).await
    }

    /// In whole objects, but at most `size`.
    pub(super) async fn allocated_bytes(&self, id: u64, size: u64) -> Outcome<u64> {
        let runs = self.marked(id, indexes(&(0..size)), usize::MAX, |byte| byte == WRITTEN).await?;
        Ok(runs.into_iter().map(|run| size.min(run.end * OBJECT_BYTES) - run.start * OBJECT_BYTES).sum())
    }

    /// As [`VolumeStorage::extents`](crate::VolumeStorage::extents), but it may go on behind the range.
    pub(super) async fn extents(&self, file: &Handle, from: u64, most: usize) -> Outcome<Vec<Range<u64>>> {
        let runs = self
            .marked(file.id, from / OBJECT_BYTES..FILE_BYTES_MAX / OBJECT_BYTES, most, |byte| byte != 0)
            .await?;
        let size = self.refresh_size(file).await?;
        let extents =
            runs.into_iter().map(|run| from.max(run.start * OBJECT_BYTES)..size.min(run.end * OBJECT_BYTES));
        Ok(extents.filter(|extent| !extent.is_empty()).chain([NO_MORE_DATA]).take(most).collect())
    }

    pub(super) async fn read_file(&self, file: &Handle, offset: u64, len: usize) -> Outcome<Bytes> {
        let mut bytes = offset..offset.saturating_add(len as u64);
        if bytes.end > file.size.load(Ordering::Relaxed) {
            bytes.end = bytes.end.min(self.refresh_size(file).await?);
        }
        if bytes.is_empty() {
            return Ok(Bytes::new());
        }
        let read = |index| {
            let piece = within(index, &bytes);
            async move {
                let place = (piece.start % OBJECT_BYTES, len_of(piece));
                let found =
                    unless(Errno::NOENT, self.read(&object_of(file.id, index), place, Keys::None).await)?;
                let is_certain =
                    found.as_ref().is_some_and(|found| file.is_data || found.data.len() == place.1);
                let mut data = found.unwrap_or_default().data;
                data.resize(place.1, 0);
                Outcome::Ok((data, is_certain))
            }
        };
        let (mut pieces, certain): (Vec<_>, Vec<_>) =
            try_join_all(indexes(&bytes).map(read)).await?.into_iter().unzip();
        let mut data = if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat() };
        if certain.contains(&false) {
            data.truncate(len_of(offset..self.refresh_size(file).await?));
        }
        Ok(data.into())
    }

    pub(super) async fn write_file(
        &self,
        file: &Handle,
        offset: u64,
        data: Bytes,
        is_noted: bool,
    ) -> Outcome<()> {
        if data.is_empty() {
            return Ok(());
        }
        let bytes = offset..offset.saturating_add(data.len() as u64);
        let _turn = file.changes.lock(&bytes).await;
        let (grows, is_urgent) =
            (bytes.end > file.size.load(Ordering::Relaxed), crate::is_urgent(&file.path));
        if grows {
            if !is_urgent {
                self.check_space().await?;
            }
            self.mark_written(file, indexes(&bytes), Some(bytes.end)).await?;
        }
        let key_for = |index| is_noted.then(|| file.notes.lock().take(within(index, &bytes)));
        let keys = Vec::from_iter(indexes(&bytes).map(|index| (index, key_for(index))));
        let write = |(index, key): (u64, Option<String>)| {
            let piece = within(index, &bytes);
            let data = data.slice(len_of(offset..piece.start)..len_of(offset..piece.end));
            let note = key.map(|key| notes::set(key, &piece));
            async move {
                let (object, at) = (&object_of(file.id, index), piece.start % OBJECT_BYTES);
                let send = |must_exist: bool| {
                    let (data, note) = (data.clone(), note.clone());
                    async move {
                        if is_urgent {
                            let guarded = [Step::Exists, Step::Write(at, data)];
                            self.change(object, &guarded[usize::from(!must_exist)..]).await
                        } else {
                            self.write_data(file, object, must_exist, (at, data), note).await
                        }
                    }
                };
                if !grows {
                    if unless(Errno::NOENT, send(true).await)?.is_some() {
                        return Ok(());
                    }
                    self.mark_written(file, index..index + 1, None).await?;
                }
                send(false).await
            }
        };
        // After an error, too, no piece may still be in flight.
        let written: Outcome<()> =
            futures_util::future::join_all(keys.iter().cloned().map(write)).await.into_iter().collect();
        if is_noted && written.is_err() {
            // A piece may have landed. The writer commits none of them, so a later fence must not adopt one.
            for (index, key) in keys.into_iter().filter_map(|(index, key)| Some((index, key?))) {
                self.cut(&object_of(file.id, index), Step::Unset(key)).await?;
            }
            file.notes.lock().free(&bytes);
        }
        written
    }

    /// Marks objects that are about to be created, and lengthens the file if `len` is given.
    async fn mark_written(&self, file: &Handle, indexes: Range<u64>, len: Option<u64>) -> Outcome<()> {
        loop {
            let known = file.fences.lock().clone();
            let steps = vec![Step::Equals(FENCES.to_owned(), known.clone()), mark(indexes.clone(), WRITTEN)];
            let marked = match len {
                Some(len) => self.extend(file, len, steps).await,
                None => self.change_header(file.id, steps).await,
            };
            if marked != Err(Errno::STALE) {
                return marked;
            }
            let found =
                unless(Errno::NOENT, self.read(&header_of(file.id), (0, 0), Keys::These(&[FENCES])).await)?;
            let Some(fences) =
                found.and_then(|mut found| found.values.remove(FENCES)).filter(|new| *new != known)
            else {
                return marked;
            };
            self.connection.wait_for_latest_map().await?;
            *file.fences.lock() = fences;
        }
    }

    /// Makes the file at least `len` long, and performs `also` on its header.
    pub(super) async fn extend(&self, file: &Handle, len: u64, also: Vec<Step>) -> Outcome<()> {
        if len > FILE_BYTES_MAX {
            return Err(Errno::FBIG);
        }
        let grow = [Step::Below(SIZE.to_owned(), encode(len)), Step::Set(SIZE.to_owned(), encode(len))];
        // It is long enough already, or it was removed, which the second change finds out.
        if unless(Errno::STALE, self.change_header(file.id, grow.into_iter().chain(also.clone())).await)?
            .is_none()
        {
            self.change_header(file.id, also).await?;
        }
        file.size.fetch_max(len, Ordering::Relaxed);
        Ok(())
    }

    pub(super) async fn set_len(&self, file: &Handle, len: u64) -> Outcome<()> {
        let size = self.refresh_size(file).await?;
        if len >= size {
            return self.extend(file, len, Vec::new()).await;
        }
        let kept = len.div_ceil(OBJECT_BYTES);
        self.remove_objects(file.id, &self.may_exist(file.id, kept..u64::MAX).await?).await?;
        if !len.is_multiple_of(OBJECT_BYTES) {
            self.cut(
                &object_of(file.id, kept - 1),
                Step::Zero(len % OBJECT_BYTES, OBJECT_BYTES - len % OBJECT_BYTES),
            )
            .await?;
        }
        // Unlike a truncation, zeroing never lengthens the object, which a full pool would refuse.
        self.change_header(
            file.id,
            [
                Step::Set(SIZE.to_owned(), encode(len)),
                Step::Zero(kept, size.div_ceil(OBJECT_BYTES) + 1 - kept),
            ],
        )
        .await?;
        file.size.store(len, Ordering::Relaxed);
        Ok(())
    }

    pub(super) async fn punch(&self, file: &Handle, bytes: Range<u64>) -> Outcome<()> {
        let bytes = bytes.start..bytes.end.min(FILE_BYTES_MAX);
        if bytes.is_empty() {
            return Ok(());
        }
        let _turn = file.changes.lock(&bytes).await;
        let (all, whole) = (indexes(&bytes), bytes.start.div_ceil(OBJECT_BYTES)..bytes.end / OBJECT_BYTES);
        for index in std::collections::BTreeSet::from([all.start, all.end - 1])
            .into_iter()
            .filter(|index| !whole.contains(index))
        {
            let piece = within(index, &bytes);
            self.cut(
                &object_of(file.id, index),
                Step::Zero(piece.start % OBJECT_BYTES, piece.end - piece.start),
            )
            .await?;
        }
        for run in self.may_exist(file.id, whole).await? {
            self.remove_objects(file.id, std::slice::from_ref(&run)).await?;
            self.change_header(file.id, [mark(run, TRIMMED)]).await?;
        }
        Ok(())
    }

    async fn remove_objects(&self, id: u64, runs: &[Range<u64>]) -> Outcome<()> {
        for_each(runs, |index| async move { self.cut(&object_of(id, index), Step::Remove).await }).await
    }

    /// Removes all objects of a file that has no name. It can be repeated after a crash.
    pub(super) async fn remove_file(&self, id: u64) -> Outcome<()> {
        self.cut(&header_of(id), Step::Unset(SIZE.to_owned())).await?;
        let runs = unless(Errno::STALE, self.may_exist(id, 0..u64::MAX).await)?;
        self.remove_objects(id, &runs.unwrap_or_default()).await?;
        self.cut(&header_of(id), Step::Remove).await
    }

    /// Reads from every object that the header names, so that their OSDs have this process's map. Whoever creates another object
    /// must fetch that map first.
    pub(super) async fn touch_all(&self, file: &Handle) -> Outcome<()> {
        let fences = encode(getrandom::u64().map_err(|_| Errno::NODEV)?);
        self.change_header(file.id, [Step::Set(FENCES.to_owned(), fences)]).await?;
        let touch = |index| async move {
            unless(Errno::NOENT, self.read(&object_of(file.id, index), (0, 1), Keys::None).await).map(drop)
        };
        for_each(&self.may_exist(file.id, 0..u64::MAX).await?, touch).await
    }
}

async fn for_each<F: Future<Output = Outcome<()>>>(
    runs: &[Range<u64>],
    work: impl FnMut(u64) -> F,
) -> Outcome<()> {
    let indexes: Vec<u64> = runs.iter().cloned().flatten().collect();
    stream::iter(indexes).map(work).buffer_unordered(REMOVALS_AT_ONCE).try_collect().await
}
