//! What the stores have agreed on. Every store must agree on the same entries, and the pool's disk of the world mirrors them by the
//! plain file operations of the simulated disk. So the judges of a world see a replicated pool as they see a shared one.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use csnap_proto::message::lock::{KeyOp, KeyReply, LockOp};
use csnap_storage::replicated::board::Board;
use csnap_storage::replicated::protocol::{Change, FileId, Row, split_batch};
use csnap_storage::replicated::shown_notes;
use csnap_storage::sim::{AGREED_FILES, SimDisk, SimFile, SimNode, executor};
use csnap_storage::{Access, Storage};
use csnap_store::ReplicaId;
use csnap_store::disk::journal::Hard;
use csnap_store::message::Entry;
use csnap_store::state::{Command, GroupChange, PRIVATE};

use crate::process::tenant::Tenancy;

/// The index of the first entry.
const FIRST: u64 = 2;

/// Where the store of a seat listens.
#[must_use]
pub fn address_of(seat: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 1, 1], u16::try_from(seat).expect("few seats")))
}

/// The inverse of [`address_of`].
#[must_use]
pub fn seat_at(address: SocketAddr) -> usize {
    address.port().into()
}

/// A snapshot of a store's disk.
pub(crate) struct Backup {
    pub(crate) disk: SimDisk,
    pub(crate) id: ReplicaId,
    /// How far the replica had come.
    pub(crate) mark: (u64, u64),
    /// How many values the witness's key had had.
    pub(crate) claims: usize,
}

/// See the module.
#[derive(Default)]
pub struct Stores {
    /// The term of each entry, and whether it took effect.
    agreed: Vec<(u64, bool)>,
    /// The last entry that a leader has learnt to be agreed.
    pub known_to_leader: u64,
    files: Rc<RefCell<BTreeMap<FileId, SimFile>>>,
    /// The seats whose disks were made to fail or fill.
    pub failing: BTreeSet<usize>,
    /// Those of them that were made to fail a read.
    pub failing_reads: BTreeSet<usize>,
    /// When the members last changed.
    pub changed_at: u64,
    /// A disk was lost, and the group has not let a new one vote since.
    pub is_replacing: bool,
    /// The entries that have changed the members.
    group_changes: BTreeSet<u64>,
    /// The path with which each file was created, and the last entry that changed each path.
    paths: BTreeMap<FileId, String>,
    changed_by: BTreeMap<String, u64>,
    /// The entry of each seat's last checkpoint.
    pub(crate) synced: BTreeMap<usize, u64>,
    /// The seats that are damaged or lost, each with its replica's id at that time.
    pub(crate) damaged: BTreeMap<usize, ReplicaId>,
    /// The seats whose scrub began after their last damage.
    pub(crate) scrubbing: BTreeSet<usize>,
    /// The seats whose stores are not started again.
    pub(crate) lost: BTreeSet<usize>,
    /// More than a minority was damaged.
    pub(crate) is_overwhelmed: bool,
    pub(crate) backups: BTreeMap<usize, Backup>,
    /// The board of the store that last ran in each seat.
    pub(crate) boards: BTreeMap<usize, Arc<Board>>,
    /// The witness's key, and each value that it has had.
    pub(crate) claims: Vec<(String, Vec<u8>)>,
    /// The version of the last value, and the time at which a fault last changed the key.
    pub(crate) key_version: Option<csnap_proto::Revision>,
    pub(crate) key_changed_at: u64,
    /// The seats that have asked to go on alone since the key last named both replicas. Each may have the only copy of some writes.
    pub(crate) alone: BTreeSet<usize>,
    pub(crate) tenancy: Tenancy,
    /// Processes that the stores refuse, and that run on.
    pub(crate) fenced: BTreeSet<crate::sim::ProcId>,
}

impl Stores {
    /// Followers can learn of an entry before a leader whose own journal is slow. Until then no client is told of it, and a read may
    /// miss it.
    #[must_use]
    pub fn is_mirror_ahead(&self) -> bool {
        self.known_to_leader.max(FIRST - 1) < FIRST - 1 + self.agreed.len() as u64
    }

    /// Whether that is so for an entry that changes this path.
    pub(crate) fn is_mirror_ahead_at(&self, path: &str) -> bool {
        self.is_mirror_ahead() && self.changed_by.get(path).is_some_and(|index| *index > self.known_to_leader)
    }

