//! What the exporters of all hosts have counted. An exporter answers only on its own host, so the others are asked through their host daemons.

use std::collections::BTreeMap;
use std::path::Path;

use csnap::Cluster;
use csnap_admin::agents::{self, AgentSocket};
use csnap_proto::Name;
use futures_util::future::join_all;

use super::local::Local;
use crate::core::record::Member;
pub use crate::machine::traffic::Traffic;
use crate::machine::traffic::{self, ByExport};
use crate::wire::Request;

/// `None` for a node that does not answer.
pub type ByNode = BTreeMap<Name, Option<ByExport>>;

/// Without an operator's certificate, only for the nodes of this host.
pub async fn of_pool(dir: &Path) -> ByNode {
    if let Some((record, local)) = Local::new(dir).ok().and_then(|local| Some((local.record().ok()?, local)))
    {
        let request = Request::Traffic(Cluster::new(dir).own_pool());
        let ask = async |host: crate::Host| (host.name.clone(), local.client.ask(&host, &request).await.ok());
        let hosts = record.hosts(Member::is_server);
        return join_all(hosts.into_iter().map(ask)).await.into_iter().collect();
    }
    // An exporter serves its guests while its agent is frozen, so the agent is asked only if its node's name is not known.
    let ask = async |AgentSocket { path, node }| {
        let node = match node {
            Some(node) => node,
            None => agents::status(&path).await.ok()?.node,
        };
        Some((node, traffic::of_exporter(&path).await))
    };
    join_all(agents::find(dir).unwrap_or_default().into_iter().map(ask)).await.into_iter().flatten().collect()
}
