//! Every command, with the losses that it can cause. A new command fails the test until somebody has decided what it can destroy.

use std::collections::BTreeMap;

use clap::CommandFactory;

use super::Cli;

/// The commands that need consent, with the option that gives it and the kinds of their [`csnap::Loss`]es.
const WITH_LOSSES: &[(&str, &str, &[&str])] = &[
    ("backup", "force", &["file", "encryption"]),
    ("cluster recover", "yes", &["host", "replica", "guests_of_pool", "locks"]),
    ("cluster replace", "force", &["space"]),
    ("cluster set-replicas", "force", &["space"]),
    ("key seal", "force", &["tpm"]),
    ("mirror promote", "force", &["recent_writes", "sole_primary"]),
    ("pool remove", "force", &["pool"]),
    ("repo remove", "force", &["backups"]),
    ("repo set", "force", &["stored_backup"]),
    ("schedule remove", "force", &["stored_backup", "unlisted_backups"]),
    (
        "schedule set",
        "force",
        &["snapshot", "backups", "stored_backup", "unlisted_backups", "common_instant"],
    ),
    ("snapshot create", "force", &["guest_stopped"]),
    ("snapshot delete", "force", &["snapshot", "guest_stopped"]),
    ("snapshot rollback", "force", &["guest_stopped", "guest_overridden"]),
    ("store move-disk", "force", &["space"]),
    ("store recover", "yes", &["replica", "guests_of_pool"]),
    ("volume delete", "now", &["trash_bypassed"]),
    ("volume rename", "force", &["backups", "stored_backup", "unlisted_backups"]),
    ("volume resize", "force", &["bytes"]),
    ("volume undelete", "force", &["stored_backup", "unlisted_backups"]),
];

/// The commands whose purpose is to delete, end or replace what their arguments name. They destroy nothing else.
const DESTROY_WHAT_THEY_NAME: &str = "
    cert revoke, cluster remove, detach, key change, key remove, kv delete, kv put, lock break, lock release, lockd remove,
    lockspace abort, lockspace activate, lockspace discard, mirror remove, mirror set, node fence, notify remove, receive, repo forget, repo passphrase, repo prune,
    snapshot label, snapshot release, store remove, trash empty, volume disown, volume label, volume release";

/// The commands that refuse to replace anything that exists, or that set it aside.
const DESTROY_NOTHING: &str = "
    attach, cert ca, cert client, cert lockd, cert node, cert operator, check, clone, cluster add, cluster init, cluster install,
    cluster join, cluster prepare-reboot, cluster set-address, cluster set-authority, cluster token, cluster upgrade, key add, key default, key export, key init, lock acquire,
    lock convert, lock run, lockd add, lockd move, lockspace create, lockspace migrate, manpages, mirror add, mirror demote, mirror reverse, mirror token, node priority, node restart-exporter, notify add,
    notify pause, notify resume, pool add, pool create, pool upgrade, repo add, repo init, restore, salvage, send, server move, snapshot hold, snapshot priority,
    snapshot rename, report, store add, store move, store scrub, trash keep, volume create, volume encrypt, volume flatten, volume hold, volume limit, volume move,
    volume readopt";

/// The commands that only read, or record what they have found.
const READ: &str = "
    cluster show, completions, config check, diff, du, health, history, key list, kv get, kv list, kv watch, libvirt, lock list, lock show, lock watch,
    lockd show, lockspace list, metrics, mirror list, node list, notify list, notify test, pool list, pool probe, qemu, repo list, repo serve, repo show, repo verify,
    schedule list, scrub, server show, snapshot list, snapshot show, snapshot verify, status, store journal, store show, top, trash list,
    volume list, volume show, view-only, volume tree, web";

/// The daemons, which delete only by the rules that other commands have set.
const DAEMONS: &str = "agent, backup-runner, cluster go-offline, cluster supervise, cluster wait-online, devices, export, host, lock exec, lock guard, mirror-runner, scrubber, up";

/// The long options of each command that has no subcommands.
fn commands(command: &clap::Command, path: &str, all: &mut BTreeMap<String, Vec<String>>) {
    for inner in command.get_subcommands() {
        commands(inner, format!("{path} {}", inner.get_name()).trim_start(), all);
    }
    if !command.has_subcommands() {
        all.insert(
            path.to_owned(),
            command.get_arguments().filter_map(|it| it.get_long()).map(str::to_owned).collect(),
        );
    }
}

#[test]
fn every_command_is_listed_with_its_losses() {
    let mut unlisted = BTreeMap::new();
    commands(&Cli::command(), "", &mut unlisted);
    for (name, option, kinds) in WITH_LOSSES {
        let options = unlisted.remove(*name).unwrap_or_else(|| panic!("{name} is no command"));
        for needed in [option, &"dry-run"] {
            assert!(options.iter().any(|it| it == needed), "{name} lacks --{needed}");
        }
        for kind in *kinds {
            let row = include_str!("../../../docs/consent.md")
                .lines()
                .find(|row| row.starts_with(&format!("| `{kind}` |")));
            assert!(
                row.is_some_and(|row| row.contains(&format!("`{name}"))),
                "docs/consent.md lacks {kind} for {name}"
            );
        }
    }
    for name in [DESTROY_WHAT_THEY_NAME, DESTROY_NOTHING, READ, DAEMONS]
        .iter()
        .flat_map(|list| list.split(','))
        .map(str::trim)
    {
        let options =
            unlisted.remove(name).unwrap_or_else(|| panic!("{name} is no command, or is listed twice"));
        assert!(
            !options.iter().any(|it| it == "force" || it == "yes"),
            "{name} takes consent, so list its losses"
        );
    }
    assert_eq!(
        Vec::from_iter(unlisted.into_keys()),
        [""; 0],
        "list these commands, with the losses that they can cause"
    );
}
