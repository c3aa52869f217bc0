//! `csnap node …`, `csnap server show` and `csnap server move`.

use csnap::{Cluster, Priority};
use csnap_admin::fail;
use serde_json::json;

use super::status;
use crate::args::{Node, ServerAction};
use crate::output;

pub(crate) async fn run(cluster: &Cluster, json: bool, command: Node) -> anyhow::Result<()> {
    match command {
        Node::List => {
            let status = cluster.node_status().await?;
            if json {
                output::json(&status::nodes_json(&status))
            } else {
                output::print(&status::nodes_text(&status))
            }
        }
        Node::Fence { node, fenced: false } => fail!(
            Invalid,
            "node {node} was not fenced: a lost node may still write to the pool; power it off or revoke \
             its storage access, then add --fenced"
        ),
        Node::Fence { node, fenced: true } => {
            cluster.confirm_node_fenced(&node).await?;
            output::done(json, &json!({ "fenced": node }))
        }
        Node::Priority { node, priority } => {
            cluster.set_node_priority(&node, priority).await?;
            let priority = if let Priority::Fixed(number) = priority { json!(number) } else { json!("auto") };
            output::done(json, &json!({ "node": node, "priority": priority }))
        }
        Node::RestartExporter { node } => {
            cluster.restart_exporter(&node).await?;
            output::done(json, &json!({ "restarted_exporter": node }))
        }
    }
}

pub(crate) async fn server(cluster: &Cluster, json: bool, action: ServerAction) -> anyhow::Result<()> {
    match action {
        ServerAction::Show => {
            let server = cluster.node_status().await?.server;
            if json {
                output::json(&status::server_json(&server))
            } else {
                output::print(&status::server_line(&server))
            }
        }
        ServerAction::Move { node } => {
            cluster.move_server(&node).await?;
            output::done(json, &json!({ "moved_to": node }))
        }
    }
}
