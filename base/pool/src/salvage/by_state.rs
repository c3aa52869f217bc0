//! Salvages an image by asking the state where its chunks lie, as a client asks the server.

use std::io;

use csnap_proto::message::volume::{Extent, Place};
use csnap_proto::{Chunk, ChunkRange, Epoch, VolumeId};
use csnap_storage::Storage;

use super::Image;
use super::copier::{Copier, File};
use crate::state::State;

/// Chunks that are located at once.
const WINDOW_CHUNKS: u64 = 1 << 18;

pub(super) async fn copy<S: Storage>(
    state: &State,
    image: &Image,
    copier: &mut Copier<'_, S>,
) -> io::Result<()> {
    let Some(volume) = state.volume(image.volume) else { return Ok(()) };
    if image.epoch.is_none() && (volume.importer.is_some() || volume.restoring.is_some()) {
        copier.doubt(super::by_catalogue::UNFINISHED);
    }
    let chunks = volume.chunk.chunks_in(image.size_bytes);
    for first in (0..chunks.div_ceil(WINDOW_CHUNKS)).map(|window| window * WINDOW_CHUNKS) {
        let window = ChunkRange { first: Chunk(first), count: WINDOW_CHUNKS.min(chunks - first) };
        let mut left = vec![(image.volume, image.epoch, window, image.size_bytes)];
        while let Some((id, epoch, range, size_bytes)) = left.pop() {
            let Some(of) = state.volume(id) else { continue };
            for Extent { range, place } in locate(state, id, epoch, range) {
                let bytes = of.chunk.offset_of(range.first)..of.chunk.offset_of(range.end()).min(size_bytes);
                match place {
                    Place::Zero => {}
                    Place::Origin => copier.copy(File::head(id, &of.origin), bytes.start, bytes).await?,
                    Place::Layer(layer) => copier.copy(File::Layer(layer), bytes.start, bytes).await?,
                    Place::Store(at) => {
                        copier.copy(File::Arena(at.term, at.arena), at.offset(), bytes).await?
                    }
                    Place::Base(base) => {
                        let end =
                            state.snapshot(base.volume, base.epoch).map_or(0, |snapshot| snapshot.size_bytes);
                        left.push((base.volume, Some(base.epoch), range, size_bytes.min(end)));
                    }
                }
            }
        }
    }
    if let Some(damage) = state.damage() {
        copier.doubt(damage.what);
    }
    Ok(())
}

fn locate(state: &State, volume: VolumeId, epoch: Option<Epoch>, range: ChunkRange) -> Vec<Extent> {
    match epoch {
        Some(epoch) => state.locate(volume, epoch, range),
        None if state.volume(volume).is_some_and(|of| of.is_layered()) => state.head_map(volume, range),
        None => vec![Extent { range, place: Place::Origin }],
    }
}
