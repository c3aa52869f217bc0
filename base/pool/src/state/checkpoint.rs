//! Checkpoints: the state as bytes, in pieces, and back.
//!
//! A checkpoint is a sequence of rows in postcard, packed into pieces that each fit a record of the journal's files.
//! What grows with the data is there as it is in memory, indexes included ([`Form::Leaves`]): a server that nobody stood by for is
//! there as soon as the bytes are read. Of large maps it has only where their pages lie ([`pages`](super::pages)). Equal states
//! may give different bytes, for where leaves end depends on their history. So [`State::digest`] is of the entries themselves,
//! without what follows from them ([`Form::Entries`]): checkpoints of format 1 were of that form, and are read.
//!
//! Order of rows: the header; servers; arenas, each with what is taken of it; for each volume its row, whether it is thin, what it is
//! being rolled back to, whether it is doomed, where it was rolled back, deleted snapshots, snapshots with their fates and aliases, its maps
//! (or head births and versions), dead places; sessions with their results; batches of frees, each followed by whom it waits for;
//! the policies; the end, with the digest of everything before. `Loader` is the way back.

use csnap_proto::ids::{
    Epoch, FreeBatchId, InstanceId, Name, PoolId, Secret, Sequence, SessionId, Term, VolumeId,
};
use csnap_proto::message::merge::Merge;
use csnap_proto::message::operate::ContentHash;
use csnap_proto::units::{Chunk, ChunkSize, StoreExtent, WallMillis};
use serde::{Deserialize, Serialize};

use super::arena::{Arena, GROUP_BLOCKS, GroupBits, Mark};
use super::dead::DeadPage;
use super::free::Frees;
use super::layers::Layers;
use super::lineage::{Fading, Rollback};
use super::parts::Part;
use super::record::{Attached, Kept, Origin, Restoring};
use super::session::{Session, StoredResult};
use super::stretches::End;
use super::volume::{Fate, Reaping, Snapshot, Volume};
use super::{PolicyRecord, State};

/// Largest piece of a checkpoint, bytes.
pub const PIECE_BYTES_MAX: usize = 256 << 10;

/// How what grows with the data is written; the number is the format's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// Entry by entry, the same for equal states.
    Entries = 1,
    /// As memory has it.
    Leaves = 2,
}

