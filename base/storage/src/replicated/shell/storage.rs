//! [`ReplicatedStorage`] and its implementation of the storage traits.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::future::{Either, join_all, try_join_all};
use rustix::io::Errno;

use super::direct::{DirectRead, Permits};
use super::horizon::Horizon;
use super::protocol::{
    Answer, Call, Change, DROPS_MAX, EXTENTS_MAX, FILES_MAX, FileId, Outcome, PIECE_BYTES, Query, Refusal,
    Row,
};
use super::{Address, Session, connection};
use crate::errno::{FENCED, explained, fenced, storage_error};
use crate::handles::{Lock, Opened};
use crate::{
    Access, Capabilities, Fate, Identity, NO_MORE_DATA, Result, Run, Stat, Storage, StorageError,
    VolumeStorage, Writer,
};

/// A pool on a group of stores. Clones are the same storage.
#[derive(Clone)]
pub struct ReplicatedStorage {
    session: Arc<Session>,
    horizon: Arc<Horizon>,
}

/// An open file of a [`ReplicatedStorage`].
#[derive(Clone)]
pub struct ReplicatedFile(Arc<Handle>);

struct Handle {
    id: FileId,
    path: String,
    may_write: bool,
    may_read_locally: AtomicBool,
    permits: Arc<Permits>,
    opened: Opened,
}

impl ReplicatedStorage {
    /// Space cannot be reserved, because each replica has its own.
    pub const CAPABILITIES: Capabilities =
        Capabilities { reserve: false, zero: false, fence: true, ..Capabilities::ALL };

    /// Opens the storage. All storages of a process share one session.
    ///
    /// # Errors
    /// If the stores refuse this process, or it has never reached their leader and does not within ten seconds.
    pub async fn open(address: &Address) -> Result<Self> {
        connection::session(address)
            .await
            .map(Self::of)
            .map_err(|why| explained("stores", "connect", Errno::NOTCONN, why))
    }

    /// The storage of a session whose [`Link`](super::Link) the caller drives.
    #[must_use]
    pub fn of(session: Arc<Session>) -> Self {
        Self { session, horizon: Arc::default() }
    }

    /// The group of stores that last answered this storage. A recovery begins a new group.
    #[must_use]
    pub fn group(&self) -> Option<u64> {
        self.horizon.get().map(|position| position.group)
    }

    async fn change(&self, path: &str, what: &'static str, change: Change) -> Result<Answer> {
        at(path, what, self.session.change(change, &self.horizon).await)
    }

    async fn query(&self, path: &str, what: &'static str, query: Query) -> Result<Answer> {
        at(path, what, self.session.query(query, &self.horizon).await)
    }

    /// Changes an open file.
    async fn modify(&self, file: &ReplicatedFile, what: &'static str, change: Change) -> Result<()> {
        self.change(&writable(file, what)?.path, what, change).await.map(drop)
    }

    /// `None` for a directory.
    async fn look(&self, path: &str, what: &'static str) -> Result<Option<FileId>> {
        match self.query(path, what, Query::Look { path: path.to_owned() }).await? {
            Answer::File(id) => Ok(Some(id)),
            Answer::Directory => Ok(None),
            _ => Err(unexpected(path)),
        }
    }

    fn handle(&self, id: FileId, path: &str, may_write: bool) -> ReplicatedFile {
        ReplicatedFile(Arc::new(Handle {
            id,
            path: path.to_owned(),
            may_write,
            may_read_locally: AtomicBool::new(false),
            permits: Arc::default(),
            opened: self.session.files.open(id),
        }))
    }

    async fn stat_of(&self, file: FileId) -> std::result::Result<Stat, Refusal> {
        let Answer::Stat { size_bytes, allocated_bytes } =
            self.session.query(Query::Stat { file }, &self.horizon).await?
        else {
            return Err(Refusal::Invalid);
        };
        Ok(Stat { size_bytes, allocated_bytes, identity: Identity { device: 0, inode: file }, is_dir: false })
    }

