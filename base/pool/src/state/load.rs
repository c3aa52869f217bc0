//! Loading a checkpoint: rows back into a state.
//!
//! The bytes may be damaged or forged: rows are taken only in the order that a checkpoint has, each is checked for what it says (of
//! leaves: `parts`), nothing is allocated before its size was checked, and the digest at the end must match.

use std::rc::Rc;
use std::sync::Arc;

use csnap_proto::ids::{Epoch, FreeBatchId, PoolId, Sequence, Term};
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::units::{Chunk, StoreExtent};

use super::arena::{Arena, GROUP_BLOCKS, GROUP_WORDS, GROUPS, GroupBits, Mark};
use super::births::Births;
use super::checkpoint::{Form, GroupRow, PIECE_BYTES_MAX, Row, SessionRow, VolumeRow};
use super::free::{BATCH_ID_MAX, Frees};
use super::layers::Layers;
use super::lineage::Lineage;
use super::map::ChunkMap;
use super::pages::{Files, MapMemory, OpenFile, Paging};
use super::parts::Tally;
use super::record::{Kept, Origin, Record, origin_is_bounded, result_is_bounded};
use super::session::Session;
use super::stretches::Stretches;
use super::volume::{EPOCH_MAX, Volume};
use super::{Corrupt, State};
use crate::pages::{PageFile, PageReader, ReadAt};

/// More versions than any disk has chunks.
const STORED_MAX: u64 = 1 << 48;

/// Births that are gathered, sorted and put into the index together, which has them in another order than the map: 4 MiB.
const BORN_MAX: usize = 1 << 18;

/// Takes the pieces of a checkpoint, in order, and makes the state of them.
#[derive(Debug, Default)]
pub struct Loader {
    paging: Rc<Paging>,
    files: Files,
    state: Option<State>,
    /// The header says it.
    form: Option<Form>,
    /// The volume and the session that rows belong to.
    volume: Option<Volume>,
    /// Of that volume's leaves.
    tally: Tally,
    /// Blocks that leaves of all volumes say are kept in the store.
    kept_blocks: u64,
    session: Option<Session>,
    rank: (u8, u8),
    hash: blake3::Hasher,
    ended: bool,
}

impl Loader {
    /// Nothing loaded yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The same, for a state that takes so much memory.
    #[must_use]
    pub fn within(memory: MapMemory) -> Self {
        Self { paging: Paging::new(memory), ..Self::default() }
    }

    /// A file with pages that the pieces refer to.
    pub fn page_file(&mut self, id: PageFile, read: ReadAt) {
        self.page_reader(id, read.into());
    }

    /// The same, for a state that must not block.
    pub fn page_reader(&mut self, id: PageFile, reader: PageReader) {
        self.files.insert(id, OpenFile::new(id, Some(reader), &self.paging));
    }

    /// The next piece.
    pub fn push(&mut self, piece: &[u8]) -> Result<(), Corrupt> {
        if piece.len() > PIECE_BYTES_MAX {
            return Err(Corrupt::new("a piece of the checkpoint is longer than the limit"));
        }
        let mut left = piece;
        while !left.is_empty() {
            let (row, rest) = postcard::take_from_bytes::<Row>(left).map_err(|error| {
                Corrupt::new(format!("a row of the checkpoint cannot be decoded: {error}"))
            })?;
            self.check_order(&row)?;
            if matches!(&row, Row::End { digest } if digest != self.hash.finalize().as_bytes()) {
                return Err(Corrupt::new("the checkpoint does not match its digest"));
            }
            self.hash.update(&left[..left.len() - rest.len()]);
            left = rest;
            self.take(row)?;
        }
        Ok(())
    }

    /// All pieces were pushed: the state.
    pub fn finish(self) -> Result<State, Corrupt> {
        let state =
            self.state.filter(|_| self.ended).ok_or_else(|| Corrupt::new("the checkpoint is truncated"))?;
        if self.form == Some(Form::Entries) {
            state.check_versions()?;
        } else if state.space.taken_blocks() < self.kept_blocks.saturating_add(state.space.frees.blocks()) {
            // More would only be lost space, which a verifier reports.
            return Err(Corrupt::new("the checkpoint has more data in arenas than it has allocated blocks"));
        }
        state.check_loaded()?;
        Ok(state)
    }

