//! Further pools, moving a volume, and a recovery, without systemd. `tests/nemesis/growth` does more under systemd.

use serde_json::{Value, json};

use super::install::Hosts;
use super::namespaces::Cut;
use super::user::write_secret;
use csnap_processes::cluster::wait_until;
use csnap_processes::disk::Disk;
use csnap_processes::programs::must;
use csnap_processes::writer::Writer;

fn json_of(hosts: &Hosts, line: &str) -> Value {
    serde_json::from_str(&hosts.csnap("n1", &format!("--json {line}")).expect(line)).expect("JSON")
}

pub(crate) fn qemu_io(hosts: &Hosts, host: &str, pool: &str, target: &str, command: &str) {
    let mut uri = String::new();
    // A change of the replicas restarts the agent.
    wait_until(&format!("{host} names the export {target}"), || {
        hosts.csnap(host, &format!("--pool-name {pool} attach {target}")).map(|said| uri = said).is_ok()
    });
    let access = if command.starts_with("read") { "-rf" } else { "-f" };
    must("qemu-io", &[access, "raw", "-c", command, uri.trim()]);
}

#[test]
fn a_volume_moves_to_another_pool_with_all_that_it_has() {
    let hosts = Hosts::new("move");
    let csnap = |line: &str| hosts.csnap("n1", line);
    csnap("cluster init --pool pool --out ca n1=10.77.0.1").unwrap();
    hosts.install("n1");
    assert!(csnap("pool add ssd --replicated /ssd").unwrap_err().contains("mount the disk"));
    assert!(csnap("pool add ssd --pool pool/inside").unwrap_err().contains("choose a place outside"));
    assert!(csnap("pool add ssd --replicated /var/lib/csnap/pools/ssd").unwrap_err().contains("own files"));
    std::fs::create_dir(hosts.root("n1").join("ssd")).unwrap();
    csnap("pool add ssd --replicated /ssd").unwrap();
    assert!(csnap("--pool-name sdd volume list").unwrap_err().contains("it has default, ssd"));

    csnap("volume create v --size 4M --label tier=gold").unwrap();
    for (byte, name) in [(1, "a"), (2, "b")] {
        qemu_io(&hosts, "n1", "default", "v", &format!("write -P {byte} 0 64k"));
        csnap(&format!("snapshot create v@{name}")).unwrap();
    }
    csnap("clone v@a child").unwrap();
    csnap("schedule set v* --every 30d --keep 3").unwrap();
    qemu_io(&hosts, "n1", "default", "v", "write -P 3 0 64k");
    let guest = Writer::start(&hosts.run_dir("n1").join("nbd.sock"), "child", 16);
    assert!(csnap("volume move child --to ssd").unwrap_err().contains("in use"));
    guest.stop_and_verify();
    csnap("--pool-name ssd volume create v --size 1M").unwrap();
    assert!(csnap("volume move v --to ssd").unwrap_err().contains("has a volume v too"));
    csnap("--pool-name ssd volume delete v --now").unwrap();
    csnap("repo init far repository --no-encryption").unwrap();
    csnap("backup v@a --repo far").unwrap();
    let serial = |pool: &str| {
        let arguments = hosts.must("n1", &format!("--pool-name {pool} qemu v"));
        String::from_iter(
            arguments
                .split_once("serial=")
                .expect(&arguments)
                .1
                .chars()
                .take_while(char::is_ascii_alphanumeric),
        )
    };
    let first_serial = serial("default");

    for _ in 0..2 {
        csnap("volume move v --to ssd").unwrap();
    }
    assert_eq!(serial("ssd"), first_serial);
    assert!(csnap("--pool-name ssd repo show far").unwrap().contains("v@a"));
    csnap("--pool-name ssd restore --repo far v@a --as old").unwrap();
    qemu_io(&hosts, "n1", "ssd", "old", "read -P 1 0 64k");
    csnap("--pool-name ssd volume delete old --recursive --now").unwrap();
    for (byte, target) in [(1, "v@a"), (2, "v@b"), (3, "v")] {
        qemu_io(&hosts, "n1", "ssd", target, &format!("read -P {byte} 0 64k"));
    }
    assert_eq!(json_of(&hosts, "--pool-name ssd volume list")[0]["labels"]["tier"], "gold");
    assert!(csnap("--pool-name ssd schedule list").unwrap().contains("30d"));
    assert!(!csnap("--pool-name ssd snapshot list v").unwrap().contains("csnap-move"));
    qemu_io(&hosts, "n1", "default", "child", "read -P 0 1M 64k");
    // The first pool keeps the clone, and its deleted parent.
    let pools = json_of(&hosts, "pool list");
    assert_eq!(
        [&pools[0]["volumes"], &pools[1]["volumes"], &pools[1]["replicas"]],
        [&json!(2), &json!(1), &json!(["n1"])]
    );
    assert!(csnap("metrics").unwrap().contains(r#"csnap_volume_size_bytes{volume="v",pool="ssd"}"#));

    assert!(csnap("pool remove ssd --force").unwrap_err().contains("has the volume v"));
    csnap("--pool-name ssd volume delete v --recursive").unwrap();
    assert!(csnap("pool remove ssd").unwrap_err().contains("trash"));
    csnap("--pool-name ssd trash empty").unwrap();
    csnap("pool remove ssd").unwrap();
    assert_eq!(json_of(&hosts, "pool list").as_array().unwrap().len(), 1);
    assert!(!hosts.health("n1").contains("pool ssd"));
    // All that a host gets of a pool without any replica.
    std::fs::create_dir(hosts.root("n1").join("etc/csnap/pools/lost")).unwrap();
    assert!(hosts.health("n1").contains("pool lost: "));
    let readiness = csnap("cluster prepare-reboot").unwrap_or_else(|refusal| refusal);
    assert!(!readiness.contains("pools/lost"), "{readiness}");
}

#[test]
fn a_pool_that_another_cluster_serves_is_refused() {
    let hosts = Hosts::new("foreign");
    hosts.must("n1", "cluster init --pool pool --out ca n1=10.77.0.1");
    hosts.install("n1");
    hosts.must("n2", "cluster init --pool own --out ca2 n2=10.77.0.2");
    hosts.must("n2", "cluster install ca2/n2.bundle --root n2");
    for line in ["pool add nfs --pool pool", "cluster init --pool pool --out ca3 n2=10.77.0.2"] {
        assert!(hosts.csnap("n2", line).unwrap_err().contains("another cluster serves"), "{line}");
    }
    hosts.stop(&["n1"]);
    for _ in 0..2 {
        hosts.must("n2", "pool add nfs --pool pool");
    }
}

#[test]
fn the_server_of_a_lost_host_is_fenced_unasked_in_a_replicated_pool() {
    let hosts = Hosts::new("fenced");
    hosts.must("n1", "cluster init --replicated /replica --out ca n1=10.77.0.1 n2=10.77.0.2 n3=10.77.0.3");
    ["n1", "n2", "n3"].into_iter().for_each(|host| hosts.install(host));
    hosts.wait_for_nodes("n1", 3);
    hosts.must("n1", "volume create v --size 4M");
    hosts.must("n1", "server move n3");
    hosts.network.cut("n3", Cut::Both);
    wait_until("v is deleted", || hosts.csnap("n1", "volume delete v --now --if-exists").is_ok());
    wait_until("no earlier server holds space", || {
        hosts.csnap("n1", "status").is_ok_and(|it| it.contains(" used") && !it.contains("confirmed dead"))
    });
    assert!(hosts.csnap("n1", "node fence n3 --fenced").unwrap_err().contains("nothing to fence"));
    wait_until("n3 is removed", || hosts.csnap("n1", "cluster remove n3").is_ok());
}

#[test]
fn the_server_of_a_removed_host_needs_no_fence_in_a_shared_pool() {
    let hosts = Hosts::new("moved");
    hosts.must("n1", "cluster init --pool pool --out ca n1=10.77.0.1 n2=10.77.0.2");
    ["n1", "n2"].into_iter().for_each(|host| hosts.install(host));
    hosts.wait_for_nodes("n1", 2);
    hosts.must("n1", "volume create v --size 4M");
    hosts.must("n1", "server move n2");
    hosts.must("n1", "cluster remove n2");
    let files = || std::fs::read_dir(hosts.root("pool").join("head")).unwrap().count();
    assert!(files() > 0);
    hosts.must("n1", "volume delete v --now");
    wait_until("no earlier server keeps the volume's file", || files() == 0);
}

#[test]
fn a_token_takes_no_volume_from_a_member_that_came_back_and_was_cut_off() {
    let hosts = Hosts::new("stale");
    hosts.must("n1", "cluster init --pool pool --out ca n1=10.77.0.1 n2=10.77.0.2");
    ["n1", "n2"].into_iter().for_each(|host| hosts.install(host));
    hosts.must("n1", "volume create v --size 4M");
    hosts.stop(&["n2"]);
    wait_until("n2 is down", || hosts.csnap("n1", "cluster token n2=10.77.0.3").is_ok());
    let token = hosts.must("n1", "cluster token n2=10.77.0.3");
    hosts.boot("n2");
    hosts.wait_for_nodes("n1", 2);
    let guest = Writer::start(&hosts.run_dir("n2").join("nbd.sock"), "v", 16);
    wait_until("v is attached", || json_of(&hosts, "volume show v")["attached"][0].is_object());
    hosts.network.cut("n2", Cut::Both);
    wait_until("the join names the volume", || {
        let refusal = hosts.join("n3", &token).unwrap_err();
        refusal.contains("still holds v")
    });
    hosts.network.heal("n2", Cut::Both);
    guest.stop_and_verify();
}

#[test]
fn the_second_of_two_hosts_recovers_without_the_authority_and_the_first_joins_again() {
    let hosts = Hosts::new("recover");
    hosts.csnap("n1", "cluster init --replicated /replica --out ca n1=10.77.0.1 n2=10.77.0.2").unwrap();
    ["n1", "n2"].into_iter().for_each(|host| hosts.install(host));
    hosts.csnap("n2", "volume create v --size 4M").unwrap();
    assert!(hosts.csnap("n2", "cluster recover --yes").unwrap_err().contains("nothing needs a recovery"));
    qemu_io(&hosts, "n2", "default", "v", "write -P 7 0 1M");
    hosts.csnap("n2", "store scrub").unwrap();

    hosts.stop(&["n1"]);
    assert!(hosts.csnap("n2", "cluster recover").unwrap_err().contains("add --yes"));
    hosts.csnap("n2", "cluster recover --yes").unwrap();
    qemu_io(&hosts, "n2", "default", "v", "read -P 7 0 1M");
    qemu_io(&hosts, "n2", "default", "v", "write -P 8 0 1M");

    let token = hosts.csnap("n2", "cluster token n1=10.77.0.1").unwrap();
    let joined = hosts.join("n1", &token).unwrap();
    assert!(joined.contains("with a replica"), "{joined}");
    qemu_io(&hosts, "n1", "default", "v", "read -P 8 0 1M");
}

#[test]
fn a_first_pool_that_lost_its_only_replica_begins_again_and_the_former_replica_is_kept() {
    let hosts = Hosts::new("again");
    let join = |through: &str, name: &str| {
        let token = hosts.csnap(through, &format!("cluster token {name}=10.77.0.{}", &name[1..])).unwrap();
        hosts.join(name, &token)
    };
    hosts.csnap("n1", "cluster init --replicated /replica --out ca n1=10.77.0.1").unwrap();
    hosts.install("n1");
    hosts.csnap("n1", "volume create former --size 4M").unwrap();
    // Without the directory, they get a lockd but no replica.
    ["n2", "n3"].into_iter().for_each(|host| _ = join("n1", host).unwrap());
    std::fs::create_dir(hosts.root("n2").join("other")).unwrap();
    hosts.csnap("n1", "pool add other --replicated /other --hosts n2").unwrap();

    hosts.stop(&["n1"]);
    // As after a crash, which leaves only the store's private files.
    std::fs::remove_file(hosts.root("n1").join("replica/pool.toml")).ok();
    hosts.csnap("n2", "cluster recover --yes").unwrap();
    std::fs::create_dir(hosts.root("n2").join("replica")).unwrap();
    hosts.csnap("n2", "pool add default --replicated /replica --hosts n2").unwrap();
    hosts.csnap("n3", "volume create v --size 4M").unwrap();
    qemu_io(&hosts, "n2", "default", "v", "write -P 7 0 1M");

    let checkpoint = || std::fs::read(hosts.root("n1").join("replica/.replica/checkpoint")).unwrap();
    let before = checkpoint();
    assert!(!join("n2", "n1").unwrap().contains("with a replica"));
    assert_eq!(checkpoint(), before);
}

#[test]
fn a_move_loses_no_snapshot_and_no_backup_that_would_have_stayed() {
    let hosts = Hosts::new("kept");
    let csnap = |line: &str| hosts.csnap("n1", line).expect(line);
    let snapshots = |pool: &str, volume: &str| {
        let listed = csnap(&format!("--pool-name {pool} snapshot list {volume}"));
        let names = listed.lines().filter_map(|line| line.split_whitespace().next());
        Vec::from_iter(names.filter(|name| name.contains("@auto-")).map(str::to_owned))
    };
    csnap("cluster init --pool pool --out ca n1=10.77.0.1");
    hosts.install("n1");
    csnap("pool add hdd --pool hdd");
    write_secret(&hosts.root("passphrase"), "secret");
    csnap("repo init r repo --passphrase-file passphrase");
    csnap("repo set r --keep-deleted 1s");
    for volume in ["busy", "retired", "daily", "deleted"] {
        csnap(&format!("volume create {volume} --size 1M"));
        csnap(&format!("schedule set {volume} --every 1s --keep 1000 --backup-to r"));
        wait_until("it has a backup", || csnap("repo show r").contains(&format!("{volume}@auto-")));
    }
    csnap("schedule set daily --backup-every 1d");
    let taken = snapshots("default", "daily").len();
    wait_until("the last backup's snapshot is one to prune", || {
        snapshots("default", "daily").len() > taken + 2
    });
    csnap("schedule remove retired");
    let (monthly, ordinary) = (snapshots("default", "busy").remove(0), snapshots("default", "retired"));
    csnap("schedule set busy --every 20s --keep 1 --keep-monthly 12 --no-backup --force");
    csnap("--pool-name hdd schedule set retire* --every 1s --keep 1");
    csnap("--pool-name hdd schedule set csnap-* --every 1s --keep 1 --backup-to r");

    csnap("schedule set daily --every 1d --no-backup");
    csnap("volume rename daily archive");
    let archived = snapshots("default", "archive");
    csnap(&format!("snapshot hold {}", archived[0]));

    for volume in ["busy", "retired", "archive"] {
        // On a slow machine, the schedule can run during every pass.
        let line = format!("volume move {volume} --to hdd");
        wait_until("it has moved", || {
            hosts
                .csnap("n1", &line)
                .inspect_err(|why| assert!(why.contains("keeps changing"), "{why}"))
                .is_ok()
        });
    }
    csnap("--pool-name hdd schedule set busy --every 2s --force");
    // Its schedule has not run in the new pool.
    let pruned = || csnap("--pool-name hdd schedule set archive --every 1s --keep 1 --dry-run");
    csnap(&format!("--pool-name hdd snapshot release {}", archived[0]));
    // Also the one that was held, and the base of the next backup.
    let (older, listed) = (&archived[..archived.len() - 1], pruned());
    assert!(older.iter().all(|name| listed.contains(name)), "of {archived:?}: {listed}");
    csnap("--pool-name hdd schedule remove archive");
    assert!(!pruned().contains("archive@auto-"), "{}", pruned());
    csnap("--pool-name hdd volume move archive --to default");
    let arrived = snapshots("hdd", "busy");
    let mut seen = std::collections::BTreeSet::new();
    wait_until("the schedule has pruned one of its own in the new pool", || {
        let now = snapshots("hdd", "busy");
        seen.extend(now.iter().filter(|name| !arrived.contains(name)).cloned());
        seen.iter().any(|name| !now.contains(name))
    });
    assert!(snapshots("hdd", "busy").contains(&monthly));
    let moved = snapshots("hdd", "retired");
    assert!(moved.starts_with(&ordinary), "{ordinary:?} became {moved:?}");

    // The retention runs after a backup.
    csnap("volume create other --size 1M");
    csnap("schedule set other --every 1s --keep 1 --backup-to r");
    wait_until("no backup reads the volume that is to be deleted", || {
        let deleted = hosts.csnap("n1", "volume delete deleted --recursive --now");
        deleted.inspect_err(|why| assert!(why.contains("is attached"), "{why}")).is_ok()
    });
    wait_until("a deleted volume's backups are forgotten", || !csnap("repo show r").contains("deleted@"));
    let kept = csnap("repo show r");
    assert!(["busy@auto-", "retired@auto-", "daily@auto-"].iter().all(|name| kept.contains(name)), "{kept}");
    assert!(!kept.contains("moving"), "{kept}");
}

#[test]
fn a_disk_without_room_for_the_data_gets_no_replica() {
    let hosts = Hosts::new("room");
    hosts.csnap("n1", "cluster init --replicated /replica --out ca n1=10.77.0.1").unwrap();
    hosts.install("n1");
    hosts.csnap("n1", "volume create v --size 1G").unwrap();
    qemu_io(&hosts, "n1", "default", "v", "write -P 7 0 192M");

    // It has room for an empty replica.
    std::fs::create_dir(hosts.root("n2")).unwrap();
    let _disk = Disk::mount(&hosts.root("n2.img"), 1150 << 20, &hosts.root("n2").join("replica"));
    let token = hosts.csnap("n1", "cluster token n2=10.77.0.2").unwrap();
    let joined = hosts.join("n2", &token).unwrap();
    assert!(!joined.contains("with a replica"), "{joined}");
    let refused = hosts.csnap("n1", "cluster set-replicas 3").unwrap_err();
    assert!(refused.contains("a new replica needs"), "{refused}");
    hosts.csnap("n1", "pool add empty --replicated /replica --hosts n2").unwrap();
}
