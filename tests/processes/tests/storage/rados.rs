//! A pool in a real Ceph, which `tests/storage/rados` starts. The tests of `alone` disturb all of it.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::anywhere::{LAYOUTS, filled, writer};
use super::image::{KIB, MIB};
use super::pair::{Pair, must, wait_until};
use csnap_processes::cluster::{Cluster, binary, signal};
use csnap_processes::nbd::{Nbd, WRITE};

const ENOSPC: u32 = 28;

fn ceph(words: &str) -> String {
    must(Command::new("ceph").args(words.split(' ')))
}

/// Runs `rados` in the namespace of a pool.
fn rados(pair: &Pair, words: &str) -> String {
    let address = pair.pool(1).to_str().expect("text");
    let (ceph_pool, namespace) =
        address.split_once('@').and_then(|(_, at)| at.split_once('/')).expect("an address");
    must(Command::new("rados").args(["--pool", ceph_pool, "--namespace", namespace]).args(words.split(' ')))
}

/// The names of the objects of a pool.
fn objects(pair: &Pair) -> Vec<String> {
    rados(pair, "ls").lines().map(str::to_owned).collect()
}

/// The process of a Ceph daemon, such as `osd0`.
fn daemon(name: &str) -> u32 {
    let conf = std::env::var("CEPH_CONF").expect("tests/storage/rados sets it");
    let pid_file = std::path::Path::new(&conf).with_file_name(format!("run/{name}.pid"));
    std::fs::read_to_string(pid_file).expect("a pid file").trim().parse().expect("a number")
}

/// Puts Ceph right again, also after a failure.
struct Undo<F: FnMut()>(F);

impl<F: FnMut()> Drop for Undo<F> {
    fn drop(&mut self) {
        self.0();
    }
}

#[test]
fn a_shorter_blocklist_entry_does_not_count_as_a_fence() {
    let pair = Pair::start_with("client_lease_ms = 3000");
    pair.csnap(1, "volume create v --size 4M --layout thin");
    let mut guest = pair.open(2, "v");
    assert_eq!(guest.write(0, &[1; 4096]), 0);
    let keys = || rados(&pair, "listomapkeys clients");
    // The runs of servers begin with "term".
    let session = keys().lines().find(|key| !key.starts_with("session/7465726d")).unwrap().to_owned();
    rados(&pair, &format!("getomapval clients {session} {}", pair.scratch("address").display()));
    let address = std::fs::read_to_string(pair.scratch("address")).unwrap();
    let year_of_expiry = || -> u32 {
        let entries = ceph("osd blocklist ls");
        entries.split_once(&format!("{address} ")).expect("an entry").1[..4].parse().unwrap()
    };
    let [agent, exporter] = ["agent_pid", "export_pid"].map(|key| pair.pid(2, key));
    // The agent would replace a frozen exporter.
    signal(agent, "STOP");
    signal(exporter, "STOP");

    ceph(&format!("osd blocklist add {address} 3600"));
    let (this_year, cure) = (year_of_expiry(), format!("osd blocklist rm {address}"));
    wait_until("the refusal has the cure", || {
        Nbd::open(&pair.socket(1), "v+force").err().expect("the volume is not free").message.contains(&cure)
    });
    ceph(&cure);
    // The server tries again after 5 s, and waits until this entry has expired.
    ceph(&format!("osd blocklist add {address} 7"));
    let _successor = pair.open(1, "v+force");
    assert!(year_of_expiry() >= this_year + 9);

    signal(exporter, "KILL");
    signal(agent, "CONT");
    wait_until("the address is listed as exited", || keys().contains(&format!("exited/{address}\n")));
    assert!(year_of_expiry() >= this_year + 9, "its last writes may still be on their way");
}