    fn check_order(&mut self, row: &Row) -> Result<(), Corrupt> {
        let rank = row.rank();
        let first = self.state.is_none();
        let back_in_group = rank.0 == self.rank.0 && (rank.1 == 0 || rank.1 >= self.rank.1);
        let good = if first { rank == (0, 0) } else { rank.0 > 0 && (rank.0 > self.rank.0 || back_in_group) };
        let is_of_form = row.form().is_none_or(|form| self.form == Some(form));
        if !good || !is_of_form || self.ended {
            return Err(Corrupt::new("the rows of the checkpoint are out of order"));
        }
        self.rank = rank;
        Ok(())
    }

    fn take(&mut self, row: Row) -> Result<(), Corrupt> {
        if matches!(row.rank().1, 0) {
            self.settle()?;
        }
        match row {
            Row::Header { format, pool, term, open_batch } => {
                return self.take_header(format, pool, term, open_batch);
            }
            Row::Servers { servers } => return self.state()?.load_servers(servers),
            Row::Volume(row) => self.volume = Some(volume_of(*row)?),
            Row::Session(row) => self.session = Some(session_of(*row)),
            Row::Restoring(_)
            | Row::Doomed
            | Row::Unsummed { .. }
            | Row::Inheriting(_)
            | Row::Merges { .. }
            | Row::MergeTargets(_)
            | Row::Rollbacks { .. }
            | Row::Fading(_)
            | Row::RolledBackUnder(_)
            | Row::Fates { .. }
            | Row::Hashes { .. }
            | Row::Aliases { .. }
            | Row::Thin { .. }
            | Row::Dead { .. }
            | Row::Dying { .. }
            | Row::Snapshots { .. }
            | Row::Heads { .. }
            | Row::Versions { .. }
            | Row::Leaves { .. }
            | Row::Stored { .. }
            | Row::Pages { .. } => {
                return self.take_of_volume(row);
            }
            Row::Result { sequence, result } => {
                let session = self
                    .session
                    .as_mut()
                    .ok_or_else(|| Corrupt::new("the checkpoint has a stored reply without a session"))?;
                if !result_is_bounded(&result) || !session.can_store(1, Sequence(0)) {
                    return Err(Corrupt::new(
                        "a session in the checkpoint has too many stored replies, or one that is too long",
                    ));
                }
                session.results.insert(sequence, result);
            }
            Row::Arena { term, number, touched, backed } => {
                let mut arena = Arena::default();
                load_groups(&mut arena, Mark::Backed, &backed)?;
                arena.load_touched(touched);
                return self.state()?.space.load_arena(term, number, arena);
            }
            Row::Taken { term, number, groups } => {
                return self.state()?.space.load_taken_groups((term, number), &groups);
            }
            Row::Freed { batch, volume, extents } => {
                let is_told = self.form == Some(Form::Leaves);
                let space = &mut self.state()?.space;
                if !is_told {
                    extents.iter().try_for_each(|extent| space.load_taken(*extent))?;
                } else if !extents.iter().all(|extent| space.is_taken(*extent)) {
                    return Err(Corrupt::new("the checkpoint frees arena blocks that are not allocated"));
                }
                return space.frees.load(batch, volume, &extents);
            }
            Row::Waiting { batch, sessions } => {
                let state = self.state()?;
                if sessions.iter().any(|id| state.session(*id).is_none()) {
                    return Err(Corrupt::new(
                        "a batch of freed space in the checkpoint waits for a session that does not exist",
                    ));
                }
                return state.space.frees.load_waiting(batch, &sessions);
            }
            Row::Policy(record) => return self.state()?.apply(&Record::Policy(record)),
            Row::End { .. } => self.ended = true,
        }
        Ok(())
    }

    fn state(&mut self) -> Result<&mut State, Corrupt> {
        self.state.as_mut().ok_or_else(|| Corrupt::new("the checkpoint does not begin with its header"))
    }

    /// What rows were gathered for is complete.
    fn settle(&mut self) -> Result<(), Corrupt> {
        if let Some(mut volume) = self.volume.take() {
            let tally = std::mem::take(&mut self.tally);
            if self.form == Some(Form::Entries) || !tally.agrees(volume.map.stored()) {
                index(&mut volume)?;
            }
            self.kept_blocks = self.kept_blocks.saturating_add(tally.kept_blocks);
            self.state()?.add_volume(volume)?;
        }
        if let Some(session) = self.session.take() {
            self.state()?.sessions.open(session)?;
        }
        Ok(())
    }

