//! One ordinary fault of a host is a pause, and one line of health.

use serde_json::Value;

use super::install::Hosts;
use super::namespaces::Cut;
use super::pools::qemu_io;
use super::user::write_secret;
use csnap_processes::cluster::wait_until;
use csnap_processes::disk::Disk;

const ALL: [&str; 3] = ["n1", "n2", "n3"];

fn install_replicated(hosts: &Hosts) {
    hosts.must("n1", "cluster init --replicated /replica --out ca n1=10.77.0.1 n2=10.77.0.2 n3=10.77.0.3");
    ALL.into_iter().for_each(|host| hosts.install(host));
    hosts.wait_for_nodes("n1", 3);
}

fn problems(hosts: &Hosts, host: &str) -> Vec<Value> {
    let mut health = hosts.network.command(host, &csnap_processes::cluster::binary());
    let said =
        health.env("CSNAP_DIR", hosts.run_dir(host)).args(["--json", "health"]).output().expect("it works");
    serde_json::from_slice::<Value>(&said.stdout).expect("it works")["problems"]
        .as_array()
        .expect("it works")
        .clone()
}

#[test]
fn a_leader_whose_port_drops_large_frames_loses_the_lead() {
    let hosts = Hosts::new("mtu");
    for host in ALL {
        hosts.network.inside("hub", &["ip", "link", "set", host, "mtu", "9000"]);
        // With segmentation offload, a veth passes frames of any size.
        hosts.network.inside(host, &["ip", "link", "set", "eth0", "mtu", "9000", "gso_max_segs", "1"]);
    }
    install_replicated(&hosts);
    hosts.must("n2", "volume create v --size 4M");
    hosts.must("n2", "server move n2");
    hosts.must("n2", "store move n1");
    hosts.network.inside("hub", &["ip", "link", "set", "n1", "mtu", "1500"]);
    wait_until("another replica leads", || {
        let shown = hosts.csnap("n2", "store show").unwrap_or_default();
        shown.lines().any(|line| line.contains("leader") && !line.starts_with("n1"))
    });
    qemu_io(&hosts, "n2", "default", "v", "write -f 0 64k");
}

#[test]
fn a_lost_host_is_one_problem_whose_command_cures_it() {
    let hosts = Hosts::new("lost");
    install_replicated(&hosts);
    hosts.network.cut("n3", Cut::Both);
    let mut found = Vec::new();
    wait_until("health has one line", || {
        found = problems(&hosts, "n1");
        matches!(&found[..], [only] if only["message"] == "node n3 is down, with its lockd and its replica")
    });
    let command = found[0]["command"].as_str().unwrap().strip_prefix("csnap ").unwrap();
    assert!(command.ends_with("cluster remove n3"), "{command}");
    wait_until("the command succeeds", || hosts.csnap("n1", command).is_ok());

    // The host that is cut off has no evidence about the others.
    wait_until("n3 shows no other node as up", || {
        hosts.status("n3")["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it["id"] == "n3" || it["state"] != "up")
    });
}

#[test]
fn a_repository_reaches_a_host_that_joins_and_leaves_one_that_was_down() {
    let hosts = Hosts::new("repos");
    let has = |host, name: &str| hosts.must(host, "repo list").lines().any(|line| line.starts_with(name));
    hosts.must("n1", "cluster init --pool pool --out ca n1=10.77.0.1");
    hosts.install("n1");
    write_secret(&hosts.root("passphrase"), "secret");
    hosts.must("n1", "repo init nas nas --passphrase-file passphrase");
    hosts.must("n1", "repo init private private --passphrase-file passphrase --this-host");
    hosts.must("n1", "repo add private private --passphrase-file passphrase");
    hosts.join("n2", &hosts.must("n1", "cluster token n2=10.77.0.2")).unwrap();
    wait_until("n2 has the repository", || has("n2", "nas"));
    hosts.must("n2", "volume create v --size 1M");
    hosts.must("n2", "snapshot create v@a");
    hosts.must("n2", "backup v@a --repo nas");

    hosts.stop(&["n2"]);
    hosts.must("n1", "repo remove nas");
    hosts.boot("n2");
    wait_until("n2 has removed it too", || !has("n2", "nas"));
    assert!(!has("n1", "nas") && has("n1", "private") && !has("n2", "private"));
}

#[test]
fn a_repository_of_the_same_name_replaces_no_key_and_gets_no_backups() {
    let hosts = Hosts::new("twins");
    let shows = |host, end: &str| hosts.must(host, "repo list").lines().any(|line| line.contains(end));
    hosts.must("n1", "cluster init --pool pool --out ca n1=10.77.0.1 n2=10.77.0.2");
    ["n1", "n2"].into_iter().for_each(|host| hosts.install(host));
    hosts.wait_for_nodes("n1", 2);
    hosts.stop(&["n2"]);
    hosts.must("n1", "repo init nas right --no-encryption");
    hosts.must("n2", "repo init nas wrong --no-encryption");
    hosts.boot("n2");
    let mut command = None;
    wait_until("health reports the two", || {
        let is_it = |problem: &Value| problem["message"].as_str().unwrap().contains("different repositories");
        command = problems(&hosts, "n2")
            .into_iter()
            .find(is_it)
            .map(|it| it["command"].as_str().unwrap().to_owned());
        command.is_some()
    });
    assert!(shows("n1", "right") && shows("n2", "wrong"));
    hosts.wait_for_nodes("n1", 2);
    for line in ["volume create v --size 1M", "snapshot create v@a", "backup v@a --repo nas"] {
        hosts.must("n1", line);
    }
    hosts.must("n1", "schedule set v --every 1s --keep 2 --backup-to nas");
    wait_until("the schedule backs up", || {
        hosts.must("n1", "repo show nas v").matches("v@auto").count() >= 4
    });
    assert!(!hosts.must("n2", "repo show nas").contains("v@"));

    hosts.must("n2", command.unwrap().strip_prefix("csnap ").unwrap());
    wait_until("n2 has the other one", || shows("n2", "right"));
    assert!(shows("n1", "right"));
}

#[test]
fn a_small_disk_gets_a_replica_only_with_consent() {
    let hosts = Hosts::new("small");
    std::fs::create_dir(hosts.root("n3")).unwrap();
    let _disk = Disk::mount(&hosts.root("image"), 3 << 29, &hosts.root("n3/srv"));
    hosts.must("n1", "cluster init --replicated /srv/replica --out ca n1=10.77.0.1 n2=10.77.0.2");
    ["n1", "n2"].into_iter().for_each(|host| hosts.install(host));
    hosts.wait_for_nodes("n1", 2);
    let joined = hosts.join("n3", &hosts.must("n1", "cluster token n3=10.77.0.3")).unwrap();
    assert!(!joined.contains("with a replica") && !hosts.must("n1", "store show").contains("n3"), "{joined}");
    let refusal = hosts.csnap("n1", "cluster set-replicas 3").unwrap_err();
    assert!(refusal.contains("free space") && refusal.contains("--force"), "{refusal}");
    hosts.must("n1", "cluster set-replicas 3 --force");
    assert!(hosts.must("n1", "store show").contains("n3"));
}