#[test]
fn a_frozen_exporter_is_fenced_and_changes_no_byte() {
    let pair = Pair::start_with("client_lease_ms = 3000");
    let mut images = LAYOUTS.map(|volume| filled(&pair, volume));
    pair.csnap(1, "snapshot create in-place@a thin@a");
    let mut old = LAYOUTS.map(|volume| pair.open(2, volume));
    images.iter_mut().zip(&mut old).for_each(|(image, disk)| image.write(disk, 0..MIB, 2));

    // Some of these are in librados when it freezes, and some still in the socket. None needs the server.
    let exporter = pair.pid(2, "export_pid");
    let flood = |old: &mut [Nbd; 2]| {
        (0..8).for_each(|block| {
            old.iter_mut().for_each(|disk| _ = disk.send(WRITE, block * 4096, 4096, &[9; 4096]))
        })
    };
    flood(&mut old);
    signal(exporter, "STOP");
    flood(&mut old);
    let frozen = Instant::now();
    let mut new = LAYOUTS.map(|volume| pair.open(1, volume));
    println!("the volumes were writable on the other node after {:?}", frozen.elapsed());
    images.iter_mut().zip(&mut new).for_each(|(image, disk)| image.write(disk, 0..64 * KIB, 3));

    signal(exporter, "CONT");
    for disk in &mut old {
        assert!(
            (0..16).map_while(|_| disk.try_reply().ok()).count() <= 8,
            "writes of a fenced exporter succeeded"
        );
    }
    images.iter().zip(&mut new).for_each(|(image, disk)| image.assert_in(disk));

    assert!(pair.csnap(1, "history").contains("node fence n2"));

    drop((old, new));
    wait_until("a new exporter runs", || {
        pair.status(2)["nodes"][1]["export_pid"].as_u64().is_some_and(|pid| pid != u64::from(exporter))
    });
    for (volume, image) in LAYOUTS.iter().zip(&images) {
        wait_until("it listens", || Nbd::try_open(&pair.socket(2), volume).is_ok());
        image.assert_in(&mut pair.open(2, volume));
    }
}

#[test]
fn no_volume_is_freed_without_the_list_of_processes() {
    let pair = Pair::start_with("client_lease_ms = 3000");
    pair.csnap(1, "volume create v --size 4M");
    pair.csnap(1, "volume create other --size 4M");
    let _guests = [pair.open(1, "other"), pair.open(2, "v")];
    let exporter = pair.pid(2, "export_pid");
    rados(&pair, "rm clients");
    assert!(!pair.run(1, &format!("pool create {}", pair.pool(1).display())).status.success());
    signal(exporter, "STOP");
    let _undo = Undo(|| {
        signal(exporter, "KILL");
        rados(&pair, "create clients");
    });
    wait_until("the refusal has the cure", || {
        Nbd::open(&pair.socket(1), "v+force")
            .err()
            .expect("the volume is not free")
            .message
            .contains("create clients")
    });
}

#[test]
fn a_snapshot_fences_a_lost_node_and_its_server() {
    let pair = Pair::start_with("client_lease_ms = 3000");
    let image = filled(&pair, "thin");
    let _guest = pair.open(1, "thin");
    let lost = ["agent_pid", "server_pid", "export_pid"].map(|key| pair.pid(1, key));
    lost.into_iter().for_each(|pid| signal(pid, "STOP"));
    pair.csnap_soon(2, "snapshot create thin@a");
    image.assert_in(&mut pair.open(2, "thin@a"));
    image.assert_in(&mut pair.open(2, "thin"));
    lost.into_iter().for_each(|pid| signal(pid, "CONT"));
    pair.wait_until_ready();
}

#[test]
fn trims_and_deletes_free_what_a_huge_volume_wrote() {
    let pair = Pair::start();
    for volume in LAYOUTS {
        pair.csnap(1, &format!("volume create {volume} --size 16T --layout {volume}"));
        let mut disk = pair.open(1, volume);
        for at in [0, 1 << 43, (16 << 40) - 4096] {
            assert_eq!(disk.write(at, &[1; 4096]), 0);
        }
        let object =
            objects(&pair).into_iter().find(|name| name.ends_with(".200000")).expect("that at 8 TiB");
        let file = object.strip_suffix(".200000").unwrap().strip_prefix("data.").unwrap();
        let left = || objects(&pair).iter().filter(|name| name.contains(file)).count();
        assert_eq!(left(), 4);
        disk.send(csnap_processes::nbd::TRIM, 1 << 43, 1 << 30, &[]);
        assert_eq!((disk.reply().1, left()), (0, 3));
        drop(disk);
        pair.csnap_soon(1, &format!("volume delete {volume} --now"));
        wait_until("its objects are gone", || left() == 0);
    }
}

