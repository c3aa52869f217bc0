//! `csnap volume label` and `csnap snapshot label`.

use csnap::{Cluster, Labels, Target};
use serde_json::json;

use crate::args::label::LabelChanges;
use crate::output;

pub(super) async fn run(
    cluster: &Cluster,
    json: bool,
    target: &Target,
    changes: &LabelChanges,
) -> anyhow::Result<()> {
    let labels = cluster.label(target, &changes.to_list()).await?;
    if json {
        return output::json(&json!({ "name": target.to_string(), "labels": labels }));
    }
    output::print(&rows(&labels).map(|(_, label)| label + "\n").collect::<String>())
}

/// For a list of properties.
pub(super) fn rows(labels: &Labels) -> impl Iterator<Item = (&'static str, String)> {
    labels.iter().map(|(key, value)| ("label", format!("{key}={value}")))
}
