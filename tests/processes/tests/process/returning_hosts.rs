//! Installed hosts that come back with other disks, or after the cluster has gone on without them.

use std::path::Path;

use super::install::Hosts;
use super::namespaces::Cut;
use super::pools::qemu_io;
use csnap_processes::cluster::{signal, wait_until};
use csnap_processes::nbd::Nbd;

fn swap(one: &Path, other: &Path) {
    let (here, flags) = (rustix::fs::CWD, rustix::fs::RenameFlags::EXCHANGE);
    rustix::fs::renameat_with(here, one, here, other, flags).expect("both exist");
}

fn two_hosts(test: &str) -> Hosts {
    let hosts = Hosts::new(test);
    hosts.must("n1", "cluster init --replicated /replica --out ca n1=10.77.0.1 n2=10.77.0.2");
    ["n1", "n2"].into_iter().for_each(|host| hosts.install(host));
    hosts
}

#[test]
fn swapped_disks_and_mounts_are_refused_until_they_are_put_right() {
    for (kind, refuser, refusal) in [
        ("--replicated /", "store", "has a replica of the pool"),
        ("--pool n1/", "agent", "holds another pool"),
    ] {
        let hosts = Hosts::new("swap");
        let [first, second] = ["first", "second"].map(|dir| hosts.root("n1").join(dir));
        std::fs::create_dir_all(&second).unwrap();
        hosts.must("n1", &format!("cluster init {kind}first --out ca n1=10.77.0.1"));
        hosts.install("n1");
        hosts.must("n1", &format!("pool add ssd {kind}second"));
        hosts.must("n1", "volume create v --size 1M");
        qemu_io(&hosts, "n1", "default", "v", "write -P 7 0 64k");

        hosts.stop(&["n1"]);
        swap(&first, &second);
        hosts.boot("n1");
        for daemon in [refuser, &format!("{refuser}@ssd")] {
            wait_until("it says why", || hosts.log("n1", daemon).contains(refusal));
        }
        assert!(!hosts.must("n1", "pool list").contains("serving"));
        swap(&first, &second);
        wait_until("both serve", || hosts.must("n1", "pool list").matches("serving").count() == 2);
        hosts.wait_for_nodes("n1", 1);
        qemu_io(&hosts, "n1", "default", "v", "read -P 7 0 64k");
    }
}

#[test]
fn a_lost_host_stops_although_it_does_not_know_the_survivors_ca() {
    let hosts = two_hosts("newca");
    hosts.stop(&["n1"]);
    hosts.must("n2", "cluster recover --yes");
    // A further address needs new certificates at once.
    let certificate = || std::fs::read(hosts.root("n2").join("etc/csnap/operator-n2.pem")).unwrap();
    let former = certificate();
    hosts.network.inside("n2", &["ip", "address", "add", "10.77.0.12/24", "dev", "eth0"]);
    hosts.must("n2", "cluster set-address n2=10.77.0.12");
    wait_until("the new CA has signed", || {
        certificate() != former && hosts.must("n2", "pool list").contains("serving")
    });

    hosts.boot("n1");
    wait_until("n1 has stopped", || hosts.root("n1").join("etc/csnap/store.toml.retired").exists());
}

#[test]
fn a_removed_host_is_fenced_before_it_joins_again_and_its_former_guest_gets_no_changed_disk() {
    let hosts = two_hosts("held");
    hosts.must("n1", "pool add nfs --pool nfs");
    hosts.must("n1", "--pool-name nfs volume create v --size 1M");
    wait_until("n2 exports it", || hosts.csnap("n2", "--pool-name nfs attach v").is_ok());
    let socket = hosts.run_dir("n2").join("pools/nfs/nbd.sock");
    let mut guest = Nbd::must_open(&socket, "v+reconnect");
    assert_eq!((guest.write(0, &[1; 4096]), guest.flush()), (0, 0));
    hosts.network.cut("n2", Cut::Both);
    for pid in hosts.network.processes("n2") {
        signal(pid, "KILL");
    }
    std::fs::remove_file(hosts.run_dir("n2").join("supervisor.pid")).unwrap();
    wait_until("n2 is removed", || hosts.csnap("n1", "cluster remove n2").is_ok());

    let refused = hosts.csnap("n1", "cluster token n2=10.77.0.2").unwrap_err();
    assert!(refused.contains("n2 still holds v"), "{refused}");
    // A server fences nobody during its first client lease.
    wait_until("n2 is fenced", || hosts.csnap("n1", "--pool-name nfs node fence n2 --fenced").is_ok());
    qemu_io(&hosts, "n1", "nfs", "v", "write -P 2 0 4k");

    hosts.network.heal("n2", Cut::Both);
    let token = hosts.must("n1", "cluster token n2=10.77.0.2");
    hosts.join("n2", &token).unwrap();
    wait_until("n2 exports it again", || Nbd::try_open(&socket, "none").is_ok());
    assert!(Nbd::open(&socket, "v+reconnect").ok().is_none_or(|mut guest| guest.read(0, 4096).is_err()));
    qemu_io(&hosts, "n2", "nfs", "v", "read -P 2 0 4k");
}

