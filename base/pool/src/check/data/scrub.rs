//! Compares the data of a pool that is in use with its checksums, a few files at a time.
//!
//! It has no session and changes nothing, so no delete or rollback waits for it. The server may meanwhile reclaim or merge what is being
//! read, which looks like damage. So a finding counts only if it repeats under a state that was read afterwards.

use std::cell::Cell;

use csnap_proto::VolumeId;
use csnap_storage::{Storage, StorageError};

use super::{AtRest, Content};
use crate::check::{CheckReport, Finding};
use crate::replay::StateReplay;
use crate::state::State;
use crate::term::{Follower, Pool, TermError};

/// A slice ends with the file at which it has read this much. An older state would make for many findings that do not repeat.
const SLICE_BYTES: u64 = 1 << 30;

/// The result of [`scrub_slice`].
#[derive(Clone, Debug, Default)]
pub struct Scrubbed {
    /// The path of the last file that was read, or `None` if no file follows it.
    pub last: Option<String>,
    /// Each finding, with the volume that has the file. An arena belongs to no single volume.
    pub damage: Vec<(Option<VolumeId>, Finding)>,
}

/// Reads the next files with checksums whose paths sort after `after`. `on_read` hears each number of bytes, and may block.
///
/// # Errors
/// When the pool cannot be read.
pub async fn scrub_slice<S: Storage>(
    pool: &Pool<S>,
    after: &str,
    on_read: &dyn Fn(u64),
) -> Result<Scrubbed, TermError> {
    let (storage, mut follower) = (&pool.storage, Follower::new(pool, StateReplay::new(pool.id())));
    follower.advance().await?;
    let (read_bytes, mut suspects, mut scrubbed) = (Cell::new(0), Vec::new(), Scrubbed::default());
    let count = |bytes| {
        read_bytes.update(|read| read + bytes);
        on_read(bytes);
    };
    for (path, content) in
        contents(follower.replay().state()).into_iter().filter(|(path, _)| path.as_str() > after)
    {
        let found = examine(storage, follower.replay().state(), content, &count).await?;
        suspects.extend((!found.is_empty()).then(|| (path.clone(), found)));
        if read_bytes.get() >= SLICE_BYTES {
            scrubbed.last = Some(path);
            break;
        }
    }
    for (path, first) in suspects {
        follower.advance().await?;
        let state = follower.replay().state();
        let Some((_, content)) = contents(state).into_iter().find(|(other, _)| *other == path) else {
            continue;
        };
        let volume = if let Content::Layer(layer) = content { Some(layer.volume) } else { None };
        let repeated = examine(storage, state, content, on_read)
            .await?
            .into_iter()
            .filter(|found| first.contains(found));
        scrubbed.damage.extend(repeated.map(|finding| (volume, finding)));
    }
    Ok(scrubbed)
}

/// Sorted by path.
fn contents(state: &State) -> Vec<(String, Content)> {
    let arenas = state.arenas().map(|(term, arena)| Content::Arena(term, arena));
    let mut all =
        Vec::from_iter(state.summed_layers().map(Content::Layer).chain(arenas).map(|it| (it.path(), it)));
    all.sort_by(|(a, _), (b, _)| a.cmp(b));
    all
}

async fn examine<S: Storage>(
    storage: &S,
    state: &State,
    content: Content,
    on_read: &dyn Fn(u64),
) -> Result<Vec<Finding>, StorageError> {
    let mut report = CheckReport::default();
    let examined = async {
        let Some(at_rest) = AtRest::open(storage, content).await? else { return Ok(()) };
        let extents = content.extents(storage, state).await?;
        at_rest.check(storage, &extents, |block| content.is_needed(state, block), on_read, &mut report).await
    };
    match examined.await {
        Ok(()) => {}
        // The server has removed the file. If it has not, the next read of the data fails.
        Err(StorageError::NotFound { .. }) => return Ok(Vec::new()),
        Err(error @ StorageError::Io { .. }) => {
            report.damage.push(Finding { what: error.to_string(), at: content.path() })
        }
        Err(error) => return Err(error),
    }
    Ok([report.damage, report.unverifiable].concat())
}
