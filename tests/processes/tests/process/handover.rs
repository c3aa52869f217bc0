//! `csnap node restart-exporter`: a new process takes over, and clients that cannot reconnect see only a pause.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use super::data::{noise, put};
use csnap_processes::cluster::{Cluster, is_alive, scaled, signal, wait_until};
use csnap_processes::fio::Fio;
use csnap_processes::nbd::{Nbd, WRITE};
use csnap_processes::writer::{Writer, summary};

fn restart(cluster: &Cluster, node: &str) {
    let old = cluster.pid(node, "export_pid");
    cluster.csnap(&["node", "restart-exporter", node]);
    assert_ne!(cluster.pid(node, "export_pid"), old);
    wait_until("the old exporter has ended", || !is_alive(old));
}

#[test]
fn fifty_restarts_are_fifty_pauses() {
    let cluster = Cluster::start(2);
    cluster.csnap(&["volume", "create", "thin", "--size", "4M", "--layout", "thin"]);
    cluster.csnap(&["volume", "create", "qemu", "--size", "4M"]);
    let fio = Fio::start_at(&cluster, &format!("nbd://{}/demo", cluster.tcp()), "8M");
    let guest = Writer::start(&cluster.socket(1), "thin", 1024);
    let mut qemu = Command::new("qemu-io")
        .args(["-f", "raw", &cluster.uri(1, "qemu")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut to_qemu, mut from_qemu) =
        (qemu.stdin.take().unwrap(), BufReader::new(qemu.stdout.take().unwrap()).lines());
    let mut qemu_does = |command: String| {
        writeln!(to_qemu, "{command}").unwrap();
        let said: Vec<_> = from_qemu
            .by_ref()
            .map(Result::unwrap)
            .take_while(|line| !line.contains("ops/sec"))
            .inspect(|line| assert!(!line.contains("fail"), "{line}"))
            .collect();
        assert!(said.concat().contains("65536/65536 bytes"), "{said:?}");
    };
    let mut pauses = Vec::new();
    for turn in 0..scaled(50) {
        if turn % 5 == 0 {
            cluster.csnap(&["snapshot", "create", &format!("demo@s{turn}"), &format!("thin@s{turn}")]);
        }
        qemu_does(format!("write -P {} 0 64k", turn % 256));
        guest.take_stall();
        restart(&cluster, "n1");
        guest.wait_for(50);
        pauses.push(guest.take_stall());
        qemu_does(format!("read -P {} 0 64k", turn % 256));
    }
    println!("exporter replaced: {}", summary(&mut pauses));
    drop(to_qemu);
    assert!(qemu.wait().unwrap().success());
    fio.verified();
    guest.stop_and_verify();
}

#[test]
fn every_kind_of_export_passes_to_the_new_exporter() {
    let cluster = Cluster::start(2);
    let (old, new) = (noise(1, 4096), noise(2, 4096));
    for volume in ["own", "multi", "shared"] {
        cluster.csnap(&["volume", "create", volume, "--size", "1M"]);
    }
    put(&cluster, "own", 0, &old);
    cluster.csnap(&["snapshot", "create", "own@a"]);
    let open = |export| Nbd::must_open(&cluster.socket(2), export);
    let (mut snapshot, mut writers) =
        (open("own@a"), ["own", "own", "own@a+rw", "multi+multi", "shared+shared"].map(open));
    writers.iter_mut().for_each(|writer| assert_eq!(writer.write(0, &new), 0));
    // Names may change, and the server may too.
    cluster.csnap(&["volume", "rename", "own", "renamed"]);
    for turn in 1..=2 {
        restart(&cluster, "n2");
        signal(cluster.server().pid, "KILL");
        assert_eq!(snapshot.read(0, 4096).unwrap(), old);
        for writer in &mut writers {
            assert_eq!(writer.read(0, 4096).unwrap(), new);
            assert_eq!((writer.write(turn * 4096, &old), writer.flush()), (0, 0));
        }
    }
    let refused = Nbd::open(&cluster.socket(1), "renamed").err().expect("it still has a writer");
    assert!(refused.message.contains("n2"), "{}", refused.message);
}

#[test]
fn the_old_exporter_serves_on_if_the_new_one_fails() {
    let cluster = Cluster::start_in_directory(1);
    let (guest, old) = (Writer::start(&cluster.socket(1), "demo", 1024), cluster.pid("n1", "export_pid"));
    let config = cluster.data().join("n1/agent.toml");
    let text = std::fs::read_to_string(&config).unwrap();
    for (broken, why) in
        [("pool = ", "agent.toml: line 1"), (&*text.replace("/pool\"", "/nowhere\""), "nowhere")]
    {
        std::fs::write(&config, broken).unwrap();
        let line = cluster.refused(1, &["node", "restart-exporter", "n1"]);
        assert!(line.contains(why), "{line}");
        guest.wait_for(100);
    }
    std::fs::write(&config, text).unwrap();
    assert!(cluster.refused(1, &["node", "restart-exporter", "n9"]).contains("n9"));
    assert_eq!(cluster.pid("n1", "export_pid"), old);
    restart(&cluster, "n1");
    guest.stop_and_verify();
}

#[test]
fn a_client_in_the_middle_of_a_request_does_not_keep_the_others_waiting_for_ever() {
    let cluster = Cluster::start(1);
    cluster.csnap(&["volume", "create", "guest", "--size", "4M"]);
    let guest = Writer::start(&cluster.socket(1), "guest", 1024);
    let (mut slow, data) = (Nbd::must_open(&cluster.socket(1), "demo"), noise(3, 8192));
    let cookie = slow.send(WRITE, 0, 8192, &data[..100]);
    // Whether or not the exporter is replaced, the request must survive.
    let outcome = cluster.run(&["node", "restart-exporter", "n1"]);
    println!("{outcome:?}");
    guest.wait_for(100);
    slow.send_rest(&data[100..]);
    assert_eq!(slow.reply(), (cookie, 0));
    assert_eq!(slow.read(0, 8192).unwrap(), data);
    guest.stop_and_verify();
}

#[test]
fn a_client_that_reads_no_replies_gets_them_from_a_later_exporter() {
    const MIB: usize = 1 << 20;
    let (cluster, data) = (Cluster::start(1), noise(9, 8 * MIB));
    put(&cluster, "demo", 0, &data);
    let mut stopped = Nbd::must_open(&cluster.socket(1), "demo");
    let cookies: Vec<_> =
        (0..8).map(|nth| stopped.send(csnap_processes::nbd::READ, nth << 20, 1 << 20, &[])).collect();
    restart(&cluster, "n1");
    restart(&cluster, "n1");
    for _ in &cookies {
        let (cookie, error) = stopped.reply();
        let nth = cookies.iter().position(|sent| *sent == cookie).unwrap();
        assert!(error == 0 && stopped.data(MIB) == data[nth * MIB..][..MIB], "read {nth}");
    }
}