#[test]
fn the_disk_of_the_only_voter_is_replaced_while_the_pool_serves() {
    let hosts = two_hosts("voter");
    hosts.must("n2", "volume create v --size 1M");
    hosts.must("n1", "store remove n1");
    qemu_io(&hosts, "n2", "default", "v", "write -P 7 0 64k");

    let (replica, stopped) = (hosts.root("n1").join("replica"), hosts.run_dir("n1").join("stopped-store"));
    let request = hosts.run_dir("n1").join("restart-store");
    [&stopped, &request].into_iter().for_each(|file| std::fs::write(file, "").unwrap());
    wait_until("the supervisor has stopped the store", || !request.exists());
    std::fs::remove_dir_all(&replica).unwrap();
    std::fs::create_dir(&replica).unwrap();
    qemu_io(&hosts, "n1", "default", "v", "read -P 7 0 64k");
    std::fs::remove_file(stopped).unwrap();

    wait_until("it is added", || hosts.csnap("n1", "store add n1=10.77.0.1:7003").is_ok());
    wait_until("n1 leads again", || {
        hosts.csnap("n1", "store show").is_ok_and(|shown| shown.contains("n1    leader"))
    });
    qemu_io(&hosts, "n1", "default", "v", "read -P 7 0 64k");
}

#[test]
fn the_only_replica_of_a_pool_is_neither_offered_for_emptying_nor_replaced_by_an_empty_one() {
    let hosts = two_hosts("only");
    let dir = hosts.root("n2").join("ssd");
    std::fs::create_dir(&dir).unwrap();
    hosts.must("n1", "pool add ssd --replicated /ssd --hosts n2");
    let refused = hosts.csnap("n1", "--pool-name ssd store add n1=10.77.0.1:7003").unwrap_err();
    assert!(refused.contains("check the port"), "{refused}");

    hosts.stop(&["n2"]);
    std::fs::remove_dir_all(hosts.root("n2")).unwrap();
    [dir, hosts.root("n2").join("replica")].iter().for_each(|dir| std::fs::create_dir_all(dir).unwrap());
    let token = hosts.must("n1", "cluster token n2=10.77.0.2");
    let refused = hosts.join("n2", &token).unwrap_err();
    assert!(refused.contains("lacks the only replica of the pool ssd"), "{refused}");
    let refused = hosts.csnap("n1", "--json pool remove ssd").unwrap_err();
    assert!(refused.contains("needs_consent") && refused.contains(r#""kind":"pool""#), "{refused}");
    assert!(hosts.must("n1", "pool remove ssd --dry-run").contains("would give up the pool ssd"));
    hosts.must("n1", "pool remove ssd --force");
    hosts.join("n2", &token).unwrap();
}

#[test]
fn a_host_that_joins_after_a_recovery_keeps_the_writes_that_only_it_has() {
    let hosts = two_hosts("aside");
    // Of two replicas, the leader has the only vote, and either may win the first election.
    wait_until("n1 leads", || hosts.csnap("n1", "store move n1").is_ok());
    hosts.must("n1", "volume create v --size 1M");
    hosts.must("n1", "store scrub");
    hosts.stop(&["n2"]);
    qemu_io(&hosts, "n1", "default", "v", "write -P 90 0 64k");
    hosts.stop(&["n1"]);

    hosts.boot("n2");
    wait_until("n2 can recover", || {
        hosts.csnap("n2", "cluster recover --dry-run").is_ok_and(|losses| {
            losses.contains("would give up the replica on n1") && losses.contains("would stop every guest")
        })
    });
    assert!(hosts.csnap("n2", "--json cluster recover").unwrap_err().contains("needs_consent"));
    hosts.must("n2", "cluster recover --yes");
    hosts.join("n1", &hosts.must("n2", "cluster token n1=10.77.0.1")).unwrap();
    qemu_io(&hosts, "n1", "default", "v", "read -P 0 0 64k");

    hosts.must("n1", "salvage --pool n1/replica/lost+found/replica-1 --to rescued");
    assert_eq!(std::fs::read(hosts.root("rescued/v.raw")).unwrap()[..64 << 10], [90; 64 << 10]);
}
