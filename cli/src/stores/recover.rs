//! `csnap store recover`: brings a pool back in place from one replica.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap::{Cluster, Consent, Loss};
use csnap_admin::hosts::Hosts;
use csnap_admin::installed::Installed;
use csnap_admin::stores::{Stores, Survey, files_under};
use csnap_admin::{fail, lockds};
use csnap_proto::Name;
use csnap_store::disk::Remains;
use csnap_store::message::{Role, View};
use csnap_store::shell::{Recovery, StoreConfig};
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};
use serde_json::json;

use crate::output;

pub(super) async fn run(
    dir: &Path,
    json: bool,
    node: &Name,
    file: Option<PathBuf>,
    consent: Consent,
) -> anyhow::Result<()> {
    let config = find_config(dir, node, file)?;
    let mut stores = Stores(config.replicas.values().copied().collect());
    expect_no_leader(&stores).await?;
    become_owner_of(&config.dir)?;
    let recovery = Recovery::prepare(config).await?;
    let remains = recovery.remains();
    // The replica may know members that its configuration does not.
    stores.0.extend(&remains.addresses);
    let survey = expect_no_leader(&stores).await?;
    let replicas = remains.others.iter().map(|other| Loss::Replica { node: other.clone() });
    let guests = Loss::GuestsOfPool { pool: Cluster::new(dir).pool_name().to_string() };
    let losses = replicas.chain([guests]).collect();
    output::confirm_recovery(consent, node, &consequences(node, &remains, &survey), losses)?;
    if consent == Consent::Withheld {
        // The others may have returned while the prompt waited.
        expect_no_leader(&stores).await?;
    }
    recovery.run().await?;
    if json {
        return output::json(
            &json!({ "recovered": node, "last_term": remains.last_term, "last_index": remains.last_index, "damage": remains.damage }),
        );
    }
    output::print(&format!(
        "The pool is recovered on {node}. Next:\n\
         1. On every node, stop the guests, the agent and the exporter.\n\
         2. Start the store of {node}, and then the agents.\n\
         3. Run csnap store scrub. If a block could not be repaired, keep a copy of the other replicas' directories.\n\
         4. Move everything out of the directory of each other replica, including .replica, and start its store; or run csnap store remove NODE.\n"
    ))
}

async fn expect_no_leader(stores: &Stores) -> anyhow::Result<Survey> {
    let survey = stores.survey().await;
    if let Some(leader) = survey.leader() {
        fail!(
            Busy,
            "the pool has a leader, {}, and needs no recovery; to take out a lost replica, run csnap store remove",
            leader.node
        );
    }
    Ok(survey)
}

fn find_config(dir: &Path, node: &Name, file: Option<PathBuf>) -> anyhow::Result<StoreConfig> {
    let parse = |file: &Path, text: &str| StoreConfig::parse(&Hosts::default().resolve_in(text, file)?, file);
    if let Some(file) = file {
        let config = parse(&file, &csnap_host::machine::config::read(&file)?)?;
        if config.node != *node {
            fail!(Invalid, "{} is the configuration of {}, not of {node}", file.display(), config.node);
        }
        return Ok(config);
    }
    // A node whose daemons are all stopped has no directory under /run to be found by.
    let installed = Installed::running_in(dir).map(|node| node.config.join("store.toml"));
    let installed = installed.and_then(|file| lockds::read(&file).map(|text| (file, text)));
    for (file, text) in files_under(dir, "store.toml").chain(installed) {
        let config = parse(&file, &text)?;
        if config.node == *node {
            return Ok(config);
        }
    }
    fail!(NotFound, "found no store.toml of {node}; run this on its host, or pass --config FILE")
}

/// The store's user must be able to change the files that the recovery creates.
fn become_owner_of(dir: &Path) -> anyhow::Result<()> {
    let owner = std::fs::metadata(dir).with_context(|| dir.display().to_string())?;
    if Uid::effective().is_root() && owner.uid() != 0 {
        setgroups(&[])
            .and_then(|()| setgid(Gid::from_raw(owner.gid())))
            .and_then(|()| setuid(Uid::from_raw(owner.uid())))
            .with_context(|| format!("cannot become the owner of {}", dir.display()))?;
    }
    Ok(())
}

fn consequences(node: &Name, remains: &Remains, survey: &Survey) -> Vec<String> {
    let Remains { last_index, last_term, undecided_entries, .. } = remains;
    let mut lines = vec![format!(
        "The replica of {node} ends in term {last_term}, at journal entry {last_index}. The recovery keeps all its entries, including {undecided_entries} that no leader has confirmed."
    )];
    if !remains.others.is_empty() {
        let others = remains.others.iter().map(Name::as_str).collect::<Vec<_>>().join(", ");
        lines.push(format!("Writes that reached only {others} are LOST, even flushed ones. Those replicas can rejoin only when empty."));
    }
    // Stores of an earlier term may be of a group from before a recovery, whose entries do not compare.
    let members = survey.0.iter().filter(|view| view.term >= *last_term).flat_map(|view| &view.members);
    let without_warnings = lines.len();
    for other in members.filter(|member| member.role != Role::Away) {
        if let Some(replica) = other.replica.as_ref().filter(|replica| replica.agreed > *last_index) {
            lines.push(format!(
                "WARNING: the replica of {} is further on, at entry {}. Recover from it instead.",
                other.node, replica.agreed
            ));
        }
    }
    let is_rival = |view: &&View| view.term > *last_term && lines.len() == without_warnings;
    if let Some(View { seen_by, term, .. }) = survey.0.iter().find(is_rival) {
        lines.push(format!(
            "WARNING: the replica of {seen_by} has seen term {term}, and may be further on. Stop its store, and run this command there to compare."
        ));
    }
    lines.extend(
        remains
            .damage
            .iter()
            .map(|damage| format!("WARNING: this replica may lack data, or return old data: {damage}.")),
    );
    lines.push(
        "Every exporter and server that used the pool is fenced, so all guests must be restarted.".to_owned(),
    );
    lines
}
