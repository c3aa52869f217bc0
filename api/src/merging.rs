//! The layers that wait to be merged.

use std::collections::BTreeMap;

use csnap_proto::message::merge::Backlog;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::{Layer, VolumeId};

use crate::session::{Session, unexpected};

/// By [`Volume::id`](crate::Volume::id). Volumes without a backlog are left out.
pub(crate) async fn backlog(session: &mut Session) -> anyhow::Result<BTreeMap<String, Backlog>> {
    let mut all: BTreeMap<String, Backlog> = BTreeMap::new();
    let mut next = Some(Layer::head(VolumeId(0)));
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
