//! Makes one surviving replica the only member of a new group, with every entry of its journal.

use core::net::SocketAddr;

use csnap_proto::Name;
use csnap_storage::VolumeStorage;

use super::journal::Hard;
use super::open::Inspected;
use super::{Disk, DiskError, Head, Result, Shape, Sizes, view};
use crate::message::Condition;
use crate::state::State;

/// A recovery goes on with the next multiple of this term. So the new group's replicas are further on than any of the old one.
const TERMS_PER_GROUP: u64 = 1_000_000;

/// Whether a group in this term has a recovery in its past. Its history may then differ from that of another replica of the pool.
#[must_use]
pub fn follows_recovery(term: u64) -> bool {
    term >= TERMS_PER_GROUP
}

/// What a stopped replica has.
#[derive(Clone, Debug)]
pub struct Remains {
    /// Its last entry.
    pub last_index: u64,
    /// The term of that entry. Of two replicas, the one with the later term is further on.
    pub last_term: u64,
    /// The entries that it does not know a majority to have.
    pub undecided_entries: u64,
    /// The other members of its group.
    pub others: Vec<Name>,
    /// Where the stores of its group listen.
    pub addresses: Vec<SocketAddr>,
    /// What is wrong with it, for people.
    pub damage: Vec<String>,
}

/// A stopped replica that is locked for its recovery.
pub struct Survivor<S: VolumeStorage> {
    disk: Disk<S>,
    node: Name,
    found: Inspected,
}

impl<S: VolumeStorage> Survivor<S> {
    /// Reads the directory of `node`. `None` if its replica never had a whole copy.
    ///
    /// # Errors
    /// If its store runs, or its checkpoint is lost.
    pub async fn open(storage: S, node: &Name, sizes: Sizes) -> Result<Option<Self>> {
        if super::if_found(storage.stat(crate::state::PRIVATE).await)?.is_none() {
            return Ok(None);
        }
        let (disk, found) = Box::pin(Disk::inspect(storage, node, sizes)).await?;
        let found = found?;
        Ok((found.checkpoint.state.group != 0).then(|| Self { disk, node: node.clone(), found }))
    }

    /// What a recovery would go on from.
    #[must_use]
    pub fn remains(&self) -> Remains {
        let Inspected { checkpoint, scan, doubts, .. } = &self.found;
        let (mut state, mut damage) = (checkpoint.state.clone(), doubts.clone());
        scan.journal.entries.iter().for_each(|(_, entry)| _ = state.replay(entry));
        if let Condition::Excluded(why) = &checkpoint.state.local.condition {
            damage.push(why.clone());
        }
        if self.found.is_outdated {
            damage.push(
                "a recovery deletes newer files unless the journal has them, so copy the directory first"
                    .to_owned(),
            );
        }
        if checkpoint.head.whole_from > state.index {
            damage.push("a resync was interrupted, so its files mix older and newer data".to_owned());
        }
        Remains {
            last_index: state.index,
            last_term: state.term,
            undecided_entries: state
                .index
                .saturating_sub(scan.journal.hard.commit.max(checkpoint.state.index)),
            addresses: state.members.0.values().map(|member| member.address).collect(),
            others: state.members.0.into_keys().filter(|other| *other != self.node).collect(),
            damage,
        }
    }

    /// Recovers it as the group `group`, which must be random, and leaves the directory as an ordinary pool. `unix_seconds` is the
    /// present time. After an interruption the replica serves nothing of what it holds until it is recovered again.
    ///
    /// # Errors
    /// If the disk fails.
    pub async fn recover(self, group: u64, unix_seconds: u64, address: SocketAddr) -> Result<()> {
        let Self { disk, node, found: Inspected { checkpoint, scan, damaged_files, doubts, .. } } = self;
        let (head, mut state) = (checkpoint.head, checkpoint.state);
        if scan.journal.entries.iter().any(|(_, entry)| State::is_from_newer_release(entry)) {
            return Err(DiskError::Newer);
        }
        disk.hide_remains().await?;
        // The main store is about to lose the signs of its damage, and to get entries that the old group may still replace.
        if !doubts.is_empty() {
            state.local.condition = Condition::Incomplete(doubts.join("; "));
        } else if state.local.condition == Condition::Complete {
            state.local.condition = Condition::Excluded("its recovery was interrupted".to_owned());
        }
        disk.checkpoint(&head.encode(&state)).await?;
        for file in damaged_files {
            disk.main.accept(file).await?;
        }
        for entries in scan.journal.entries.chunks(256) {
            let effects = entries.iter().flat_map(|(_, entry)| state.replay(entry)).collect();
            disk.main.apply(effects, true).await?;
        }
        disk.main.keep(&state.names.sizes().map(|(file, _)| file).collect()).await?;
        state.begin_group((group, unix_seconds), &node, head.id, address);
        // No record of the old journal counts any more.
        let segment = scan.journal.next.segment.max(disk.progress.get().journal.0) + 1;
        let head = Head {
            id: head.id,
            hard: Hard {
                term: (scan.journal.hard.term.max(state.term) + 1).next_multiple_of(TERMS_PER_GROUP),
                vote: 0,
                commit: state.index,
            },
            shape: Shape { dropped: (state.index, state.term), ..Shape::default() },
            first: segment,
            resume: segment,
            whole_from: 0,
        };
        disk.checkpoint(&head.encode(&state)).await?;
        disk.main.make_plain(state.names.sizes()).await?;
        Ok(view::show(&disk.storage, &state.names, state.notes_by_path()).await?)
    }
}
