//! `--freeze`, with a hook that only logs. `tests/guest/freeze` has libvirt and a real guest agent.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use super::scripts::{ask, code};
use csnap_processes::cluster::{Cluster, binary, signal, wait_until};
use csnap_processes::nbd::Nbd;

/// Gives n2 a hook that logs its arguments with the number of snapshots, and then runs `on_freeze`. Returns a reader of the log.
fn install_hook(cluster: &Cluster, on_freeze: &str) -> impl Fn() -> String + use<> {
    let (data, csnap) = (cluster.data(), binary());
    let [new, hook, log] = ["n2/new", "n2/freeze-hook", "hook.log"].map(|name| data.join(name));
    let count = format!("$({csnap:?} --dir {data:?} snapshot list | grep -c @)");
    std::fs::write(&log, "").expect("a file of this test");
    std::fs::write(
        &new,
        format!("#!/bin/sh\necho $* {count} >>{log:?}\n[ $1 = thaw ] || {{ {on_freeze}; }}\n"),
    )
    .expect("a file of this test");
    std::fs::set_permissions(&new, PermissionsExt::from_mode(0o755))
        .and_then(|()| std::fs::rename(new, hook))
        .expect("a file of this test");
    move || std::fs::read_to_string(&log).unwrap_or_default()
}

#[test]
fn the_hook_runs_around_the_snapshot_and_thaws_after_a_failure_too() {
    let cluster = Cluster::start(2);
    let _guest = Nbd::must_open(&cluster.socket(2), "demo");
    assert!(
        cluster
            .refused(1, &["snapshot", "create", "--freeze", "demo@a"])
            .contains("n2 has no file freeze-hook")
    );
    let log = install_hook(&cluster, "true");
    ask(&cluster, "snapshot create --freeze demo@a");
    assert_eq!(code(&cluster, "snapshot create --freeze demo@a"), "exists");
    wait_until("it is thawed", || log() == "freeze demo 0\nthaw demo 1\n");

    let log = install_hook(&cluster, "echo no agent >&2; exit 3");
    assert!(cluster.refused(1, &["snapshot", "create", "--freeze", "demo@b"]).contains("no agent"));
    wait_until("it is thawed", || log() == "freeze demo 1\nthaw demo 1\n");
    ask(&cluster, "schedule set demo --every 1s --keep 1 --freeze");
    wait_until("a run goes on without the freeze", || {
        ask(&cluster, "schedule list")[0]["last_run_ms"].is_u64()
    });
    assert!(String::from_utf8_lossy(&cluster.run(&["health"]).stdout).contains("only crash-consistent"));
}

#[test]
fn a_guest_is_thawed_when_the_command_the_agent_and_the_server_die() {
    let cluster = Cluster::start(2);
    let (_guest, go) = (Nbd::must_open(&cluster.socket(2), "demo"), cluster.scratch().join("go"));
    let log = install_hook(&cluster, &format!("until [ -e {go:?} ]; do sleep 0.1; done"));
    let mut command = Command::new(binary())
        .env("CSNAP_DIR", cluster.data())
        .args(["snapshot", "create", "--freeze", "demo@a"])
        .spawn()
        .unwrap();
    wait_until("it is being frozen", || !log().is_empty());
    [command.id(), cluster.server().pid, cluster.pid("n2", "agent_pid")]
        .into_iter()
        .for_each(|pid| signal(pid, "KILL"));
    command.wait().unwrap();
    std::fs::write(go, "").unwrap();
    wait_until("it is thawed", || log() == "freeze demo 0\nthaw demo 0\n");
}

#[test]
fn the_agent_thaws_for_a_guard_that_was_killed() {
    let cluster = Cluster::start(2);
    let _guest = Nbd::must_open(&cluster.socket(2), "demo");
    // The hook's parent is `timeout`, whose parent is the guard.
    let log = install_hook(&cluster, "kill -KILL $(cut -d' ' -f4 /proc/$PPID/stat)");
    assert!(cluster.refused(1, &["snapshot", "create", "--freeze", "demo@a"]).contains("killed"));
    wait_until("it is thawed", || log() == "freeze demo 0\nthaw demo 0\n");
}

#[test]
fn the_hook_gets_the_name_that_the_guest_opened() {
    let cluster = Cluster::start(2);
    let (_guest, log) = (Nbd::must_open(&cluster.socket(2), "demo"), install_hook(&cluster, "true"));
    ask(&cluster, "volume rename demo web");
    for line in ["metrics", "node restart-exporter n2", "node restart-exporter n2"] {
        cluster.csnap(&line.split(' ').collect::<Vec<_>>());
    }
    ask(&cluster, "snapshot create --freeze web@a");
    wait_until("it is thawed", || log() == "freeze demo 0\nthaw demo 1\n");
}