    /// Frees a file that has lost its last name, unless this process has it open. [`Storage::collect_garbage`] gets the rest.
    async fn collect(&self, answer: Answer) -> Result<()> {
        match answer {
            Answer::Orphan(file) if !self.session.files.is_open(file) => {
                self.change("", "remove", Change::Free { file }).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    async fn read_locally(&self, file: &Handle, offset: u64, len: u32) -> Option<Outcome> {
        let at_least = file.may_read_locally.load(Ordering::Relaxed).then(|| self.horizon.get())??;
        self.session
            .ask_locally(Call::LocalRead { file: file.id, offset, len, at_least }, &self.horizon)
            .await
    }

    /// Returns whether every piece has its note; otherwise none keeps it. No piece is still in flight when a failure is reported.
    async fn write_pieces(&self, file: &Handle, offset: u64, data: &Bytes, is_noted: bool) -> Result<bool> {
        let is_urgent = crate::is_urgent(&file.path);
        let write = |piece: Range<usize>| {
            let (offset, data) = (offset.saturating_add(piece.start as u64), data.slice(piece));
            if !is_urgent {
                let len = u32::try_from(data.len()).expect("a piece is short");
                Either::Left(self.session.write(
                    Row { file: file.id, offset, len, is_noted },
                    data,
                    &self.horizon,
                ))
            } else {
                Either::Right(
                    self.session
                        .change(Change::Write { file: file.id, offset, is_urgent, data }, &self.horizon),
                )
            }
        };
        let outcomes = join_all(pieces(data.len()).map(write)).await;
        let is_done = |outcome: &Outcome| !is_urgent && *outcome == Ok(Answer::Done);
        let are_all_done = outcomes.iter().all(is_done);
        if is_noted && !are_all_done {
            let noted = pieces(data.len()).zip(&outcomes).filter(|(_, outcome)| is_done(outcome));
            let ranges = noted.map(|(piece, _)| offset + piece.start as u64..offset + piece.end as u64);
            // A process that cannot drop them has been fenced, and the server sees to its notes.
            let _ = self.drop_notes_of(file, ranges.collect()).await;
        }
        outcomes.into_iter().try_for_each(|outcome| at(&file.path, "write", outcome).map(drop))?;
        Ok(are_all_done)
    }

    async fn drop_notes_of(&self, file: &Handle, notes: Vec<Range<u64>>) -> Result<()> {
        let change = |ranges: &[Range<u64>]| {
            self.change(
                &file.path,
                "drop notes",
                Change::DropNotes { file: file.id, ranges: ranges.to_vec() },
            )
        };
        try_join_all(notes.chunks(DROPS_MAX).map(change)).await.map(drop)
    }

    fn begin_direct_read(&self, file: &Handle, bytes: Range<u64>) -> Option<DirectRead<'_>> {
        file.permits.begin(file.id, bytes, self.horizon.era(), self.session.recent())
    }

    async fn read_piece(&self, file: &Handle, offset: u64, len: usize) -> Result<Bytes> {
        let bytes = offset..offset.saturating_add(len as u64);
        if let Some(direct) = self.begin_direct_read(file, bytes.clone())
            && let Some(data) = direct.read().await
        {
            return Ok(data);
        }
        let len = u32::try_from(len).expect("a piece is short");
        // Only the leader reports an error, or the end of a file.
        if let Some(Ok(Answer::Data(data))) = self.read_locally(file, offset, len).await
            && data.len() == len as usize
        {
            let apply = || file.permits.apply(file.id, &bytes, self.horizon.era());
            self.session.ask_for_permit(file.id, &self.horizon, apply);
            return Ok(data);
        }
        match self.query(&file.path, "read", Query::Read { file: file.id, offset, len }).await? {
            Answer::Data(data) if data.len() <= len as usize => Ok(data),
            _ => Err(unexpected(&file.path)),
        }
    }
}

fn at(path: &str, what: &'static str, outcome: Outcome) -> Result<Answer> {
    outcome.map_err(|refusal| error(path, what, refusal))
}

fn error(path: &str, what: &'static str, refusal: Refusal) -> StorageError {
    let errno = match refusal {
        Refusal::NotFound => Errno::NOENT,
        Refusal::Exists => Errno::EXIST,
        Refusal::IsDirectory => Errno::ISDIR,
        Refusal::NotDirectory => Errno::NOTDIR,
        Refusal::NotEmpty => Errno::NOTEMPTY,
        Refusal::Invalid => Errno::INVAL,
        // A full disk refuses only writes. Callers must still treat this as a full pool.
        Refusal::NoSpace if matches!(what, "create" | "mkdir" | "link") => {
            let path = format!("{path} (a replicated pool holds at most {FILES_MAX} files)");
            return StorageError::NoSpace { path };
        }
        Refusal::NoSpace => Errno::NOSPC,
        Refusal::Stale => Errno::STALE,
        Refusal::TooLarge => {
            return explained(path, what, Errno::FBIG, "a replicated pool holds files of less than 16 TiB");
        }
        Refusal::Fenced => return fenced(path, what, FENCED),
        Refusal::SessionLost => {
            return fenced(path, what, "the stores have forgotten this process; restart it");
        }
        Refusal::Damaged => return explained(path, what, Errno::IO, "a block is damaged on every replica"),
    };
    storage_error(path, what, errno)
}

fn unexpected(path: &str) -> StorageError {
    storage_error(path, "request", Errno::PROTO)
}

fn writable<'a>(file: &'a ReplicatedFile, what: &'static str) -> Result<&'a Handle> {
    if file.0.may_write { Ok(&file.0) } else { Err(storage_error(&file.0.path, what, Errno::BADF)) }
}

fn pieces(len: usize) -> impl Iterator<Item = Range<usize>> {
    (0..len).step_by(PIECE_BYTES).map(move |start| start..len.min(start + PIECE_BYTES))
}

impl Storage for ReplicatedStorage {
    type File = ReplicatedFile;
    type Dir = ();

    fn capabilities(&self) -> Capabilities {
        Self::CAPABILITIES
    }

    async fn open(&self, path: &str, access: Access) -> Result<ReplicatedFile> {
        if path.starts_with('/') {
            return Err(explained(
                path,
                "open",
                Errno::OPNOTSUPP,
                "a replicated pool cannot adopt an origin; copy it with --from",
            ));
        }
        let id = self.look(path, "open").await?.ok_or_else(|| error(path, "open", Refusal::IsDirectory))?;
        Ok(self.handle(id, path, access == Access::ReadWrite))
    }

    async fn open_origin(&self, path: &str) -> Result<ReplicatedFile> {
        Storage::open(self, &format!("/{}", path.trim_start_matches('/')), Access::Read).await
    }

    async fn create(&self, path: &str) -> Result<ReplicatedFile> {
        match self.change(path, "create", Change::Create { path: path.to_owned() }).await? {
            Answer::File(id) => Ok(self.handle(id, path, true)),
            _ => Err(unexpected(path)),
        }
    }

    async fn create_dir(&self, path: &str) -> Result<()> {
        self.change(path, "mkdir", Change::CreateDir { path: path.to_owned() }).await.map(drop)
    }

    async fn list(&self, path: &str) -> Result<Vec<String>> {
        match self.query(path, "list", Query::List { path: path.to_owned() }).await? {
            Answer::Names(names) => Ok(names),
            _ => Err(unexpected(path)),
        }
    }

    async fn stat(&self, path: &str) -> Result<Stat> {
        loop {
            let Some(file) = self.look(path, "stat").await? else {
                return Ok(Stat {
                    size_bytes: 0,
                    allocated_bytes: 0,
                    identity: Identity { device: 0, inode: 0 },
                    is_dir: true,
                });
            };
            match self.stat_of(file).await {
                Err(Refusal::Stale) => {}
                stat => return stat.map_err(|refusal| error(path, "stat", refusal)),
            }
        }
    }

    async fn stat_file(&self, file: &ReplicatedFile) -> Result<Stat> {
        self.stat_of(file.0.id).await.map_err(|refusal| error(&file.0.path, "stat", refusal))
    }

    async fn unlink(&self, path: &str) -> Result<()> {
        self.collect(self.change(path, "unlink", Change::Unlink { path: path.to_owned() }).await?).await
    }

    async fn remove_dir(&self, path: &str) -> Result<()> {
        self.change(path, "rmdir", Change::RemoveDir { path: path.to_owned() }).await.map(drop)
    }

    async fn link(&self, from: &str, to: &str) -> Result<()> {
        self.change(to, "link", Change::Link { from: from.to_owned(), to: to.to_owned() }).await.map(drop)
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.collect(
            self.change(from, "rename", Change::Rename { from: from.to_owned(), to: to.to_owned() }).await?,
        )
        .await
    }

    async fn open_dir(&self, path: &str) -> Result<()> {
        self.look(path, "open").await?.map_or(Ok(()), |_| Err(error(path, "open", Refusal::NotDirectory)))
    }

    async fn sync_dir(&self, (): &()) -> Result<()> {
        Ok(())
    }

    async fn read(&self, file: &ReplicatedFile, offset: u64, len: usize) -> Result<Bytes> {
        if len <= PIECE_BYTES {
            return self.read_piece(&file.0, offset, len).await;
        }
        let reads =
            pieces(len).map(|piece| self.read_piece(&file.0, offset + piece.start as u64, piece.len()));
        let mut found = try_join_all(reads).await?;
        // The file may have grown between two pieces.
        found.truncate(found.iter().take_while(|piece| piece.len() == PIECE_BYTES).count() + 1);
        Ok(found.concat().into())
    }

    fn read_now(&self, file: &ReplicatedFile, offset: u64, len: usize) -> Result<Bytes> {
        #[cfg(feature = "sim")]
        if let Some(agreed) =
            crate::sim::AGREED_FILES.with_borrow(|files| Some(files.as_ref()?(file.0.id, offset, len)))
        {
            return agreed.ok_or_else(|| error(&file.0.path, "read", Refusal::Stale));
        }
        crate::wait::block_on(self.read(file, offset, len))
    }

    async fn next_data(&self, file: &ReplicatedFile, offset: u64) -> Result<Option<u64>> {
        let extents = self.extents(file, offset..u64::MAX, 1).await?;
        Ok(extents.into_iter().find(|extent| *extent != NO_MORE_DATA).map(|extent| extent.start))
    }

    async fn next_data_each(&self, file: &ReplicatedFile, offsets: Vec<u64>) -> Result<Vec<Option<u64>>> {
        try_join_all(offsets.into_iter().map(|offset| self.next_data(file, offset))).await
    }

    async fn write(&self, file: &ReplicatedFile, offset: u64, data: Bytes) -> Result<()> {
        self.write_pieces(writable(file, "write")?, offset, &data, false).await.map(drop)
    }

    async fn sync(&self, _file: &ReplicatedFile) -> Result<()> {
        Ok(())
    }

    async fn set_len(&self, file: &ReplicatedFile, len: u64) -> Result<()> {
        let resized = self.modify(file, "truncate", Change::SetLen { file: file.0.id, len }).await;
        // A permit has the file's size.
        self.horizon.begin_era();
        resized
    }

    async fn reserve(&self, _file: &ReplicatedFile, _offset: u64, _len: u64) -> Result<()> {
        Ok(())
    }

    async fn punch(&self, file: &ReplicatedFile, offset: u64, len: u64) -> Result<()> {
        self.modify(
            file,
            "punch",
            Change::Punch { file: file.0.id, bytes: offset..offset.saturating_add(len) },
        )
        .await
    }

    async fn try_lock(&self, file: &ReplicatedFile) -> Result<bool> {
        Ok(file.0.opened.try_lock(Lock(None)))
    }

    async fn unlock(&self, file: &ReplicatedFile) -> Result<()> {
        file.0.opened.unlock();
        Ok(())
    }

    /// Every write passes through the journal, and is admitted by the free space alone.
    fn gains_from_prefill(&self) -> bool {
        false
    }

    async fn free_bytes(&self) -> Result<u64> {
        match self.query("", "statvfs", Query::FreeBytes).await? {
            Answer::FreeBytes(bytes) => Ok(bytes),
            _ => Err(unexpected("")),
        }
    }

    async fn collect_garbage(&self) -> Result<()> {
        let Answer::Orphans(files) = self.query("", "list", Query::Orphans).await? else {
            return Err(unexpected(""));
        };
        try_join_all(files.into_iter().map(|file| self.collect(Answer::Orphan(file)))).await.map(drop)
    }

    async fn notes(&self, file: &ReplicatedFile) -> Result<Vec<Range<u64>>> {
        match self.query(&file.0.path, "read notes", Query::Notes { file: file.0.id }).await? {
            Answer::Extents(notes) => Ok(notes),
            _ => Err(unexpected(&file.0.path)),
        }
    }

    async fn drop_notes(&self, file: &ReplicatedFile, ranges: Vec<Range<u64>>) -> Result<()> {
        let of_pieces = |bytes: Range<u64>| {
            bytes
                .clone()
                .step_by(PIECE_BYTES)
                .map(move |start| start..bytes.end.min(start + PIECE_BYTES as u64))
        };
        self.drop_notes_of(&file.0, ranges.into_iter().flat_map(of_pieces).collect()).await
    }

    async fn register(&self, run: Run) -> Result<()> {
        self.change("stores", "register", Change::Register { run }).await.map(drop)
    }

    /// The fence is an entry of the journal, so it holds everywhere at once.
    async fn fence(&self, run: Run, fate: Fate) -> Result<()> {
        self.change("stores", "fence", Change::Fence { run, fate }).await.map(drop)
    }
}

impl VolumeStorage for ReplicatedStorage {
    async fn write_noted(&self, file: &ReplicatedFile, offset: u64, data: Bytes) -> Result<bool> {
        self.write_pieces(writable(file, "write")?, offset, &data, true).await
    }

    fn allow_local_reads(&self, file: &ReplicatedFile) {
        file.0.may_read_locally.store(true, Ordering::Relaxed);
    }

    fn expect_changes_of_others(&self) {
        self.session.invalidate(&self.horizon);
    }

    fn try_read(&self, file: &ReplicatedFile, offset: u64, buf: &mut [u8]) -> Option<usize> {
        let direct = self.begin_direct_read(&file.0, offset..offset.saturating_add(buf.len() as u64))?;
        direct.try_fill(buf).map(|()| buf.len())
    }

    async fn extents(
        &self,
        file: &ReplicatedFile,
        bytes: Range<u64>,
        most: usize,
    ) -> Result<Vec<Range<u64>>> {
        let most = u32::try_from(most).unwrap_or(u32::MAX).min(EXTENTS_MAX);
        match self.query(&file.0.path, "seek", Query::Extents { file: file.0.id, bytes, most }).await? {
            Answer::Extents(extents) => Ok(extents),
            _ => Err(unexpected(&file.0.path)),
        }
    }

    async fn extend(&self, file: &ReplicatedFile, len: u64) -> Result<()> {
        self.modify(file, "extend", Change::Extend { file: file.0.id, len }).await
    }

    async fn set_bytes_and_sync(&self, file: &ReplicatedFile, offsets: Vec<u64>, value: u8) -> Result<()> {
        try_join_all(offsets.into_iter().map(|offset| self.write(file, offset, vec![value].into())))
            .await
            .map(drop)
    }

    async fn sync_with_length(&self, _file: &ReplicatedFile) -> Result<()> {
        Ok(())
    }

    async fn write_back(&self, _file: &ReplicatedFile, _has_time: impl Fn() -> bool) -> Result<()> {
        Ok(())
    }

    async fn forget_unwritten(&self, _file: &ReplicatedFile) {}

    /// The server admits a writer only after it has fenced a dead one, so there is no other process to wait for.
    async fn try_lock_writer(&self, file: &ReplicatedFile, writer: &Writer) -> Result<bool> {
        Ok(writer.is_one_of_several || file.0.opened.try_lock(Lock(Some(writer.run))))
    }

    async fn may_be_written(&self, file: &ReplicatedFile, run: Option<Run>) -> Result<bool> {
        Ok(file.0.opened.is_locked_as(Lock(run)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_name_counts_as_a_full_pool_and_names_the_limit() {
        let refused = error("f", "create", Refusal::NoSpace);
        assert!(matches!(refused, StorageError::NoSpace { .. }));
        assert!(refused.to_string().contains("at most 200000 files"));
        assert_eq!(error("f", "write", Refusal::NoSpace).to_string(), "f: no space left");
    }
}
