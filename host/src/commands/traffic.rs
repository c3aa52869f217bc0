//! What the exporters of all hosts have counted. An exporter answers only on its own host, so the others are asked through their host daemons.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use csnap::Cluster;
use csnap_proto::Name;
use futures_util::future::join_all;

use super::local::Local;
use crate::core::record::State;
pub use crate::machine::traffic::Traffic;
use crate::machine::traffic::{self, ByVolume};
use crate::wire::Request;

pub type ByNode = BTreeMap<Name, ByVolume>;

/// Without an operator's certificate, only for the nodes of this host. A node that does not answer is left out.
pub async fn of_pool(dir: &Path) -> ByNode {
    if let Some((record, local)) = Local::new(dir).ok().and_then(|local| Some((local.record().ok()?, local)))
    {
        let request = Request::Traffic(Cluster::new(dir).own_pool());
        let ask = async |host: crate::Host| {
            Some((host.name.clone(), local.client.ask(&host, &request).await.ok()?))
        };
        return join_all(record.hosts(|member| member.state == State::Joined).into_iter().map(ask))
            .await
            .into_iter()
            .flatten()
            .collect();
    }
    let agents = Box::pin(Cluster::new(dir).node_status())
        .await
        .map(|status| status.daemons.agents)
        .unwrap_or_default();
    let ask = async |(node, socket): (Name, PathBuf)| Some((node, traffic::of_exporter(&socket).await?));
    join_all(agents.into_iter().map(ask)).await.into_iter().flatten().collect()
}