/// Entries in one row of a list: some 10 KiB.
const ENTRIES_PER_ROW: usize = 256;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Row {
    Header {
        format: u32,
        pool: PoolId,
        term: Term,
        open_batch: FreeBatchId,
    },
    /// Terms whose servers are not known dead, and their nodes.
    Servers {
        servers: Vec<(Term, Name)>,
    },
    Arena {
        term: Term,
        number: u32,
        touched: u32,
        backed: Vec<GroupRow>,
    },
    Volume(Box<VolumeRow>),
    Dying {
        epochs: Vec<Epoch>,
    },
    Snapshots {
        snapshots: Vec<Snapshot>,
    },
    Heads {
        heads: Vec<(Chunk, Epoch)>,
    },
    Versions {
        versions: Vec<((Chunk, Epoch), Kept)>,
    },
    Session(Box<SessionRow>),
    Result {
        sequence: Sequence,
        result: StoredResult,
    },
    Freed {
        batch: FreeBatchId,
        volume: VolumeId,
        extents: Vec<StoreExtent>,
    },
    Waiting {
        batch: FreeBatchId,
        sessions: Vec<SessionId>,
    },
    End {
        digest: [u8; 32],
    },
    /// Follows its volume's row, if it is being rolled back.
    Restoring(Restoring),
    /// Follows its volume's row, if it is thin: where its layers begin, what was in place before, and whose clone it is.
    Thin {
        from: Epoch,
        in_place: Epoch,
        parent: Option<(VolumeId, Epoch)>,
    },
    /// Dead places of its layers.
    Dead {
        pages: Vec<DeadPage>,
    },
    /// Follows its volume's row, if that goes with its last snapshot.
    Doomed,
    /// Of snapshots.
    Fates {
        fates: Vec<(Epoch, Fate)>,
    },
    /// Follows its arena's row, if something is kept there, or waits to be free.
    Taken {
        term: Term,
        number: u32,
        groups: Vec<GroupRow>,
    },
    /// Some leaves of a map of the volume.
    Leaves {
        of: Part,
        #[serde(with = "csnap_proto::blob")]
        packed: Vec<u8>,
    },
    /// So many versions take space: precedes the volume's maps if versions lie in pages.
    Stored {
        chunks: u64,
    },
    /// Where some pages of a map of the volume lie.
    Pages {
        of: Part,
        #[serde(with = "csnap_proto::blob")]
        places: Vec<u8>,
    },
    /// What snapshots hold that somebody read.
    Hashes {
        hashes: Vec<(Epoch, ContentHash)>,
    },
    /// Follows its volume's row, if that was rolled back.
    Rollbacks {
        rollbacks: Vec<Rollback>,
    },
    /// The same, if one of those is gone and not everything is counted anew.
    Fading(Fading),
    /// The same, if somebody had it then.
    RolledBackUnder(SessionId),
    /// Follows its volume's row and [`Row::Thin`]: closed layers without sums.
    Unsummed {
        layers: Vec<Epoch>,
    },
    /// Follows them, too: of a flattened clone, where its inherited versions are yet to be counted.
    Inheriting(Chunk),
    /// Follows the snapshots: under which epochs the stretches are filed that begin or end with some of them.
    Aliases {
        aliases: Vec<(End, Epoch, Epoch)>,
    },
    /// One of the records that rebuild the policies.
    Policy(PolicyRecord),
    /// Follows [`Row::Thin`], if layers were ever merged.
    Merges {
        rounds: u64,
        recall: Option<Merge>,
    },
    /// Follows [`Row::Merges`]: the last round into each layer.
    MergeTargets(Vec<(Epoch, u64)>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum GroupRow {
    None,
    All,
    Some(Vec<u64>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VolumeRow {
    pub(super) id: VolumeId,
    pub(super) name: Name,
    pub(super) size_bytes: u64,
    pub(super) chunk: ChunkSize,
    pub(super) origin: Origin,
    pub(super) created: WallMillis,
    pub(super) epoch: Epoch,
    pub(super) importer: Option<SessionId>,
    pub(super) deleted: bool,
    pub(super) reaping: Option<Reaping>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SessionRow {
    pub(super) id: SessionId,
    pub(super) secret: Secret,
    pub(super) instance: InstanceId,
    pub(super) node: Name,
    pub(super) pid: u32,
    pub(super) attached: Attached,
    pub(super) opened: WallMillis,
    pub(super) confirmed: FreeBatchId,
}

impl Row {
    fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("rows hold nothing that postcard cannot encode")
    }

    /// In which form alone there is such a row.
    pub(super) fn form(&self) -> Option<Form> {
        match self {
            Self::Heads { .. } | Self::Versions { .. } => Some(Form::Entries),
            Self::Leaves { .. }
            | Self::Taken { .. }
            | Self::Stored { .. }
            | Self::Pages { .. }
            | Self::Aliases { .. } => Some(Form::Leaves),
            _ => None,
        }
    }

    /// Place in the order of rows, to compare; rows of one volume or session follow each other.
    pub(super) fn rank(&self) -> (u8, u8) {
        match self {
            Self::Header { .. } => (0, 0),
            Self::Servers { .. } => (1, 0),
            Self::Arena { .. } => (2, 0),
            Self::Taken { .. } => (2, 1),
            Self::Volume(_) => (3, 0),
            Self::Thin { .. }
            | Self::Restoring(_)
            | Self::Doomed
            | Self::Rollbacks { .. }
            | Self::Fading(_)
            | Self::RolledBackUnder(_)
            | Self::Inheriting(_)
            | Self::Merges { .. }
            | Self::MergeTargets(_)
            | Self::Unsummed { .. } => (3, 1),
            Self::Dying { .. } => (3, 2),
            Self::Snapshots { .. } | Self::Fates { .. } | Self::Hashes { .. } => (3, 3),
            Self::Heads { .. } | Self::Aliases { .. } => (3, 4),
            Self::Versions { .. } | Self::Stored { .. } => (3, 5),
            Self::Leaves { of, .. } | Self::Pages { of, .. } => (3, 6 + *of as u8),
            Self::Dead { .. } => (3, u8::MAX),
            Self::Session(_) => (4, 0),
            Self::Result { .. } => (4, 1),
            Self::Freed { .. } => (5, 0),
            Self::Waiting { .. } => (5, 1),
            Self::Policy(_) => (6, 0),
            Self::End { .. } => (7, 0),
        }
    }
}

impl State {
    /// The state as pieces of at most [`PIECE_BYTES_MAX`] bytes, made as they are asked for, when all its
    /// [`State::unwritten_pages`] were put.
    pub fn checkpoint(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.pieces(Form::Leaves)
    }

    pub(super) fn pieces(&self, form: Form) -> impl Iterator<Item = Vec<u8>> + '_ {
        let mut hash = blake3::Hasher::new();
        // Boxed, for it walks several maps at once, and whoever writes checkpoints keeps it while he waits for the disk.
        let mut rows = Box::new(self.rows(form).map(|row| row.encode()));
        let mut kept: Option<Vec<u8>> = None;
        let mut ended = false;
        std::iter::from_fn(move || {
            let mut piece = kept.take().unwrap_or_default();
            while !ended {
                let row = rows.next().unwrap_or_else(|| {
                    ended = true;
                    Row::End { digest: *hash.finalize().as_bytes() }.encode()
                });
                assert!(row.len() <= PIECE_BYTES_MAX, "a row fits a piece");
                hash.update(&row);
                if piece.len() + row.len() > PIECE_BYTES_MAX {
                    kept = Some(row);
                    return Some(piece);
                }
                piece.extend_from_slice(&row);
            }
            (!piece.is_empty()).then_some(piece)
        })
    }

    /// Digest of everything that is durable in the state: equal for equal states, live, replayed or loaded.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        let mut hash = blake3::Hasher::new();
        for row in self.rows(Form::Entries) {
            hash.update(&row.encode());
        }
        *hash.finalize().as_bytes()
    }

    fn rows(&self, form: Form) -> impl Iterator<Item = Row> + '_ {
        let space = &self.space;
        let header = Row::Header {
            format: form as u32,
            pool: self.pool,
            term: space.term,
            open_batch: space.frees.open.id,
        };
        let servers = space.alive.iter().map(|(term, node)| (*term, node.clone()));
        let servers = in_rows(servers, |servers| Row::Servers { servers });
        let arenas = space.arenas.iter().flat_map(move |(key, arena)| arena_rows(*key, arena, form));
        let whole_bytes_max = self.paging.memory.whole_bytes_max;
        let volumes = self.volumes.values();
        let volumes = volumes.flat_map(move |volume| volume_rows(volume, form, whole_bytes_max));
        let sessions = self.sessions.iter().flat_map(session_rows);
        std::iter::once(header)
            .chain(servers)
            .chain(arenas)
            .chain(volumes)
            .chain(sessions)
            .chain(free_rows(&space.frees))
            .chain(self.policies.records().map(Row::Policy))
    }
}

/// Cuts entries into rows.
fn in_rows<'a, T: 'a>(
    entries: impl Iterator<Item = T> + 'a,
    row: impl Fn(Vec<T>) -> Row + 'a,
) -> impl Iterator<Item = Row> + 'a {
    let mut entries = entries.peekable();
    std::iter::from_fn(move || {
        entries.peek()?;
        Some(row(entries.by_ref().take(ENTRIES_PER_ROW).collect()))
    })
}

