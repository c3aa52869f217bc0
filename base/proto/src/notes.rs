//! What the notes of a layer mean. On a replicated pool and on RADOS, the storage keeps a *note* of each range that a first write has
//! put into the active layer of a thin volume, until the server has recorded that copy-up.

use std::ops::Range;

use crate::units::{Chunk, ChunkRange, ChunkSize};

/// The chunks of a volume that its layer's notes cover completely, in order. A long write has a note for each of its parts, and may have
/// been interrupted between them.
#[must_use]
pub fn whole_chunks(notes: &[Range<u64>], chunk: ChunkSize, size_bytes: u64) -> Vec<ChunkRange> {
    let mut joined = notes.to_vec();
    joined.sort_by_key(|bytes| bytes.start);
    joined.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        last.end = if touches { last.end.max(next.end) } else { last.end };
        touches
    });
    let within = |bytes: Range<u64>| {
        let (first, end) = (bytes.start.div_ceil(chunk.bytes()), bytes.end.min(size_bytes) / chunk.bytes());
        (first < end).then(|| ChunkRange { first: Chunk(first), count: end - first })
    };
    joined.into_iter().filter_map(within).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_chunks_that_the_notes_cover_together_count() {
        let chunk = ChunkSize::from_bytes(8192).unwrap();
        let notes = [12288..20480, 8192..12288, 8192..8200, 32768..36864, 40960..u64::MAX];
        let found = whole_chunks(&notes, chunk, 61440);
        assert_eq!(Vec::from_iter(found.iter().map(|run| (run.first.0, run.count))), [(1, 1), (5, 2)]);
    }
}
