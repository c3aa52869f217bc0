//! Finds the data of a large, sparse disk at the cost of what was written.
//!
//! Block status costs a message for each 4,096 chunks. But a chunk without an entry in the server's map is in the head file or in the
//! parent, so their holes need no message.

use anyhow::ensure;
use csnap_client::Volume;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::message::volume::Head;

use crate::copy::{attach, data_between, release, total, without};
use crate::diff;
use crate::session::{Session, live, unexpected};

/// Less than this is searched directly.
const SURVEYED_BYTES_MIN: u64 = 256 << 20;

/// After data in the head file, the search for holes goes on this much later.
const STRIDE_BYTES: u64 = 16 << 20;

/// Between two reports of progress.
const STEP_BYTES: u64 = 1 << 30;

/// The parts of sorted `ranges` that are not known to be zeros. A volume must have no unflushed writes.
pub(crate) async fn data_in(
    session: &mut Session,
    disk: &Volume,
    ranges: &[(u64, u64)],
) -> anyhow::Result<Vec<(u64, u64)>> {
    let ranges = without(ranges, &holes_worth_finding(session, disk, ranges).await);
    let progress = (total(&ranges) > STEP_BYTES).then(|| session.events.progress(total(&ranges)));
    let search = async {
        let mut data = Vec::new();
        for (mut offset, length) in ranges {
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

/// Some of the disk's holes, sorted. They only save work on `ranges`, so after a failure, as with an older server, there are none.
pub(crate) async fn holes_worth_finding(
    session: &mut Session,
    disk: &Volume,
    ranges: &[(u64, u64)],
) -> Vec<(u64, u64)> {
    if total(ranges) < SURVEYED_BYTES_MIN || !session.knows_owners().await {
        return Vec::new();
    }
    Box::pin(holes(session, disk))
        .await
        .inspect_err(|error| tracing::debug!("cannot find the holes of {}: {error:#}", disk.target()))
        .unwrap_or_default()
}

async fn holes(session: &mut Session, disk: &Volume) -> anyhow::Result<Vec<(u64, u64)>> {
    let (mut used, mut parent) = (Vec::new(), None);
    loop {
        let current: &Volume = parent.as_deref().unwrap_or(disk);
        let geometry = current.geometry();
        let next = match &geometry.head {
            Head::Thin { clone_of: Some(target), .. } => {
                let next = attach(&session.attach_config().await?, target).await?;
                // The server compares a snapshot only with its own clones, so this shows that the name still means the parent.
                let request = OperatorRequest::Diff {
                    from: target.clone(),
                    to: live(&geometry.target.volume),
                    after: None,
                };
                let OperatorReply::Changes(of) = session.request(request).await? else {
                    return Err(unexpected());
                };
                ensure!(
                    (of.volume, of.from_token)
                        == (geometry.volume, diff::token_of_open(session, &next).await?),
                    "{target} was renamed"
                );
                Some(next)
            }
            _ => {
                // Also before the head: a merge moves chunks there, and removes their entries.
                add_mapped(session, current, &mut used).await?;
                session.during(add_head(current, &mut used)).await?;
                None
            }
        };
        // After the head: a chunk that has left it meanwhile has an entry by now.
        add_mapped(session, current, &mut used).await?;
        if let Some(done) = std::mem::replace(&mut parent, next) {
            release(&done, Ok(())).await?;
        }
        if parent.is_none() {
            return Ok(without(&[(0, disk.size_bytes())], &joined(used)));
        }
    }
}

async fn add_head(disk: &Volume, used: &mut Vec<(u64, u64)>) -> anyhow::Result<()> {
    let mut offset = 0;
    while offset < disk.size_bytes() {
        let run = disk.first_run_in_head(offset).await?;
        let length = if run.zero { run.len } else { run.len.max(STRIDE_BYTES) };
        used.extend((!run.zero).then_some((offset, length)));
        offset += length;
    }
    Ok(())
}

async fn add_mapped(session: &mut Session, disk: &Volume, used: &mut Vec<(u64, u64)>) -> anyhow::Result<()> {
    let (volume, chunk, mut after) = (disk.geometry().volume, disk.geometry().chunk, None);
    loop {
        let OperatorReply::Mapped(ranges, next) =
            session.request(OperatorRequest::Mapped { volume, after }).await?
        else {
            return Err(unexpected());
        };
        used.extend(ranges.iter().map(|range| (chunk.offset_of(range.first), range.count * chunk.bytes())));
        after = next;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Sorted and disjoint.
fn joined(mut ranges: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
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