    pub(crate) fn on_key(&mut self, op: &LockOp, reply: &KeyReply) {
        if let (LockOp::Key(KeyOp::Put { key, value, .. }), KeyReply::Done { version }) = (op, reply) {
            self.key_version = self.key_version.max(Some(*version));
            self.claims.push((key.clone(), value.clone()));
        }
    }

    pub(crate) fn on_swap(&mut self, seat: usize) {
        self.alone.insert(seat);
        self.is_overwhelmed |= self.damaged.contains_key(&seat);
    }

    pub(crate) fn on_damage(&mut self, seat: usize, id: ReplicaId) {
        self.damaged.insert(seat, id);
        self.scrubbing.remove(&seat);
    }

    /// Whether a seat's checkpoint has the last change of the members.
    pub(crate) fn has_stored_members(&self, seat: usize) -> bool {
        self.synced.get(&seat).copied().unwrap_or(0) >= self.group_changes.last().copied().unwrap_or(1)
    }

    /// Checks a record on its way into a journal. After a restart, a replica may be only one change of the members behind its own
    /// journal. Otherwise two majorities need not overlap.
    pub(crate) fn check_record(&self, hard: Hard, entries: &[Entry]) -> Result<(), String> {
        let Some(last) = entries.iter().rfind(|entry| entry.changes_group) else { return Ok(()) };
        let is_agreed = self.agreed.get(usize::try_from(last.index - FIRST).expect("worlds are short"));
        match self.group_changes.range(hard.commit + 1..).next() {
            Some(before) if *before < last.index && is_agreed.is_some_and(|(term, _)| *term == last.term) => {
                Err(format!(
                    "a journal gets the change of members at {}, and does not say that the one at {before} is agreed",
                    last.index
                ))
            }
            _ => Ok(()),
        }
    }

    /// Answers the blocking reads of this thread's drivers from the mirror.
    pub fn answer_blocking_reads(&self, mirror: &SimDisk) {
        let (files, storage) = (Rc::downgrade(&self.files), mirror.storage(SimNode(0)));
        AGREED_FILES.set(Some(Box::new(move |file, offset, len| {
            storage.read_now(files.upgrade()?.borrow().get(&file)?, offset, len).ok()
        })));
    }

    /// Returns whether this is the first news of a fence.
    ///
    /// # Errors
    /// If stores disagree, or a file system would have refused the change.
    pub fn on_agreed(
        &mut self,
        mirror: &SimDisk,
        entry: Entry,
        is_effective: bool,
        now: u64,
    ) -> Result<bool, String> {
        let (at, found) =
            (usize::try_from(entry.index - FIRST).expect("worlds are short"), (entry.term, is_effective));
        if at < self.agreed.len() {
            let known = self.agreed[at];
            return (known == found)
                .then_some(false)
                .ok_or(format!("entry {} was agreed as {known:?}, and now as {found:?}", entry.index));
        }
        assert_eq!(at, self.agreed.len(), "some store goes through every entry");
        self.agreed.push(found);
        match Command::decode(&entry.command) {
            Some(Command::Change { change: Some(change), .. }) if is_effective => {
                let is_fence = matches!(change, Change::Fence { .. });
                executor::run(self.mirror_rows(mirror, entry.index, change))
                    .map(|()| is_fence)
                    .map_err(|error| format!("entry {}: {error}", entry.index))
            }
            Some(Command::Group(change)) => {
                self.is_replacing &= !matches!(change, GroupChange::Promote { .. });
                self.changed_at = now;
                self.group_changes.insert(entry.index);
                Ok(false)
            }
            _ => Ok(false),
        }
    }

    async fn mirror_rows(&mut self, disk: &SimDisk, index: u64, change: Change) -> csnap_storage::Result<()> {
        let Change::Writes { rows, data } = change else { return self.mirror(disk, index, change).await };
        for (Row { file, offset, .. }, data) in split_batch(&rows, &data).expect("the driver made it") {
            // The stores refuse only the rows of a file that was freed.
            if self.files.borrow().contains_key(&file) {
                self.mirror(disk, index, Change::Write { file, offset, is_urgent: false, data }).await?;
            }
        }
        Ok(())
    }

