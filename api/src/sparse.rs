//! Finds the data of a large, sparse disk.

use csnap_client::Volume;

use crate::copy::{data_between, total};
use crate::session::Session;

/// Between two reports of progress.
const STEP_BYTES: u64 = 1 << 30;

/// The parts of sorted `ranges` that are not known to be zeros.
pub(crate) async fn data_in(
    session: &mut Session,
    disk: &Volume,
    ranges: &[(u64, u64)],
) -> anyhow::Result<Vec<(u64, u64)>> {
    let progress = (total(ranges) > STEP_BYTES).then(|| session.events.progress(total(ranges)));
    let search = async {
        let mut data = Vec::new();
        for &(mut offset, length) in ranges {
            let end = offset + length;
            while offset < end {
                let step = STEP_BYTES.min(end - offset);
                data.extend(data_between(disk, offset, offset + step).await?);
                progress.iter().for_each(|progress| progress.advance(step));
                offset += step;
            }
        }
        Ok(data)
    };
    session.during(search).await
}

/// The same from `offset` to the end of the disk.
pub(crate) async fn data_from(
    session: &mut Session,
    disk: &Volume,
    offset: u64,
) -> anyhow::Result<Vec<(u64, u64)>> {
    data_in(session, disk, &[(offset, disk.size_bytes().saturating_sub(offset))]).await
}

/// Sorted and disjoint.
pub(crate) fn joined(mut ranges: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    ranges.sort_unstable();
    ranges.dedup_by(|(offset, length), last| {
        let touches = *offset <= last.0 + last.1;
        if touches {
            last.1 = last.1.max(*offset + *length - last.0);
        }
        touches
    });
    ranges
}
