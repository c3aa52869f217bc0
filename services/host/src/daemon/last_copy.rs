//! Keeps a replica that may have the last good copy of a block from being dropped.

use std::time::Duration;

use anyhow::bail;
use csnap::Code;
use csnap_admin::{PoolName, code_of, one_line, scrub};
use csnap_proto::Name;
use tokio::time::{Instant, sleep};

use super::state::Daemon;
use crate::core::record::Record;
use crate::groups;

const TELL_EVERY: Duration = Duration::from_secs(5);

/// After a scrub that found damage, the disks rest for so many times its duration, or until the replicas change.
const REST_FACTOR: u32 = 20;

pub(super) struct Refusal {
    reason: String,
    until: Instant,
    ready: Vec<Name>,
}

/// Scrubs the replicas. `otherwise` is the advice if that of `node` may be needed.
pub(super) async fn check(
    host: &Daemon,
    record: &Record,
    pool: PoolName,
    node: &Name,
    otherwise: &str,
) -> anyhow::Result<()> {
    let (began, survey) = (Instant::now(), groups::stores(record, pool).await.survey().await);
    let ready = Vec::from_iter(groups::of_stores(&survey).iter().flat_map(|group| group.ready().cloned()));
    if let Some(last) = host
        .last_copy
        .borrow()
        .get(&(pool, node.clone()))
        .filter(|last| began < last.until && last.ready == ready)
    {
        bail!("{}", last.reason);
    }
    let tell = async {
        loop {
            sleep(TELL_EVERY).await;
            host.progress.replace(vec![format!(
                "verifying the replicas before that of {node} goes: {} s",
                began.elapsed().as_secs()
            )]);
        }
    };
    let result = tokio::select! {
        result = Box::pin(scrub::check_is_dispensable(&survey, node, otherwise)) => result,
        never = tell => never,
    };
    if let Err(error) = &result
        && code_of(error) == Code::Damaged
    {
        let until = Instant::now() + began.elapsed() * REST_FACTOR;
        host.last_copy
            .borrow_mut()
            .insert((pool, node.clone()), Refusal { reason: one_line(error), until, ready });
    }
    result
}
