//! A guest of a real QEMU: it moves from one host to another and back, each with its own node's exporter, while both have its disk in turn;
//! and it goes on when its exporter dies, or its disk grows. The disk is given to it as `csnap qemu` says.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use super::steps::check_pool;
use csnap_processes::cluster::{Cluster, binary, signal, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::path;

const SECTOR: usize = 512;

/// The guest writes these sectors over and over.
const SECTORS: u32 = 64;

/// The whole guest: a boot sector that counts in memory, and has the BIOS write the count to the disk, each time a sector further on. The
/// next write begins when the one before is over.
const GUEST: [u8; 68] = [
    0x31, 0xc0, // xor %ax, %ax
    0x8e, 0xd8, // mov %ax, %ds
    0x8e, 0xc0, // mov %ax, %es
    0x8e, 0xd0, // mov %ax, %ss
    0xbc, 0x00, 0x7c, // mov $0x7c00, %sp
    0x88, 0x16, 0x31, 0x7c, // mov %dl, drive
    0x66, 0xff, 0x06, 0x00, 0x80, // again: incl count
    0x66, 0xa1, 0x00, 0x80, // mov count, %eax
    0x66, 0x83, 0xe0, 0x3f, // and $63, %eax
    0x66, 0x40, // inc %eax
    0x66, 0xa3, 0x3c, 0x7c, // mov %eax, packet.sector
    0xbe, 0x34, 0x7c, // mov $packet, %si
    0xb8, 0x00, 0x43, // mov $0x4300, %ax
    0x8a, 0x16, 0x31, 0x7c, // mov drive, %dl
    0xcd, 0x13, // int $0x13
    0x73, 0xdf, // jnc again
    0xf4, // hlt
    0x00, // drive
    0x00, 0x00, // packet: its length, one sector, from 0:0x8000, to this one
    0x10, 0x00, 0x01, 0x00, 0x00, 0x80, 0x00, 0x00, 0, 0, 0, 0, 0, 0, 0, 0,
];

/// Where QEMU was unpacked.
fn qemu() -> PathBuf {
    std::env::var_os("CSNAP_QEMU").map(PathBuf::from).expect("CSNAP_QEMU: ./test sets it")
}

struct Guest {
    process: Child,
    monitor: BufReader<UnixStream>,
}

impl Guest {
    /// On a node; `incoming` is where a guest comes from that runs elsewhere.
    fn start(cluster: &Cluster, (node, export): (u32, &str), incoming: Option<&Path>) -> Self {
        let (home, monitor) = (qemu(), cluster.scratch().join(format!("monitor{node}")));
        let _ = std::fs::remove_file(&monitor);
        let dir = cluster.data().join(format!("n{node}"));
        let mut told = Command::new(binary());
        told.args(["--dir", path(&dir), "--json", "qemu", "vm"])
            .args(export.ends_with("+shared").then_some("--movable"));
        let told: Value = serde_json::from_slice(&told.output().expect("it runs").stdout).expect("JSON");
        let [blockdev, device] = ["blockdev", "device"].map(|option| told[option].as_str().expect("options"));
        let mut command = Command::new(home.join("usr/bin/qemu-system-x86_64"));
        command.env("LD_LIBRARY_PATH", home.join("usr/lib/x86_64-linux-gnu"));
        for share in ["usr/share/qemu", "usr/share/seabios"] {
            command.arg("-L").arg(home.join(share));
        }
        command.args([
            "-machine",
            "pc,accel=tcg",
            "-m",
            "16",
            "-nodefaults",
            "-display",
            "none",
            "-vga",
            "none",
        ]);
        command.args(["-blockdev", blockdev, "-device", &format!("{device},bootindex=0")]);
        command.args(["-qmp", &format!("unix:{},server=on,wait=off", path(&monitor))]);
        if let Some(incoming) = incoming {
            command.args(["-incoming", &format!("unix:{}", path(incoming))]);
        }
        let process = command.stdin(Stdio::null()).spawn().expect("QEMU was unpacked");
        let mut stream = None;
        wait_until("QEMU answers", || {
            stream = UnixStream::connect(&monitor).ok();
            stream.is_some()
        });
        let mut guest = Self { process, monitor: BufReader::new(stream.expect("just connected")) };
        guest.ask("qmp_capabilities", &json!({}));
        guest
    }

    fn ask(&mut self, command: &str, arguments: &Value) -> Value {
        self.try_ask(command, arguments).unwrap_or_else(|error| panic!("{command}: {error}"))
    }

    fn try_ask(&mut self, command: &str, arguments: &Value) -> Result<Value, Value> {
        let request = json!({ "execute": command, "arguments": arguments });
        writeln!(self.monitor.get_mut(), "{request}").expect("QEMU listens");
        loop {
            let mut line = String::new();
            assert!(self.monitor.read_line(&mut line).expect("an answer") > 0, "QEMU is gone");
            let answer: Value = serde_json::from_str(&line).expect("JSON");
            if answer.get("error").is_some() {
                return Err(answer);
            }
            if let Some(result) = answer.get("return") {
                return Ok(result.clone());
            }
        }
    }

    /// Writes of this QEMU.
    fn writes(&mut self) -> u64 {
        let stats = self.ask("query-blockstats", &json!({}));
        stats[0]["stats"]["wr_operations"].as_u64().expect("a number")
    }

    fn wait_for(&mut self, writes: u64) {
        let until = self.writes() + writes;
        wait_until("the guest writes", || self.writes() >= until);
    }

    /// Its memory, and with it everything that it does, goes to another QEMU; how long it stood still, ms.
    fn move_to(mut self, other: &Path) -> u64 {
        self.ask("migrate", &json!({ "uri": format!("unix:{}", path(other)) }));
        let mut found = Value::Null;
        wait_until("the guest has moved", || {
            found = self.ask("query-migrate", &json!({}));
            assert_ne!(found["status"], "failed", "{found}");
            found["status"] == "completed"
        });
        found["downtime"].as_u64().expect("a number")
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        signal(self.process.id(), "KILL");
        let _ = self.process.wait();
    }
}

/// A volume `vm` that the guest starts from; `export` is what it will be called.
fn install(cluster: &Cluster, export: &str) {
    cluster.csnap(&["volume", "create", "vm", "--layout", "thin", "--size", "1M"]);
    let mut sector = GUEST.to_vec();
    sector.resize(SECTOR - 2, 0);
    sector.extend([0x55, 0xaa]);
    assert_eq!(Nbd::must_open(&cluster.socket(1), export).write(0, &sector), 0);
}

/// Every sector has the youngest count that the guest wrote there; the last of them.
fn check_counts(disk: &mut Nbd) -> u32 {
    let written = disk.read(SECTOR as u64, SECTOR * SECTORS as usize).expect("a read");
    let count_in = |sector: &[u8]| u32::from_le_bytes(sector[..4].try_into().expect("four bytes"));
    let counts: Vec<u32> = written.chunks(SECTOR).map(count_in).collect();
    let last = counts.iter().copied().max().expect("sectors");
    for (nth, count) in (0..).zip(&counts) {
        assert_eq!(*count, last - (last - nth) % SECTORS, "sector {nth}: {counts:?}");
    }
    last
}

#[test]
fn a_running_guest_moves_between_hosts_and_no_write_is_lost() {
    let cluster = Cluster::start(2);
    install(&cluster, "vm+shared");
    let mut guest = Guest::start(&cluster, (1, "vm+shared"), None);
    let mut stood_still = Vec::new();
    for (round, node) in [2, 1, 2, 1, 2].into_iter().enumerate() {
        guest.wait_for(300);
        cluster.csnap(&["snapshot", "create", &format!("vm@{round}")]);
        let way = cluster.scratch().join(format!("way{round}"));
        let next = Guest::start(&cluster, (node, "vm+shared"), Some(&way));
        guest.wait_for(300);
        if round == 3 {
            signal(cluster.server().pid, "KILL");
        }
        stood_still.push(guest.move_to(&way));
        guest = next;
    }
    guest.wait_for(300);
    guest.ask("stop", &json!({}));
    drop(guest);
    let last = check_counts(&mut Nbd::must_open(&cluster.socket(1), "vm+shared"));
    println!(
        "{last} writes, moved {} times, stood still for {stood_still:?} ms, nothing lost",
        stood_still.len()
    );
    check_pool(cluster);
}

#[test]
fn the_destination_may_start_before_the_source_and_a_tool_with_their_export_name_stops_neither() {
    let cluster = Cluster::start(2);
    install(&cluster, "vm+shared");
    let way = cluster.scratch().join("way");
    let mut destination = Guest::start(&cluster, (2, "vm+shared"), Some(&way));
    let mut source = Guest::start(&cluster, (1, "vm+shared"), None);
    source.wait_for(300);
    let image = cluster.scratch().join("image");
    std::fs::write(&image, [1; 4096]).unwrap();
    let uri = format!("nbd+unix:///vm+shared+guest?socket={}", path(&cluster.socket(1)));
    let copy = Command::new("nbdcopy").args([path(&image), &uri]).output().expect("it is installed");
    assert!(String::from_utf8_lossy(&copy.stderr).contains("not permitted"), "{copy:?}");
    source.wait_for(300);
    source.move_to(&way);
    destination.wait_for(300);
    destination.ask("stop", &json!({}));
    drop(destination);
    check_counts(&mut Nbd::must_open(&cluster.socket(1), "vm+shared"));
}

#[test]
fn a_guest_goes_on_when_its_exporter_is_killed() {
    let cluster = Cluster::start(1);
    install(&cluster, "vm");
    let mut guest = Guest::start(&cluster, (1, "vm"), None);
    for _ in 0..3 {
        guest.wait_for(300);
        signal(cluster.pid("n1", "export_pid"), "KILL");
    }
    guest.wait_for(300);
    guest.ask("stop", &json!({}));
    drop(guest);
    let mut disk = None;
    wait_until("the volume is given back", || {
        disk = Nbd::open(&cluster.socket(1), "vm").ok();
        disk.is_some()
    });
    let last = check_counts(&mut disk.expect("just opened"));
    println!("{last} writes, three exporters killed, nothing lost");
    check_pool(cluster);
}

#[test]
fn a_running_qemu_learns_that_its_disk_has_grown() {
    let cluster = Cluster::start(1);
    install(&cluster, "vm");
    let mut guest = Guest::start(&cluster, (1, "vm"), None);
    for size in [2u64 << 20, 1 << 30] {
        guest.wait_for(100);
        cluster.csnap(&["volume", "resize", "vm", "--size", &size.to_string()]);
        for line in cluster.csnap(&["qemu", "vm", "--grown"]).lines() {
            let command: Value = serde_json::from_str(line).expect("JSON");
            guest.ask(command["execute"].as_str().expect("a command"), &command["arguments"]);
        }
        assert_eq!(guest.ask("query-block", &json!({}))[0]["inserted"]["image"]["virtual-size"], size);
    }
    guest.wait_for(100);
    guest.ask("stop", &json!({}));
    check_counts(&mut Nbd::must_open(&cluster.socket(1), "vm"));
}

#[test]
fn block_resize_works_and_breaks_no_client_that_could_not_come_back() {
    let cluster = Cluster::start(1);
    install(&cluster, "vm");
    let mut guest = Guest::start(&cluster, (1, "vm"), None);
    let [mut plain, mut idle] =
        ["vm", "demo+reconnect"].map(|export| Nbd::must_open(&cluster.socket(1), export));
    cluster.csnap(&["volume", "resize", "demo", "--size", "2G"]);
    for size in [2u64 << 20, 1 << 30] {
        cluster.csnap(&["volume", "resize", "vm", "--size", &size.to_string()]);
        let arguments = json!({ "node-name": "csnap-vm", "size": size });
        wait_until("QEMU has reconnected", || guest.try_ask("block_resize", &arguments).is_ok());
        assert_eq!(guest.ask("query-block", &json!({}))[0]["inserted"]["image"]["virtual-size"], size);
        cluster.csnap(&["node", "restart-exporter", "n1"]);
        guest.wait_for(100);
    }
    // Neither name leads to the same volume any more.
    cluster.csnap(&["volume", "rename", "vm", "old"]);
    cluster.csnap(&["volume", "rename", "demo", "vm"]);
    guest.ask("stop", &json!({}));
    check_counts(&mut plain);
    assert_eq!(idle.read(0, 1), Ok(vec![0]));
}