fn arena_rows((term, number): (Term, u32), arena: &Arena, form: Form) -> impl Iterator<Item = Row> {
    let group = |bits: &GroupBits| match bits.count_ones() {
        0 => GroupRow::None,
        all if all == GROUP_BLOCKS as usize => GroupRow::All,
        _ => GroupRow::Some(bits.as_raw_slice().to_vec()),
    };
    let groups = |mark| arena.groups(mark).map(group).collect();
    let row = Row::Arena { term, number, touched: arena.touched(), backed: groups(Mark::Backed) };
    // Of entries it follows what is taken.
    let is_told = form == Form::Leaves && arena.taken() > 0;
    std::iter::once(row).chain(is_told.then(|| Row::Taken { term, number, groups: groups(Mark::Taken) }))
}

/// The maps of a volume as rows of leaves, or where the pages of the large ones lie.
fn map_rows(volume: &Volume, whole_bytes_max: u64) -> impl Iterator<Item = Row> + '_ {
    let maps = volume.maps().map(|(of, map)| (of, map, map.is_paged(whole_bytes_max)));
    let is_told = maps.iter().any(|(of, _, is_paged)| *of == Part::Versions && *is_paged);
    let stored = is_told.then(|| Row::Stored { chunks: volume.map.stored() });
    let rows = maps.into_iter().flat_map(|(of, map, is_paged)| -> Box<dyn Iterator<Item = Row>> {
        if is_paged {
            Box::new(map.directory().map(move |places| Row::Pages { of, places }))
        } else {
            Box::new(map.leaves().map(move |packed| Row::Leaves { of, packed }))
        }
    });
    in_rows(volume.stretches.aliases(), |aliases| Row::Aliases { aliases }).chain(stored).chain(rows)
}