    fn take_header(
        &mut self,
        format: u32,
        pool: PoolId,
        term: Term,
        open_batch: FreeBatchId,
    ) -> Result<(), Corrupt> {
        let forms = [Form::Entries, Form::Leaves];
        self.form = forms.into_iter().find(|form| *form as u32 == format);
        if self.form.is_none() {
            return Err(Corrupt::new(format!(
                "a checkpoint of format {format}; this server reads formats 1 and 2"
            )));
        }
        if open_batch > BATCH_ID_MAX {
            return Err(Corrupt::new("the checkpoint's batch number exceeds the limit"));
        }
        let mut state = State::new(pool);
        state.paging = Rc::clone(&self.paging);
        state.space.term = term;
        state.space.frees = Frees::new(open_batch);
        self.state = Some(state);
        Ok(())
    }

    fn take_of_volume(&mut self, row: Row) -> Result<(), Corrupt> {
        self.add_to_volume(row).map_err(|corrupt| match &self.volume {
            Some(volume) => corrupt.within(format_args!("checkpoint of volume {}", volume.name)),
            None => corrupt,
        })
    }

    fn add_to_volume(&mut self, row: Row) -> Result<(), Corrupt> {
        let (Some(volume), Some(state)) = (&mut self.volume, &mut self.state) else {
            return Err(Corrupt::new("the checkpoint has rows of a volume before any volume"));
        };
        // It may have been larger once, and a snapshot that still is keeps what was born there.
        let chunks = volume.chunk.chunks_in(VOLUME_BYTES_MAX);
        match row {
            Row::Restoring(restoring) => volume.restoring = Some(restoring),
            Row::Doomed => volume.doomed = true,
            Row::Rollbacks { rollbacks } => {
                if !rollbacks
                    .into_iter()
                    .all(|rollback| rollback.at <= volume.epoch && volume.lineage.add(rollback))
                {
                    return Err(Corrupt::new("a rollback is newer than the volume's epoch, or out of order"));
                }
            }
            Row::Fates { fates } => {
                let all = Arc::make_mut(&mut volume.snapshots);
                fates.into_iter().try_for_each(|(epoch, fate)| all.set_fate(epoch, fate))?;
            }
            Row::Hashes { hashes } => {
                let all = Arc::make_mut(&mut volume.snapshots);
                return hashes.into_iter().try_for_each(|(epoch, hash)| all.set_hash(epoch, hash));
            }
            Row::Thin { from, in_place, parent } => {
                let fits = from >= Epoch::FIRST
                    && in_place < from
                    && parent.is_none_or(|(parent, _)| parent < volume.id);
                if !fits || volume.layers.is_some() || volume.origin != Origin::Pool {
                    return Err(Corrupt::new(
                        "the thin layout has invalid epochs or an invalid parent, or the volume is adopted",
                    ));
                }
                volume.make_thin(Layers::new(from, in_place, parent));
            }
            Row::Inheriting(next) => {
                let flat = volume.layers.as_mut().filter(|layers| layers.parent.is_none());
                flat.ok_or_else(|| {
                    Corrupt::new("the volume takes over inherited chunks, but was not flattened")
                })?
                .inheriting = Some(next);
            }
            Row::Unsummed { layers: unsummed } => {
                let are_closed = unsummed.iter().all(|layer| volume.is_closed(*layer));
                let Some(layers) = volume.layers.as_mut().filter(|_| are_closed) else {
                    return Err(Corrupt::new("a layer that awaits its checksums is still writable"));
                };
                unsummed.into_iter().for_each(|layer| layers.unsummed.add(layer));
            }
            Row::Merges { rounds, recall } => return volume.load_merges(rounds, recall),
            Row::MergeTargets(targets) => {
                Arc::make_mut(&mut volume.thin_mut()?.merges.last_into).extend(targets)
            }
            Row::Fading(fading) => {
                if fading.rollback.at > volume.epoch || fading.rollback.at <= fading.next.epoch {
                    return Err(Corrupt::new("the rollback that is being cleaned up has invalid epochs"));
                }
                volume.lineage.fading = Some(fading);
            }
            Row::RolledBackUnder(writer) => volume.lineage.under = Some(writer),
            Row::Dead { pages } => {
                let Some(layers) = &mut volume.layers else {
                    return Err(Corrupt::new("an in-place volume has reclaimable ranges in layers"));
                };
                if !pages.into_iter().all(|page| layers.dead.load(page, chunks)) {
                    return Err(Corrupt::new("a reclaimable range of a layer is invalid"));
                }
            }
            Row::Dying { epochs } => Arc::make_mut(&mut volume.dying).extend(epochs),
            Row::Snapshots { snapshots } => {
                let all = Arc::make_mut(&mut volume.snapshots);
                return snapshots.into_iter().try_for_each(|snapshot| all.add(snapshot));
            }
            Row::Heads { heads } => {
                for (chunk, birth) in heads {
                    if chunk.0 >= chunks || birth > volume.epoch {
                        return Err(Corrupt::new(
                            "a current chunk lies beyond the largest volume, or is newer than the volume's epoch",
                        ));
                    }
                    volume.map.load_head(chunk, birth)?;
                }
            }
            Row::Versions { versions } => {
                let blocks = volume.chunk.blocks();
                for ((chunk, birth), kept) in versions {
                    match kept {
                        Kept::Store(at) => state.space.load_taken(StoreExtent { at, blocks })?,
                        Kept::Layer | Kept::Hole | Kept::Inherited if volume.layers.is_none() => {
                            return Err(Corrupt::new("an in-place volume has a chunk in a layer"));
                        }
                        Kept::Zero | Kept::Layer | Kept::Hole | Kept::Inherited => {}
                    }
                    volume.map.load_version(chunk, birth, kept)?;
                }
            }
            Row::Aliases { aliases } => return volume.load_aliases(&aliases),
            Row::Leaves { of, packed } => return volume.load_part(of, &packed, &mut self.tally),
            Row::Stored { chunks } if chunks <= STORED_MAX => volume.map.stored = chunks,
            Row::Stored { .. } => {
                return Err(Corrupt::new("the count of copied-out chunks exceeds the limit"));
            }
            Row::Pages { of, places } => {
                return volume.load_pages(of, &places, &self.files, &mut self.tally);
            }
            _ => unreachable!("the caller sends rows of volumes"),
        }
        Ok(())
    }
}

