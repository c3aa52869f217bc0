//! Lost nodes of a file pool are powered off by a standard fence agent: Debian's `fence_dummy`, whose switch is a file.

use std::path::PathBuf;

use super::scripts::ask;
use csnap_processes::cluster::{Cluster, signal, wait_until};
use csnap_processes::nbd::Nbd;

/// Three nodes, of which n3 has `demo` and is frozen. Also returns its switch, and its guest.
fn with_a_lost_node(agent: &str) -> (Cluster, PathBuf, Nbd) {
    with_a_lost_client(agent, "demo")
}

fn with_a_lost_client(agent: &str, export: &str) -> (Cluster, PathBuf, Nbd) {
    let mut cluster = Cluster::start_in_directory(3);
    cluster.down();
    let switch = cluster.scratch().join("the switch");
    std::fs::write(&switch, "on").expect("a file");
    cluster.configure(&[("client_lease_ms = 15000", "client_lease_ms = 2000")]);
    for node in ["n1", "n2", "n3"] {
        let config = cluster.data().join(node).join("agent.toml");
        let text = std::fs::read_to_string(&config).expect("a configuration");
        std::fs::write(config, format!("{text}\n[fence.n3]\nagent = {agent}\nstatus_file = {switch:?}\n"))
            .expect("a file");
    }
    cluster.up();
    ask(&cluster, "server move n1");
    let mut guest = Nbd::must_open(&cluster.socket(3), export);
    assert_eq!((guest.write(0, &[3; 4096]), guest.flush()), (0, 0));
    ["agent_pid", "server_pid", "export_pid"]
        .map(|which| cluster.pid("n3", which))
        .into_iter()
        .for_each(|pid| signal(pid, "STOP"));
    (cluster, switch, guest)
}

fn wait_for_refusal(cluster: &Cluster, why: &str) {
    wait_until(&format!("the refusal says {why}"), || {
        Nbd::open(&cluster.socket(2), "demo+force")
            .err()
            .expect("the volume is not free")
            .message
            .contains(why)
    });
}

#[test]
fn only_the_side_with_a_quorum_powers_a_node_off_and_only_when_its_volume_is_wanted() {
    let (cluster, switch, _guest) = with_a_lost_node("'fence_dummy'");
    let lockds = cluster.status()["lockd"]["members"].take();
    let lockds: Vec<_> =
        lockds.as_array().unwrap()[1..].iter().map(|lockd| lockd["pid"].as_u64().unwrap() as u32).collect();
    wait_until("the writer is lost", || ask(&cluster, "volume show demo")["attached"][0]["present"] == false);
    lockds.iter().for_each(|pid| signal(*pid, "STOP"));
    wait_for_refusal(&cluster, "cannot reach a majority");
    assert_eq!(std::fs::read_to_string(&switch).unwrap(), "on");

    lockds.iter().for_each(|pid| signal(*pid, "CONT"));
    // The frozen exporter keeps its lock of the file, which a powered-off one would not. A snapshot does not need that.
    wait_until("the snapshot is taken", || cluster.run(&["snapshot", "create", "demo@a"]).status.success());
    assert_eq!(std::fs::read_to_string(&switch).unwrap(), "off");
    assert_eq!(Nbd::must_open(&cluster.socket(2), "demo@a").read(0, 4096).unwrap(), [3; 4096]);
    assert!(cluster.csnap(&["history"]).contains("node fence n3"));
}

#[test]
fn a_tool_that_only_reads_powers_no_node_off() {
    let (cluster, switch, _writer) = with_a_lost_node("'fence_dummy'");
    wait_until("the writer is lost", || ask(&cluster, "volume show demo")["attached"][0]["present"] == false);
    assert!(Nbd::must_open(&cluster.socket(2), "demo").read(0, 4096).is_err());
    assert_eq!(std::fs::read_to_string(&switch).unwrap(), "on");
}

#[test]
fn no_command_powers_the_node_of_a_guest_off_without_consent() {
    let (cluster, switch, _guest) = with_a_lost_client("'fence_dummy'", "demo+guest");
    wait_until("a delete is refused because the node is lost", || {
        cluster.refused(1, &["volume", "delete", "demo", "--now"]).contains("csnap node fence n3")
    });
    assert!(cluster.refused(1, &["snapshot", "create", "demo@a"]).contains("--force"));
    assert_eq!(std::fs::read_to_string(&switch).unwrap(), "on");
}

#[test]
fn an_agent_that_fails_or_does_not_confirm_frees_nothing() {
    // `true` reports success for every action, and so says that the node is on.
    let dir = tempfile::tempdir().unwrap();
    for (agent, why) in [
        (without_status(&dir, "fence_heuristics_ping").as_str(), "does not confirm"),
        ("'fence_dummy'\ntype = 'fail'\npower_timeout = 1", "fence_dummy ended with"),
        ("'fence_dummy'\npower_timeout = 'soon'", "is not a valid time"),
        ("'true'", "does not confirm"),
    ] {
        let (cluster, _switch, _guest) = with_a_lost_node(agent);
        wait_for_refusal(&cluster, why);
    }
}

/// An agent whose `off` succeeds, and whose metadata has this name and no `status` action. Returns its path, in quotes.
fn without_status(dir: &tempfile::TempDir, name: &str) -> String {
    let metadata = format!(
        r#"<resource-agent name="{name}"> <actions><action name="off" /></actions></resource-agent>"#
    );
    let script = format!(
        "#!/bin/sh\ncase $(grep ^action=) in\n action=off) ;;\n action=metadata) echo '{metadata}' ;;\n *) exit 1 ;;\nesac\n"
    );
    let agent = dir.path().join("agent");
    std::fs::write(&agent, script).expect("it is writable");
    std::fs::set_permissions(&agent, std::os::unix::fs::PermissionsExt::from_mode(0o755))
        .expect("it is ours");
    format!("{agent:?}")
}

#[test]
fn an_agent_that_declares_no_status_action_is_believed() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, _switch, _guest) = with_a_lost_node(&without_status(&dir, "fence_kdump"));
    wait_until("the snapshot is taken", || cluster.run(&["snapshot", "create", "demo@a"]).status.success());
    assert!(cluster.csnap(&["history"]).contains("node fence n3"));
}

#[test]
fn config_check_warns_of_an_agent_that_is_not_installed() {
    let cluster = Cluster::start(1);
    let text = std::fs::read_to_string(cluster.data().join("n1/agent.toml")).unwrap();
    let config = cluster.scratch().join("agent.toml");
    for (agent, is_missing) in [("fence_dummy", false), ("/bin/true", false), ("fence_dumy", true)] {
        std::fs::write(&config, format!("{text}\n[fence.n2]\nagent = '{agent}'\n")).unwrap();
        let checked = cluster.run(&["config", "check", config.to_str().unwrap()]);
        assert!(checked.status.success(), "{checked:?}");
        assert_eq!(String::from_utf8_lossy(&checked.stderr).contains("not installed"), is_missing, "{agent}");
    }
}