fn volume_rows(volume: &Volume, form: Form, whole_bytes_max: u64) -> impl Iterator<Item = Row> + '_ {
    let row = VolumeRow {
        id: volume.id,
        name: volume.name.clone(),
        size_bytes: volume.size_bytes,
        chunk: volume.chunk,
        origin: volume.origin.clone(),
        created: volume.created,
        epoch: volume.epoch,
        importer: volume.importer,
        deleted: volume.deleted,
        reaping: volume.reaping,
    };
    let dying = in_rows(volume.dying.iter().copied(), |epochs| Row::Dying { epochs });
    let snapshots =
        in_rows(volume.snapshots.from(Epoch(0)).cloned(), |snapshots| Row::Snapshots { snapshots });
    let fates = in_rows(volume.snapshots.fates(), |fates| Row::Fates { fates });
    let hashes = in_rows(volume.snapshots.hashes(), |hashes| Row::Hashes { hashes });
    let entries = (form == Form::Entries).then(|| {
        let heads = in_rows(volume.map.heads(), |heads| Row::Heads { heads });
        heads.chain(in_rows(volume.map.versions(), |versions| Row::Versions { versions }))
    });
    let leaves = (form == Form::Leaves).then(|| map_rows(volume, whole_bytes_max));
    let maps = entries.into_iter().flatten().chain(leaves.into_iter().flatten());
    let thin = volume.layers.as_ref().map(|layers| {
        let Layers { from, in_place, parent, .. } = *layers;
        Row::Thin { from, in_place, parent }
    });
    let unsummed = volume.layers.iter().flat_map(|layers| layers.unsummed.epochs());
    let unsummed = in_rows(unsummed, |layers| Row::Unsummed { layers });
    let dead = volume.layers.iter().flat_map(|layers| layers.dead.pages());
    let dead = in_rows(dead, |pages| Row::Dead { pages });
    let row = std::iter::once(Row::Volume(Box::new(row)));
    let first = row.chain(thin).chain(unsummed).chain(volume.restoring.map(Row::Restoring));
    let first = first.chain(volume.layers.as_ref().and_then(|layers| layers.inheriting).map(Row::Inheriting));
    let rounds = Some(volume.merge_rounds()).filter(|rounds| *rounds > 0);
    let first = first.chain(rounds.map(|rounds| Row::Merges { rounds, recall: volume.recall().cloned() }));
    let targets = volume.layers.iter().flat_map(|layers| layers.merges.last_into.iter());
    let first = first.chain(in_rows(targets.map(|(layer, round)| (*layer, *round)), Row::MergeTargets));
    let first = first.chain(volume.doomed.then_some(Row::Doomed));
    let first = first.chain(in_rows(volume.lineage.rollbacks(), |rollbacks| Row::Rollbacks { rollbacks }));
    let first = first.chain(volume.lineage.fading.map(Row::Fading));
    let first = first.chain(volume.lineage.under.map(Row::RolledBackUnder));
    first.chain(dying).chain(snapshots).chain(fates).chain(hashes).chain(maps).chain(dead)
}

fn session_rows(session: &Session) -> impl Iterator<Item = Row> + '_ {
    let row = SessionRow {
        id: session.id,
        secret: session.secret,
        instance: session.instance,
        node: session.node.clone(),
        pid: session.pid,
        attached: session.attached,
        opened: session.opened,
        confirmed: session.confirmed,
    };
    let result =
        |(&sequence, result): (&Sequence, &StoredResult)| Row::Result { sequence, result: result.clone() };
    std::iter::once(Row::Session(Box::new(row))).chain(session.results.iter().map(result))
}

fn free_rows(frees: &Frees) -> impl Iterator<Item = Row> + '_ {
    let freed = |(batch, volume, extents): (FreeBatchId, VolumeId, &[StoreExtent])| {
        extents
            .chunks(ENTRIES_PER_ROW)
            .map(|e| Row::Freed { batch, volume, extents: e.to_vec() })
            .collect::<Vec<_>>()
    };
    let waiting = frees.sealed.iter().flat_map(|(&batch, sealed)| {
        in_rows(sealed.waiting.iter().copied(), move |sessions| Row::Waiting { batch, sessions })
    });
    frees.iter().flat_map(freed).chain(waiting)
}
