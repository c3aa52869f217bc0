//! Pieces of requests: how they are cut, what of their surroundings a message asks for, and which I/O reads them from where.

use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::message::volume::{Extent, Place};
use csnap_proto::{BLOCKS_PER_ARENA, Chunk, ChunkRange, ChunkSize, Location};

use crate::core::{IoOp, RequestError, RequestKey};

/// A part of a request that fits a message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Piece {
    pub(super) request: RequestKey,
    /// It asks what takes space.
    pub(super) status: bool,
    pub(super) range: ChunkRange,
    pub(super) offset: u64,
    pub(super) len: u64,
    pub(super) buffer_at: u64,
    /// Most chunks of a message that carries it; only shrinks, so that it is asked for a bounded number of times.
    pub(super) most_chunks: u64,
    /// Its last query was refused as a whole, so the next asks for nobody else.
    pub(super) alone: bool,
    /// It was read in vain where it was known to lie.
    pub(super) is_doubted: bool,
}

/// A piece that is being read.
#[derive(Debug)]
pub(super) struct Trying {
    pub(super) piece: Piece,
    /// What the message asks for: its chunks, and perhaps those around them.
    pub(super) asked: ChunkRange,
    pub(super) ios_left: usize,
    pub(super) origin: bool,
    pub(super) failed: Option<RequestError>,
    pub(super) over: bool,
}

impl From<Piece> for Trying {
    fn from(piece: Piece) -> Self {
        Self { piece, asked: piece.range, ios_left: 0, origin: false, failed: None, over: false }
    }
}

/// The pages of a few chunks, as far as there are chunks; longer ranges are what they are.
pub(super) fn with_pages(range: ChunkRange, end: u64) -> ChunkRange {
    if range.count > CHUNKS_PER_PAGE {
        return range;
    }
    let first = range.first.0 / CHUNKS_PER_PAGE * CHUNKS_PER_PAGE;
    let count = range.end().0.next_multiple_of(CHUNKS_PER_PAGE).min(end) - first;
    ChunkRange { first: Chunk(first), count }
}

/// Cuts a piece so that each part fits a message of its size.
pub(super) fn cut(whole: Piece, chunk: ChunkSize) -> Vec<Piece> {
    let end = whole.offset + whole.len;
    let mut parts = Vec::new();
    let mut at = whole.offset;
    while at < end {
        let last = Chunk(chunk.chunk_at(at).0 + whole.most_chunks);
        let to = chunk.offset_of(last).min(end);
        parts.push(Piece {
            range: chunk.covering(at, to - at),
            offset: at,
            len: to - at,
            buffer_at: whole.buffer_at + (at - whole.offset),
            ..whole
        });
        at = to;
    }
    parts
}

/// Which I/O reads the pieces from where the extents say; `None` when these do not cover their ranges exactly, in order.
pub(super) fn locate(pieces: &[Trying], extents: &[Extent], chunk: ChunkSize) -> Option<Vec<(usize, IoOp)>> {
    let mut extents = extents.iter();
    let mut ios = Vec::with_capacity(extents.len());
    for (index, trying) in pieces.iter().enumerate() {
        let mut left = trying.asked;
        while left.count > 0 {
            let extent =
                extents.next().filter(|e| e.range.first == left.first && e.range.count <= left.count)?;
            if let Place::Store(location) = extent.place {
                check_in_arena(location, extent.range.count, chunk)?;
            }
            left = ChunkRange { first: extent.range.end(), count: left.count - extent.range.count };
            if extent.range.overlaps(trying.piece.range) {
                ios.push((index, part(&trying.piece, extent, chunk)));
            }
        }
    }
    extents.next().is_none().then_some(ios)
}

/// The I/O for what a piece wants of an extent of its range.
fn part(piece: &Piece, extent: &Extent, chunk: ChunkSize) -> IoOp {
    let start = chunk.offset_of(extent.range.first);
    let from = start.max(piece.offset);
    let to = chunk.offset_of(extent.range.end()).min(piece.offset + piece.len);
    let (request, len, buffer_at) = (piece.request, to - from, piece.buffer_at + (from - piece.offset));
    match extent.place {
        place if piece.status => IoOp::Runs { request, place, offset: from, len },
        Place::Zero => IoOp::ReadZeros { request, len, buffer_at },
        Place::Origin => IoOp::HeadRead { request, offset: from, len, buffer_at },
        Place::Layer(layer) => IoOp::LayerRead { request, layer, offset: from, len, buffer_at },
        Place::Base(base) => IoOp::BaseRead { request, base, offset: from, len, buffer_at },
        Place::Store(location) => IoOp::StoreRead { request, location, skip: from - start, len, buffer_at },
    }
}

fn check_in_arena(location: Location, chunks: u64, chunk: ChunkSize) -> Option<()> {
    let end = chunks.checked_mul(chunk.blocks().into())?.checked_add(location.block.into())?;
    (end <= BLOCKS_PER_ARENA.into()).then_some(())
}
