//! `csnap node …`

use std::path::Path;
use std::time::Duration;

use csnap_proto::message::local::{PRIORITY_AUTO, ToAgent};
use csnap_proto::message::operate::{Fenced, OperatorRequest};
use serde_json::json;

use super::status;
use crate::args::{Node, Priority};
use crate::failure::fail;
use crate::{agents, operator, output};

/// Longer than an agent waits for the new exporter.
const RESTART_WITHIN: Duration = Duration::from_secs(70);

pub(crate) async fn run(dir: &Path, json: bool, command: Node) -> anyhow::Result<()> {
    match command {
        Node::List => {
            let gathered = status::gather(dir).await?;
            if json {
                output::json(&gathered.nodes_json())
            } else {
                output::print(&(gathered.nodes_table() + &gathered.troubles()))
            }
        }
        Node::Fence { node, fenced: false } => fail!(
            Invalid,
            "node {node} was not fenced: a lost node may still write to the pool; power it off or revoke \
             its storage access, then add --fenced"
        ),
        Node::Fence { node, fenced: true } => {
            operator::done(dir, OperatorRequest::Fence { whom: Fenced::Node(node.clone()) }).await?;
            output::done(json, &json!({ "fenced": node }))
        }
        Node::Priority { node, priority } => {
            let (socket, _) = agents::any(dir).await?;
            let (priority, shown) = match priority {
                Priority::Fixed(priority) => (priority, json!(priority)),
                Priority::Auto => {
                    agents::require_current(&socket).await.map(|()| (PRIORITY_AUTO, json!("auto")))?
                }
            };
            agents::wish(&socket, ToAgent::SetPriority { node: node.clone(), priority }).await?;
            output::done(json, &json!({ "node": node, "priority": shown }))
        }
        Node::RestartExporter { node } => {
            let (socket, status) = agents::any(dir).await?;
            agents::require_current(&socket).await?;
            if status.nodes.iter().all(|up| up.node != node) {
                fail!(NotFound, "node {node} is not up; see csnap node list");
            }
            agents::wish_within(&socket, ToAgent::RestartExporter { node: node.clone() }, RESTART_WITHIN)
                .await?;
            output::done(json, &json!({ "restarted_exporter": node }))
        }
    }
}
