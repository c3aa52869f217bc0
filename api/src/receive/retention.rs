//! Marks received snapshots, and thins them out.

use csnap_backup::core::Retention;
use csnap_proto::Target;
use csnap_proto::message::label::{KEEP, RECEIVED};
use csnap_proto::message::operate::{OperatorRequest, SnapshotInfo};
use csnap_proto::message::volume::Head;

use crate::session::Session;
use crate::{hold, label};

/// Returns the snapshots that it has deleted.
pub(super) async fn apply(
    session: &mut Session,
    received: &Target,
    rule: Retention,
) -> anyhow::Result<Vec<Target>> {
    let SnapshotInfo { volume, epoch, .. } = session.snapshot(received).await?;
    label::set(session, (volume, Some(epoch)), RECEIVED.to_owned(), Some(String::new())).await?;
    if rule.keeps_all() {
        return Ok(Vec::new());
    }
    let (labels, holds, volumes) =
        (label::list(session, true).await?, hold::list(session).await?, session.volumes().await?);
    let has = |it: &SnapshotInfo, prefix| {
        labels
            .get(&(it.volume, Some(it.epoch)))
            .is_some_and(|all| all.keys().any(|key| key.starts_with(prefix)))
    };
    let is_cloned = |target: &Target| {
        volumes
            .iter()
            .any(|it| matches!(&it.head, Head::Thin { clone_of: Some(parent), .. } if parent == target))
    };
    let mut all = session.snapshots(Some(&received.volume)).await?;
    all.retain(|it| has(it, RECEIVED));
    let mut is_kept = rule.keeps(&Vec::from_iter(all.iter().map(|it| it.created.0))).into_iter();
    all.retain(|it| is_kept.next() == Some(false) && it.readers.is_empty() && !has(it, KEEP));
    let mut expired: Vec<_> = all.into_iter().map(|it| it.target).collect();
    expired.retain(|target| target != received && !holds.contains_key(target) && !is_cloned(target));
    for target in &expired {
        session
            .request(OperatorRequest::SnapshotsDelete { targets: vec![target.clone()], force: false })
            .await?;
    }
    Ok(expired)
}
