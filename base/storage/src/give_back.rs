//! Giving space back without a stall.

use crate::{BLOCK_BYTES, Result, Stat, Storage};

/// Empties `file` from its end, so that about `piece_bytes` of its space are freed at a time, with a `pause` between pieces.
///
/// A file system that discards what it frees (`mount -o discard`) answers no sync while the disk discards: for half a
/// second a gibibyte on the virtual disks that we measured, if a file goes at once.
///
/// # Errors
/// Those of [`Storage::stat_file`] and [`Storage::set_len`].
pub async fn give_back<S: Storage>(
    storage: &S,
    file: &S::File,
    piece_bytes: u64,
    pause: impl AsyncFn(),
) -> Result<()> {
    let Stat { size_bytes, allocated_bytes, .. } = storage.stat_file(file).await?;
    let pieces = allocated_bytes.div_ceil(piece_bytes).max(1);
    // Whole blocks: the rest of one would be written with zeros.
    let step = (size_bytes / pieces).max(1).next_multiple_of(BLOCK_BYTES as u64);
    let mut left = size_bytes;
    while left > 0 {
        left = (left - 1) / step * step;
        storage.set_len(file, left).await?;
        if left > 0 {
            pause().await;
        }
    }
    Ok(())
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::sim::executor::run;
    use crate::sim::{SimDisk, SimNode};

    #[test]
    fn a_file_shrinks_by_a_piece_between_pauses() {
        let storage = SimDisk::new(1).storage(SimNode(1));
        let lengths = |written: usize, piece_bytes| {
            run(async {
                let file = storage.create("f").await?;
                storage.write(&file, 0, vec![1; written].into()).await?;
                let seen = RefCell::new(Vec::new());
                let look = async || {
                    let bytes = storage.stat_file(&file).await.expect("it is open").size_bytes;
                    seen.borrow_mut().push(bytes / BLOCK_BYTES as u64);
                };
                give_back(&storage, &file, piece_bytes, look).await?;
                assert_eq!(storage.stat_file(&file).await?.size_bytes, 0);
                storage.unlink("f").await?;
                Ok::<_, crate::StorageError>(seen.into_inner())
            })
            .expect("the disk is well")
        };
        assert_eq!(lengths(8 * BLOCK_BYTES, 2 * BLOCK_BYTES as u64), [6, 4, 2]);
        assert_eq!(lengths(8 * BLOCK_BYTES, 1 << 30), []);
        assert_eq!(lengths(4 * BLOCK_BYTES, 1), [3, 2, 1], "never less than a block");
        assert_eq!(lengths(0, 4096), []);
    }
}
