//! The layers that wait to be merged.

use std::collections::BTreeMap;

use csnap_proto::message::merge::Backlog;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::{Feature, Layer, VolumeId};

use crate::internal::agents;
use crate::session::{Session, unexpected};

/// By [`Volume::id`](crate::Volume::id). Volumes without a backlog are left out. Empty while an older release runs.
pub(crate) async fn backlog(session: &mut Session) -> anyhow::Result<BTreeMap<String, Backlog>> {
    let mut all: BTreeMap<String, Backlog> = BTreeMap::new();
    let is_known = agents::require(&session.agent, Feature::MergedLayers).await.is_ok();
    let mut next = is_known.then_some(Layer::head(VolumeId(0)));
    while let Some(from) = next {
        let OperatorReply::MergeBacklog(rows, more) =
            session.request(OperatorRequest::MergeBacklog { from }).await?
        else {
            return Err(unexpected());
        };
        for row in rows {
            all.entry(row.volume.file_name()).and_modify(|known| known.layers += row.layers).or_insert(row);
        }
        next = more;
    }
    Ok(all)
}