#[test]
fn streams_backups_and_scrubs_work_and_origins_are_refused() {
    let pair = Pair::start();
    for volume in LAYOUTS {
        let image = filled(&pair, volume);
        pair.csnap(1, &format!("snapshot create {volume}@a"));
        let script = format!(
            "\"$0\" --dir \"$1/n1\" send {volume}@a | \"$0\" --dir \"$1/n2\" receive {volume}-copy --layout {volume}"
        );
        must(Command::new("sh").args(["-c", &script]).arg(binary()).arg(pair.scratch("")));
        image.assert_in(&mut pair.open(1, &format!("{volume}-copy@a")));
        pair.csnap(2, &format!("backup {volume}@a {}", pair.scratch(volume).display()));
    }
    assert_eq!(pair.csnap(2, "scrub").matches("for the first time").count(), 4);
    let refusal = |words: String| String::from_utf8(pair.run(1, &words).stderr).unwrap();
    assert!(
        refusal(format!("volume create v --origin {}", pair.scratch("thin").display())).contains("--from")
    );
    assert!(refusal(format!("check --pool {}", pair.pool(1).display())).contains("is in use"));
}

#[test]
fn fifty_guests_need_no_more_threads_than_one() {
    let pair = Pair::start();
    filled(&pair, "thin");
    pair.csnap(1, "snapshot create thin@a");
    let threads = || std::fs::read_dir(format!("/proc/{}/task", pair.pid(1, "export_pid"))).unwrap().count();
    let guest = |nth| {
        pair.csnap(1, &format!("clone thin@a c{nth}"));
        writer(&pair, 1, &format!("c{nth}"))
    };
    let mut guests = vec![guest(0)];
    // The second volume starts the thread of the second core.
    guests.push(guest(1));
    let few = threads();
    guests.extend((2..50).map(guest));
    guests.iter().for_each(|guest| guest.wait_for(1));
    let (many, cores) = (threads(), std::thread::available_parallelism().unwrap().get());
    assert!(many <= few + cores.saturating_sub(2), "{few} threads, then {many}");
    guests.into_iter().for_each(|guest| _ = guest.stop_and_verify());
}

#[test]
fn up_runs_on_it_and_salvage_reads_it() {
    let mut cluster = Cluster::new(1, Vec::new());
    let pool = format!("{}/up-{}", std::env::var("CSNAP_RADOS").unwrap(), std::process::id());
    cluster.up_with(&["--pool", &pool]);
    cluster.csnap(&["volume", "resize", "demo", "--size", "1M", "--force"]);
    assert_eq!(Nbd::must_open(&cluster.socket(1), "demo").write(0, &[5; MIB]), 0);
    cluster.down();
    assert!(cluster.refused(1, &["up", "--pool", "/elsewhere"]).contains("already uses the pool rados://"));
    cluster.up();
    assert!(Nbd::must_open(&cluster.socket(1), "demo").read(0, MIB) == Ok(vec![5; MIB]));
    cluster.down();
    let to = cluster.scratch().join("salvaged");
    cluster.csnap(&["salvage", "--pool", &pool, "--to", to.to_str().unwrap()]);
    assert!(std::fs::read(to.join("demo.raw")).unwrap() == [5; MIB]);
}

#[test]
fn each_mistake_gets_one_line_with_its_cure() {
    let without_librados = "mount --bind /dev/null $(realpath /usr/lib/*/librados.so.2)";
    for (before, address, cure) in [
        (":", "rados://volumes", "rados://CEPH_POOL/NAME"),
        (":", "rados://missing/a", "Ceph has no pool missing"),
        (":", "rados://stranger@volumes/a", "cannot authenticate as client.stranger"),
        (":", "rados://weak@small/a", "lacks a capability"),
        ("export CEPH_ARGS='--id weak'", "rados://volumes/a", "profile rbd"),
        (without_librados, "rados://volumes/a", "install the package librados2"),
    ] {
        let script = format!("{before} && exec \"$0\" pool create {address}");
        let output =
            Command::new("unshare").args(["--mount", "sh", "-c", &script]).arg(binary()).output().unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && said.lines().count() == 1 && said.contains(cure),
            "{address}: {said}"
        );
    }
}

mod alone {
    use super::*;

    #[test]
    fn guests_ride_through_the_restart_of_an_osd() {
        let pair = Pair::start();
        let writers = LAYOUTS.map(|volume| {
            filled(&pair, volume);
            pair.csnap(1, &format!("snapshot create {volume}@a"));
            writer(&pair, 2, volume)
        });
        writers.iter().for_each(|writer| writer.wait_for(8));
        let osd = daemon("osd0");
        signal(osd, "KILL");
        wait_until("the OSD is gone", || !csnap_processes::cluster::is_alive(osd));
        wait_until("it starts again", || {
            Command::new("ceph-osd")
                .args(["--id", "0"])
                .stderr(std::process::Stdio::null())
                .status()
                .unwrap()
                .success()
        });
        wait_until("it has joined", || {
            ceph("osd stat --format json")
                .parse::<Value>()
                .is_ok_and(|stat| stat["num_up_osds"] == stat["num_osds"])
        });
        pair.csnap_soon(2, "snapshot create in-place@b thin@b");
        for writer in writers {
            writer.wait_for(32);
            writer.stop_and_verify();
        }
    }