/// Makes what follows from heads and versions.
fn index(volume: &mut Volume) -> Result<(), Corrupt> {
    let map = volume.map.clone();
    volume.map.births = Births::default();
    let versions = map.versions().map(|((chunk, birth), _)| (birth, chunk));
    let born = map.heads().map(|(chunk, birth)| (birth, chunk)).chain(versions);
    let mut born = born.filter(|(birth, _)| *birth > Epoch::BEFORE_ALL).peekable();
    while born.peek().is_some() {
        let mut some: Vec<(Epoch, Chunk)> = born.by_ref().take(BORN_MAX).collect();
        some.sort_unstable();
        volume.map.load_births(&some)?;
    }
    volume.stretches = volume.recount();
    Ok(())
}

fn volume_of(row: VolumeRow) -> Result<Volume, Corrupt> {
    let sized = (1..=VOLUME_BYTES_MAX).contains(&row.size_bytes) && origin_is_bounded(&row.origin);
    if !sized || row.epoch < Epoch::FIRST || row.epoch > EPOCH_MAX {
        return Err(Corrupt::new(format!(
            "volume {} in the checkpoint has a size, an epoch or a path beyond the limits",
            row.name
        )));
    }
    Ok(Volume {
        id: row.id,
        name: row.name,
        size_bytes: row.size_bytes,
        chunk: row.chunk,
        origin: row.origin,
        created: row.created,
        epoch: row.epoch,
        importer: row.importer,
        restoring: None,
        deleted: row.deleted,
        doomed: false,
        snapshots: Arc::default(),
        dying: Arc::default(),
        reaping: row.reaping,
        map: ChunkMap::default(),
        stretches: Stretches::default(),
        layers: None,
        lineage: Lineage::default(),
    })
}

fn session_of(row: SessionRow) -> Session {
    let SessionRow { id, secret, instance, node, pid, attached, opened, confirmed } = row;
    let results = Default::default();
    Session { id, secret, instance, node, pid, attached, opened, confirmed, results }
}

/// Sets a mark of an arena's blocks as the groups of a row say.
pub(super) fn load_groups(arena: &mut Arena, mark: Mark, groups: &[GroupRow]) -> Result<(), Corrupt> {
    let bad = || Corrupt::new("an arena in the checkpoint has invalid reservations");
    if groups.len() != GROUPS as usize {
        return Err(bad());
    }
    for (group, first) in groups.iter().zip((0..).step_by(GROUP_BLOCKS as usize)) {
        match group {
            GroupRow::None => {}
            GroupRow::All => arena.mark(mark, first, GROUP_BLOCKS, true),
            GroupRow::Some(words) => {
                let words = <[u64; GROUP_WORDS]>::try_from(&words[..]).map_err(|_| bad())?;
                arena.load_group(mark, first, GroupBits::new(words));
            }
        }
    }
    Ok(())
}