    async fn mirror(&mut self, disk: &SimDisk, index: u64, change: Change) -> csnap_storage::Result<()> {
        let storage = disk.storage(SimNode(0));
        let (file, paths) = match &change {
            Change::Create { path }
            | Change::CreateDir { path }
            | Change::Unlink { path }
            | Change::RemoveDir { path } => (index, vec![path.clone()]),
            Change::Link { from, to } | Change::Rename { from, to } => {
                (index, vec![from.clone(), to.clone()])
            }
            Change::Write { file, .. }
            | Change::Punch { file, .. }
            | Change::SetLen { file, .. }
            | Change::Extend { file, .. } => (*file, Vec::new()),
            _ => (index, Vec::new()),
        };
        if let Change::Create { path } = &change {
            self.paths.insert(index, path.clone());
        }
        for path in paths.iter().chain(self.paths.get(&file)) {
            self.changed_by.insert(path.clone(), index);
        }
        let open = || self.files.borrow()[&file].clone();
        match change {
            Change::Create { path } => {
                let created = storage.create(&path).await?;
                self.files.borrow_mut().insert(index, created);
            }
            Change::CreateDir { path } => storage.create_dir(&path).await?,
            Change::Unlink { path } => storage.unlink(&path).await?,
            Change::RemoveDir { path } => storage.remove_dir(&path).await?,
            Change::Link { from, to } => storage.link(&from, &to).await?,
            Change::Rename { from, to } => storage.rename(&from, &to).await?,
            Change::Free { file } => _ = self.files.borrow_mut().remove(&file),
            Change::Write { offset, data, .. } => storage.write(&open(), offset, data).await?,
            Change::Punch { bytes, .. } => {
                storage.punch(&open(), bytes.start, bytes.end - bytes.start).await?
            }
            Change::SetLen { len, .. } => storage.set_len(&open(), len).await?,
            Change::Extend { len, .. } => {
                csnap_storage::VolumeStorage::extend(&storage, &open(), len).await?
            }
            Change::Writes { .. } => unreachable!("a batch is mirrored row by row"),
            Change::Register { .. } | Change::Fence { .. } | Change::DropNotes { .. } => {}
        }
        for path in paths {
            storage
                .sync_dir(&storage.open_dir(path.rsplit_once('/').map_or("", |(dir, _)| dir)).await?)
                .await?;
        }
        let is_file = self.files.borrow().contains_key(&file);
        if is_file { storage.sync(&open()).await } else { Ok(()) }
    }
}

/// Fails unless a stopped replica has the same names and bytes below `dir` as the mirror.
///
/// # Errors
/// The first difference.
pub fn compare(mirror: &SimDisk, replica: &SimDisk, dir: &str) -> Result<(), String> {
    let list = |disk: &SimDisk| {
        executor::run(disk.storage(SimNode(0)).list(dir)).map(|names| {
            Vec::from_iter(
                names.into_iter().filter(|name| ![PRIVATE, shown_notes::PATH].contains(&name.as_str())),
            )
        })
    };
    let (expected, found) = (list(mirror), list(replica));
    if expected != found {
        return Err(format!("{dir}/ has {found:?}, not {expected:?}"));
    }
    for name in expected.unwrap_or_default() {
        let path = if dir.is_empty() { name } else { format!("{dir}/{name}") };
        if mirror.peek_at(&path, 0, 0).is_none() {
            compare(mirror, replica, &path)?;
        } else if let Some(at) =
            executor::run(first_difference([mirror, replica], &path)).map_err(|error| error.to_string())?
        {
            return Err(format!("{path} differs at or after {at}"));
        }
    }
    Ok(())
}

/// Skips the holes that both have.
async fn first_difference(disks: [&SimDisk; 2], path: &str) -> csnap_storage::Result<Option<u64>> {
    const PIECE: usize = 16 << 10;
    let [ours, theirs] = disks.map(|disk| disk.storage(SimNode(0)));
    let (our_file, their_file) =
        (ours.open(path, Access::Read).await?, theirs.open(path, Access::Read).await?);
    let sizes =
        [ours.stat_file(&our_file).await?.size_bytes, theirs.stat_file(&their_file).await?.size_bytes];
    let mut from = 0;
    while let Some(at) = [ours.next_data(&our_file, from).await?, theirs.next_data(&their_file, from).await?]
        .into_iter()
        .flatten()
        .min()
    {
        if ours.read(&our_file, at, PIECE).await? != theirs.read(&their_file, at, PIECE).await? {
            return Ok(Some(at));
        }
        from = at + PIECE as u64;
    }
    Ok((sizes[0] != sizes[1]).then(|| sizes[0].min(sizes[1])))
}