    #[test]
    fn a_quota_gives_enospc_and_the_pool_still_fails_over_and_deletes() {
        let pair = Pair::spawn(&["rados://csnap@small".into(), "rados://csnap@small".into()], "");
        pair.wait_until_ready();
        let images = LAYOUTS.map(|volume| filled(&pair, volume));
        pair.csnap(1, "snapshot create in-place@a thin@a");
        pair.csnap(1, "volume create filler --size 1G");
        let mut disks = LAYOUTS.map(|volume| pair.open(2, volume));
        let (mut filler, mut at) = (pair.open(1, "filler"), 0);
        // Ceph counts these 64 KiB as 64 MiB.
        for _ in 0..16 {
            at += 4 << 20;
            assert_eq!(filler.write(at - 4096, &[1; 4096]), 0);
        }
        ceph("osd pool set-quota small max_bytes 256M");
        wait_until("the holes count", || pair.bytes("free_bytes") <= 192 << 20);
        ceph("osd pool set-quota small max_objects 1");
        wait_until("the objects count", || pair.bytes("free_bytes") == 0);
        ceph("osd pool set-quota small max_bytes 1M");
        ceph("osd pool set-quota small max_objects 0");
        wait_until("the quota holds", || {
            at += 4 << 20;
            std::thread::sleep(Duration::from_millis(200));
            filler.write(at, &[1; 4096]) == ENOSPC
        });
        disks.iter_mut().for_each(|disk| assert_eq!(disk.write(0, &[2; 4096]), ENOSPC));
        assert_eq!(filler.write((4 << 20) - 4096, &[2; 4096]), ENOSPC, "a rewrite could fill an OSD");
        assert_eq!(pair.bytes("free_bytes"), 0);

        let term = pair.status(1)["server"]["term"].as_u64();
        signal(pair.pid(pair.serving(), "server_pid"), "KILL");
        drop(filler);
        pair.csnap_soon(1, "volume delete filler --now");
        assert!(pair.status(1)["server"]["term"].as_u64() > term);
        images.iter().zip(&mut disks).for_each(|(image, disk)| image.assert_in(disk));

        ceph("osd pool set-quota small max_bytes 0");
        disks.iter_mut().for_each(|disk| wait_until("there is space", || disk.write(0, &[2; 4096]) == 0));
        LAYOUTS
            .iter()
            .zip(images)
            .for_each(|(volume, image)| image.assert_in(&mut pair.open(1, &format!("{volume}@a"))));
    }

    #[test]
    fn osds_at_their_failsafe_give_enospc_and_the_pool_still_fails_over_and_deletes() {
        let set_ratios = |[nearfull, backfillfull, full, failsafe]: [f64; 4]| {
            ceph(&format!("osd set-nearfull-ratio {nearfull}"));
            ceph(&format!("osd set-backfillfull-ratio {backfillfull}"));
            ceph(&format!("tell osd.* config set osd_failsafe_full_ratio {failsafe}"));
            ceph(&format!("osd set-full-ratio {full}"));
        };
        let pair = Pair::start();
        let mut images = LAYOUTS.map(|volume| filled(&pair, volume));
        pair.csnap(1, "snapshot create in-place@a thin@a");
        for (volume, image) in LAYOUTS.iter().zip(&mut images) {
            image.write(&mut pair.open(1, volume), 0..MIB, 2);
        }
        pair.csnap(1, "volume create sparse --size 8M");
        pair.csnap(1, "volume create unwanted --size 4M");
        assert_eq!(pair.open(1, "unwanted").write(0, &[1; 4096]), 0);
        let mut sparse = pair.open(2, "sparse");
        assert_eq!(sparse.write((4 << 20) - 4096, &[1; 4096]), 0);

        let full = Undo(|| set_ratios([0.85, 0.9, 0.95, 0.97]));
        set_ratios([0.0001, 0.0002, 0.0003, 0.0004]);
        wait_until("the pool is full", || ceph("osd pool ls detail").contains(",full"));
        assert_eq!(sparse.write(0, &[2; 4096]), ENOSPC, "into a hole of an object");
        assert_eq!(sparse.write(4 << 20, &[2; 4096]), ENOSPC, "into a new object");

        let term = pair.status(1)["server"]["term"].as_u64();
        signal(pair.pid(pair.serving(), "server_pid"), "KILL");
        pair.csnap_soon(1, "volume delete unwanted --now");
        assert!(pair.status(1)["server"]["term"].as_u64() > term);
        for (volume, image) in LAYOUTS.iter().zip(&images) {
            let mut disk = pair.open(2, volume);
            assert_eq!(disk.write(0, &[2; 4096]), ENOSPC);
            image.assert_in(&mut disk);
        }
        pair.csnap_soon(1, "snapshot delete in-place@a thin@a");
        wait_until("their space is freed", || pair.bytes("held_bytes") == 0);

        drop(full);
        wait_until("there is space", || sparse.write(4096, &[3; 4096]) == 0);
        assert_eq!(sparse.read(0, 4096), Ok(vec![0; 4096]), "a refused write has landed late");
    }

