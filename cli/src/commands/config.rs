//! `csnap config check`

use std::path::Path;

use csnap_admin::fail;
use csnap_admin::hosts::Hosts;
use csnap_host::machine::config::{check, read};
use serde_json::json;

use crate::output;

pub(crate) fn run(file: &Path, json: bool) -> anyhow::Result<()> {
    let (daemon, mut hosts) = (check(file)?, Hosts::default());
    hosts.resolve_in(&read(file)?, file)?;
    if let Some(host) = hosts.unresolved().next() {
        fail!(
            Invalid,
            "{}: cannot resolve the host name {host}; the daemon would take that peer to be down",
            file.display()
        );
    }
    if json {
        output::json(&json!({ "file": file.display().to_string(), "daemon": daemon, "valid": true }))
    } else {
        output::print(&format!("{}: valid for csnap {daemon}\n", file.display()))
    }
}