    #[test]
    fn health_names_silent_monitors_and_hung_requests() {
        let mut cluster = Cluster::new(1, Vec::new());
        cluster.up_with(&["--pool", &format!("{}/health", std::env::var("CSNAP_RADOS").unwrap())]);
        let health = || String::from_utf8(cluster.run(&["health"]).stdout).unwrap();
        let freeze = |name| {
            let pid = daemon(name);
            signal(pid, "STOP");
            Undo(move || signal(pid, "CONT"))
        };
        let mut guest = Nbd::must_open(&cluster.socket(1), "demo");

        let monitor = freeze("mon");
        wait_until("health names the monitors", || {
            let said = health();
            assert!(!said.contains("DOWN"), "{said}");
            said.contains("Ceph's monitors")
        });
        assert_eq!(guest.write(0, &[1; 4096]), 0);
        drop(monitor);

        let osd = freeze("osd0");
        guest.send(WRITE, 0, 4096, &[2; 4096]);
        wait_until("health names the request", || {
            health().contains("a request to demo on node n1 has been waiting")
        });
        drop(osd);
        assert_eq!(guest.reply().1, 0);
        wait_until("all is well", || health() == "ok\n");
    }

    #[test]
    fn a_new_crush_rule_and_a_lost_manager_leave_free_space_unknown() {
        let pair = Pair::spawn(&["rados://csnap@small".into(), "rados://csnap@small".into()], "");
        pair.wait_until_ready();
        let wait_for = |is_known: bool| {
            wait_until("the figure changes", || {
                let pool = pair.status(1)["pool"].take();
                assert_ne!(pool["free_bytes"], 0, "the pool passes for full");
                pool.is_object() && pool["free_bytes"].is_u64() == is_known
            })
        };
        let manager = daemon("mgr");
        for commands in [
            &["osd crush rule create-replicated new default osd", "osd pool set small crush_rule new"][..],
            &["mgr fail a"],
        ] {
            wait_for(true);
            signal(manager, "STOP");
            let _undo = Undo(|| signal(manager, "CONT"));
            commands.iter().for_each(|command| drop(ceph(command)));
            wait_for(false);
        }
        wait_for(true);
    }

    #[test]
    fn an_interrupted_fence_of_a_dead_exporter_does_not_block_that_of_its_node() {
        let pair = Pair::start_with("client_lease_ms = 3000");
        let image = filled(&pair, "thin");
        let _guest = pair.open(2, "thin");
        let [exporter, agent] = ["export_pid", "agent_pid"].map(|key| pair.pid(2, key));
        let (monitor, server) = (daemon("mon"), pair.pid(1, "server_pid"));
        signal(monitor, "STOP");
        signal(exporter, "KILL");
        // Nothing can be asked without the monitor. The server sends its entry meanwhile, and never sees the answer.
        std::thread::sleep(Duration::from_secs(2));
        [agent, server].into_iter().for_each(|pid| signal(pid, "STOP"));
        signal(monitor, "CONT");
        let _undo = Undo(|| signal(agent, "CONT"));
        image.assert_in(&mut pair.open(1, "thin"));
    }

    /// A standby that polled would read some hundred times a second.
    #[test]
    fn an_idle_standby_waits_for_a_notification() {
        let pair = Pair::start();
        let reads =
            || ceph("daemon osd.0 perf dump osd").parse::<Value>().unwrap()["osd"]["op_r"].as_u64().unwrap();
        wait_until("the pool is idle", || {
            let before = reads();
            std::thread::sleep(Duration::from_secs(2));
            reads() - before < 20
        });
        pair.csnap(1, "server move n2");
        filled(&pair, "thin");
    }
}
