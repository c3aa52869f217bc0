//! A disk belongs to its guest, across the death of its exporter and the fencing of its node. A guest is a running qemu-io.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, ChildStdout, Command, Stdio};

use super::frontend::Frontend;
use super::replicated::{self, csnap, health};
use super::scripts::{ask, code, words};
use csnap_processes::cluster::{Cluster, is_alive, signal, wait_until};
use csnap_processes::nbd::Nbd;

/// The NBD error of a write that is not allowed.
const EPERM: u32 = 1;

struct Guest(Child, BufReader<ChildStdout>);

impl Guest {
    fn options(cluster: &Cluster, node: u32, export: &str) -> String {
        format!(
            "driver=nbd,server.type=unix,server.path={},export={export},reconnect-delay=600",
            cluster.socket(node).display()
        )
    }

    fn try_start(cluster: &Cluster, node: u32, export: &str) -> Result<Self, String> {
        Self::run(&Self::options(cluster, node, export), export)
    }

    fn try_over_tcp(address: &str, export: &str) -> Result<Self, String> {
        let (host, port) = address.split_once(':').expect("an address");
        Self::run(&format!("driver=nbd,host={host},port={port},export={export}"), export)
    }

    fn run(options: &str, export: &str) -> Result<Self, String> {
        Self::run_program("qemu-io", options, export)
    }

    fn run_program(program: &str, options: &str, export: &str) -> Result<Self, String> {
        let mut child = Command::new("sh")
            .args(["-c", "exec \"$0\" -t writeback \"$@\" 2>&1", program, "--image-opts", options])
            .args((export.contains('@') && !export.contains("+rw")).then_some("-r"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("qemu-io is installed");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let mut guest = Self(child, output);
        let said = guest.until_prompt();
        if said.ends_with('>') { Ok(guest) } else { Err(said) }
    }

    fn start(cluster: &Cluster, node: u32, export: &str) -> Self {
        let mut started = None;
        wait_until("the guest starts", || started.insert(Self::try_start(cluster, node, export)).is_ok());
        started.expect("it was tried").expect("it has started")
    }

    fn until_prompt(&mut self) -> String {
        let mut said = Vec::new();
        self.1.read_until(b'>', &mut said).expect("it is a pipe");
        String::from_utf8_lossy(&said).into_owned()
    }

    fn send(&mut self, command: &str) {
        writeln!(self.0.stdin.as_ref().expect("it is piped"), "{command}").expect("it runs");
    }

    fn must(&mut self, command: &str) {
        self.send(command);
        let said = self.until_prompt();
        assert!(said.contains("bytes at offset") && !said.contains("failed"), "{command}: {said}");
    }

    fn name(&self) -> String {
        format!("qemu-io (pid {})", self.0.id())
    }

    fn expect_refusal(&mut self, cluster: &Cluster, why: &str) {
        self.send("write -f -P 9 0 4k");
        self.expect_in_health(cluster, why);
        assert!(self.until_prompt().contains("Input/output error"));
    }

    fn expect_in_health(&self, cluster: &Cluster, why: &str) {
        wait_until("health names the guest", || {
            health(cluster).contains(&format!("{why}, so {}", self.name()))
        });
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

fn kill_exporter(cluster: &Cluster) {
    let old = cluster.pid("n1", "export_pid");
    signal(old, "KILL");
    wait_until("a new exporter listens", || {
        cluster.pid("n1", "export_pid") != old && Nbd::try_open(&cluster.socket(1), "none").is_ok()
    });
}

/// Leaves the bindings of n1 as a reboot would. Its exporter must not run.
fn pretend_reboot(cluster: &Cluster) {
    let _ = std::fs::remove_dir_all(cluster.socket(1).with_file_name("agent.guests"));
    for file in cluster.data().join("n1/state/guests").read_dir().expect("it has remote guests").flatten() {
        let text = std::fs::read_to_string(file.path()).expect("it is text");
        let body = text.lines().last().unwrap_or_default().replacen("[\"", "[\"earlier-", 1);
        std::fs::write(file.path(), format!("{}\n{body}", blake3::hash(body.as_bytes())))
            .expect("it is ours");
    }
}

fn wait_until_unowned(cluster: &Cluster, volume: &str) {
    wait_until("the volume is free", || {
        let shown = ask(cluster, &format!("volume show {volume}"));
        shown["owners"][0].is_null() && shown["attached"][0].is_null()
    });
}

#[test]
fn an_idle_guest_keeps_its_volume_through_a_crash_and_a_rename() {
    let cluster = Cluster::start(2);
    let mut guest = Guest::start(&cluster, 1, "demo+reconnect");
    guest.must("write -P 1 0 4k");
    csnap(&cluster, "node restart-exporter n1");
    kill_exporter(&cluster);
    for command in ["volume delete demo", "volume resize demo --size 1M --force"] {
        let refusal = cluster.refused(1, &words(command));
        assert!(refusal.contains(&guest.name()), "{refusal}");
    }
    for node in [1, 2] {
        let refusal = Guest::try_start(&cluster, node, "demo+reconnect").err().expect("it is refused");
        assert!(refusal.contains(&guest.name()), "{refusal}");
    }
    assert!(csnap(&cluster, "status").contains(&guest.name()));
    assert_eq!(Nbd::must_open(&cluster.socket(1), "demo").read(0, 1), Ok(vec![1]), "a tool still works");

    csnap(&cluster, "volume rename demo old");
    csnap(&cluster, "volume create demo --size 1G");
    guest.must("read -P 1 0 4k");
    kill_exporter(&cluster);
    drop(guest);
    wait_until_unowned(&cluster, "old");
}

#[test]
fn a_guest_keeps_its_snapshot_and_never_gets_a_fresh_view() {
    let cluster = Cluster::start(1);
    csnap(&cluster, "snapshot create demo@a");
    assert!(Guest::try_over_tcp(&cluster.tcp(), "demo@-0s+guest").err().unwrap().contains("needs an id"));
    let (mut reader, mut writer) =
        (Guest::start(&cluster, 1, "demo@a+guest"), Guest::start(&cluster, 1, "demo@a+rw+guest"));
    writer.must("write -P 1 0 4k");
    csnap(&cluster, "node restart-exporter n1");
    writer.must("read -P 1 0 4k");
    kill_exporter(&cluster);
    writer.expect_refusal(&cluster, "was away");
    csnap(&cluster, "snapshot rename demo@a b");
    Guest::start(&cluster, 1, "demo").must("write -P 2 0 4k");
    csnap(&cluster, "snapshot create demo@a");
    reader.must("read -P 0 0 4k");
}

#[test]
fn a_disowned_guest_returns_only_to_an_unchanged_volume() {
    let cluster = Cluster::start(1);
    let mut guest = Guest::start(&cluster, 1, "demo+reconnect");
    cluster.refused(1, &words("volume disown demo"));
    for is_changed in [false, true] {
        guest.must("write -f -P 1 0 4k");
        kill_exporter(&cluster);
        csnap(&cluster, "volume disown demo");
        wait_until_unowned(&cluster, "demo");
        if is_changed {
            Guest::start(&cluster, 1, "demo").must("write -P 2 0 4k");
        }
    }
    guest.expect_refusal(&cluster, "was away");
}

#[test]
fn a_guest_with_an_id_is_known_without_its_process_unless_its_record_is_damaged() {
    let cluster = Cluster::start(1);
    let open =
        |id| Nbd::open(&cluster.socket(1), &format!("demo+guest={id}")).map_err(|refusal| refusal.message);
    let first = open("a").unwrap();
    assert!(open("b").err().unwrap().contains("guest a on node n1"));
    drop(first);
    wait_until_unowned(&cluster, "demo");
    let _second = open("b").unwrap();
    cluster.refused(1, &words("volume disown demo"));
    assert!(open("a").err().unwrap().contains("was changed"));
    for file in cluster.data().join("n1/state/guests").read_dir().unwrap().flatten() {
        std::fs::write(file.path(), std::fs::read_to_string(file.path()).unwrap().replace("demo", "omed"))
            .unwrap();
    }
    kill_exporter(&cluster);
    assert!(open("b").err().unwrap().contains("is damaged"));
}

#[test]
fn a_migration_ends_at_the_first_write_of_its_destination_and_a_cancelled_one_changes_nothing() {
    let (cluster, export) = (Cluster::start(2), "demo+shared+reconnect");
    for node in [2, 1] {
        let mut source = Guest::start(&cluster, 1, export);
        source.must("write -f -P 1 0 4k");
        Guest::start(&cluster, node, export).must("read -P 1 0 4k");
        source.must("write -f -P 2 0 4k");

        let mut destination = Guest::start(&cluster, node, export);
        destination.must("read -P 2 0 4k");
        source.must("write -f -P 3 0 4k");
        destination.must("write -f -P 4 4k 4k");
        assert!(!health(&cluster).contains(&source.name()), "a source that exits is no fault");
        source.expect_refusal(&cluster, "was away");
        destination.must("read -P 3 0 4k");
        drop((source, destination));
        wait_until_unowned(&cluster, "demo");
    }
}

#[test]
fn a_tool_reads_beside_a_guest_and_writes_only_with_force() {
    for shared in ["", "+shared"] {
        let cluster = Cluster::start(2);
        let open = |node, force| Nbd::open(&cluster.socket(node), &format!("demo{shared}{force}"));
        let mut earlier = open(1, "").unwrap();
        let mut guest = Guest::start(&cluster, 1, &format!("demo{shared}+reconnect"));
        guest.must("write -f -P 1 0 4k");
        let mut forced = open(1, "+force").unwrap();
        for restarts in [false, true] {
            if restarts {
                csnap(&cluster, "node restart-exporter n1");
            }
            for tool in [&mut earlier, &mut open(1, "").unwrap()] {
                assert_eq!((tool.write(0, &[2; 4096]), tool.read(0, 1)), (EPERM, Ok(vec![1])));
            }
            assert_eq!(forced.write(4096, &[3; 4096]), 0);
        }
        guest.must("read -P 3 4k 4k");
        assert!(open(2, "").err().unwrap().message.contains(&guest.name()), "the volume is not handed over");
        drop(guest);
        wait_until("the tool writes", || earlier.write(0, &[2; 4096]) == 0);
    }
}

#[test]
fn no_guest_starts_while_a_tool_writes() {
    let cluster = Cluster::start(1);
    let mut tool = Nbd::must_open(&cluster.socket(1), "demo");
    assert_eq!(tool.write(0, &[1; 4096]), 0);
    assert!(Guest::try_start(&cluster, 1, "demo+reconnect").err().unwrap().contains("is writing demo"));
    assert_eq!(tool.write(0, &[2; 4096]), 0);
    drop(tool);
    Guest::start(&cluster, 1, "demo+reconnect").must("read -P 2 0 4k");
}

#[test]
fn guests_exclude_each_other_under_every_name() {
    let cluster = Cluster::start(1);
    csnap(&cluster, "snapshot create demo@a");
    for export in ["demo+reconnect", "demo+guest=a", "demo+shared+guest=b"] {
        let mut first = Guest::try_over_tcp(&cluster.tcp(), export).unwrap();
        assert!(
            Guest::try_over_tcp(&cluster.tcp(), export).err().unwrap().contains("could be a second guest")
        );
        first.send("close");
        wait_until_unowned(&cluster, "demo");
    }
    let viewer = Guest::start(&cluster, 1, "demo@a+rw+guest");
    assert!(Guest::try_start(&cluster, 1, "demo@a+rw+guest").err().unwrap().contains(&viewer.name()));

    // The exporter knows a virtual machine by the name of its program.
    let machine = cluster.scratch().join("kvm");
    std::os::unix::fs::symlink("/usr/bin/qemu-io", &machine).unwrap();
    let start =
        || Guest::run_program(machine.to_str().unwrap(), &Guest::options(&cluster, 1, "demo"), "demo");
    let mut first = None;
    wait_until("the first machine starts", || first.insert(start()).is_ok());
    assert!(start().err().unwrap().contains("belongs to kvm"));
}

#[test]
fn a_rollback_under_a_guest_needs_consent() {
    let cluster = Cluster::start(1);
    for layout in ["thin", "in-place"] {
        csnap(&cluster, &format!("volume create {layout} --size 4M --layout {layout}"));
        csnap(&cluster, &format!("snapshot create {layout}@a"));
        let mut guest = Guest::start(&cluster, 1, &format!("{layout}+reconnect"));
        guest.must("write -f -P 1 0 4k");
        let rollback = format!("snapshot rollback {layout}@a");
        assert_eq!(code(&cluster, &rollback), "needs_consent");
        assert!(csnap(&cluster, &format!("{rollback} --dry-run")).contains(&guest.name()));
        guest.must("read -P 1 0 4k");
        csnap(&cluster, &format!("{rollback} --force"));
        guest.must("read -P 0 0 4k");
        drop(guest);
        wait_until_unowned(&cluster, layout);
        csnap(&cluster, &rollback);
    }
}

#[test]
fn a_thawed_exporter_asks_before_it_writes() {
    let mut cluster = on_a_shared_file_system();
    cluster.down();
    cluster.configure(&[("client_lease_ms = 15000", "client_lease_ms = 2000")]);
    cluster.up();
    csnap(&cluster, "server move n1");
    csnap(&cluster, "volume create vm --size 4M");
    let mut old = Guest::start(&cluster, 2, "vm+reconnect");
    old.must("write -f -P 1 0 4k");
    let frozen = freeze(&cluster, "n2");
    old.send("write -f -P 3 0 4k");
    wait_until("n2 is fenced", || cluster.run(&words("node fence n2 --fenced")).status.success());
    let mut new = Guest::start(&cluster, 1, "vm+reconnect");
    new.must("write -f -P 2 0 4k");
    frozen.into_iter().for_each(|pid| signal(pid, "CONT"));
    assert!(old.until_prompt().contains("failed"));
    new.must("read -P 2 0 4k");
}

#[test]
fn a_held_volume_does_not_shrink() {
    let cluster = Cluster::start(1);
    Guest::start(&cluster, 1, "demo").must("write -f -P 1 2M 4k");
    wait_until_unowned(&cluster, "demo");
    csnap(&cluster, "volume hold demo");
    assert!(cluster.refused(1, &words("volume resize demo --size 1M --force")).contains("is held"));
    Guest::start(&cluster, 1, "demo").must("read -P 1 2M 4k");
}

/// Each export has a guest on n2 with an unflushed first write.
fn with_guests_on_n2<const N: usize>(exports: [&str; N]) -> (Cluster, [Guest; N]) {
    add_guests_on_n2(replicated::start(), exports)
}

fn on_a_shared_file_system() -> Cluster {
    let mut cluster = Cluster::new(2, Vec::new());
    csnap(&cluster, &format!("pool create --shared {}", cluster.data().join("pool").display()));
    cluster.up();
    cluster
}

fn add_guests_on_n2<const N: usize>(mut cluster: Cluster, exports: [&str; N]) -> (Cluster, [Guest; N]) {
    cluster.down();
    cluster.configure(&[("client_lease_ms = 15000", "client_lease_ms = 2000")]);
    cluster.up();
    csnap(&cluster, "server move n1");
    let guests = exports.map(|export| {
        let name = export.split('+').next().expect("a name");
        csnap(&cluster, &format!("volume create {name} --size 4M --layout thin"));
        csnap(&cluster, &format!("snapshot create {name}@a"));
        let mut guest = Guest::start(&cluster, 2, export);
        guest.must("write -P 1 0 4k");
        guest
    });
    (cluster, guests)
}

fn freeze(cluster: &Cluster, node: &str) -> [u32; 2] {
    let frozen = ["agent_pid", "export_pid"].map(|which| cluster.pid(node, which));
    frozen.into_iter().for_each(|pid| signal(pid, "STOP"));
    frozen
}

#[test]
fn a_fenced_guest_never_writes_again_and_its_neighbour_loses_nothing() {
    let exports = ["taken+reconnect", "moved+shared+reconnect", "spared+reconnect"];
    let (cluster, [mut taken, mut moved, mut spared]) = with_guests_on_n2(exports);
    let frozen = freeze(&cluster, "n2");
    exports[..2].iter().for_each(|export| Guest::start(&cluster, 1, export).must("write -f -P 2 0 4k"));
    frozen.into_iter().for_each(|pid| signal(pid, "CONT"));
    wait_until("the fenced exporter has exited", || !is_alive(frozen[1]));
    spared.must("read -P 1 0 4k");
    taken.expect_refusal(&cluster, "was away");
    moved.expect_refusal(&cluster, "was away");
    exports[..2].iter().for_each(|export| Guest::start(&cluster, 2, export).must("read -P 2 0 4k"));
}

#[test]
fn a_fence_alone_stops_only_a_guest_that_lost_writes() {
    let (cluster, [mut flushed, mut unflushed]) =
        add_guests_on_n2(on_a_shared_file_system(), ["flushed+reconnect", "unflushed+reconnect"]);
    flushed.must("write -f -P 1 0 4k");
    let frozen = freeze(&cluster, "n2");
    wait_until("n2 is fenced", || cluster.run(&words("node fence n2 --fenced")).status.success());
    frozen.into_iter().for_each(|pid| signal(pid, "CONT"));
    flushed.must("write -f -P 2 0 4k");
    unflushed.expect_refusal(&cluster, "lost unflushed writes");
    wait_until("the history has the loss", || csnap(&cluster, "history").contains("lost writes"));
    Guest::start(&cluster, 2, "unflushed+reconnect").must("write -f 0 4k");
}

#[test]
fn one_fence_serves_a_group_snapshot_and_bars_only_a_tool_whose_volume_has_changed() {
    let (cluster, [_a, _b, mut tool, mut bystander, mut replaced]) =
        with_guests_on_n2(["a+reconnect", "b+reconnect", "plain", "other", "rebuilt"]);
    tool.must("write -f -P 1 0 4k");
    bystander.must("write -f -P 1 0 4k");
    let [agent, exporter] = freeze(&cluster, "n2");
    wait_until("the snapshots exist", || {
        cluster.run(&words("snapshot create a@g b@g --force")).status.success()
    });
    Guest::start(&cluster, 1, "plain").must("write -f -P 2 0 4k");
    csnap(&cluster, "volume delete rebuilt --recursive");
    csnap(&cluster, "volume create rebuilt --size 4M");
    signal(exporter, "KILL"); // It never learns of the fence.
    signal(agent, "CONT");
    for barred in [&mut tool, &mut replaced] {
        barred.send("write -f -P 9 0 4k");
        assert!(barred.until_prompt().contains("Input/output error"));
        barred.expect_in_health(&cluster, "was fenced");
    }
    bystander.must("read -P 1 0 4k");
    Guest::start(&cluster, 2, "plain").must("read -P 2 0 4k");
}

#[test]
fn a_fence_bars_remote_clients_without_an_id_even_after_a_reboot() {
    let (cluster, []) = with_guests_on_n2([]);
    csnap(&cluster, "server move n2");
    let address = cluster.tcp();
    let clients = [("a", "a"), ("b", "b"), ("c", "c+reconnect")].map(|(volume, export)| {
        csnap(&cluster, &format!("volume create {volume} --size 4M"));
        (volume, export, Guest::try_over_tcp(&address, export).unwrap())
    });
    let [agent, exporter] = freeze(&cluster, "n1");
    let overwrite = |volume| Guest::start(&cluster, 2, &format!("{volume}+force")).must("write -f -P 2 0 4k");
    overwrite("a");
    signal(exporter, "KILL");
    pretend_reboot(&cluster);
    signal(agent, "CONT");
    wait_until("a reader has come and gone", || {
        Guest::try_over_tcp(&address, "b").is_ok_and(|mut reader| {
            reader.send("close");
            reader.until_prompt().ends_with('>')
        })
    });
    overwrite("b");
    // The guest lost no write, so it has kept its volume.
    assert!(Guest::try_start(&cluster, 2, "c+force").is_err());
    for (volume, export, _) in &clients[..2] {
        wait_until("it is barred", || {
            Guest::try_over_tcp(&address, export).err().unwrap().contains("cannot go on")
        });
        csnap(&cluster, &format!("volume disown {volume}"));
        Guest::try_over_tcp(&address, export).unwrap().must("read -P 2 0 4k");
    }
}

#[test]
fn neither_a_tool_nor_a_snapshot_stops_the_guest_of_a_lost_node() {
    let (cluster, [mut guest, mut movable, _tool]) =
        with_guests_on_n2(["vm+reconnect", "mv+shared+reconnect", "unowned"]);
    let frozen = freeze(&cluster, "n2");
    wait_until("the lease has expired", || {
        csnap(&cluster, "snapshot create vm@b --dry-run").contains(&guest.name())
    });
    assert_eq!(code(&cluster, "snapshot create vm@b"), "needs_consent");
    for (export, owner) in [("vm", &guest), ("mv+shared", &movable)] {
        assert!(Nbd::open(&cluster.socket(1), export).err().unwrap().message.contains(&owner.name()));
    }
    assert!(Nbd::must_open(&cluster.socket(1), "unowned").read(0, 4096).is_err());
    assert!(!csnap(&cluster, "history").contains("node fence"));
    frozen.into_iter().for_each(|pid| signal(pid, "CONT"));
    guest.must("read -P 1 0 4k");
    movable.must("read -P 1 0 4k");
    assert!(is_alive(frozen[1]));
}

#[test]
fn a_cut_off_guest_returns_to_a_volume_that_was_only_read() {
    let (cluster, [mut guest]) = with_guests_on_n2(["vm+reconnect"]);
    guest.must("write -f -P 1 0 4k");
    let frozen = freeze(&cluster, "n2");
    Guest::start(&cluster, 1, "vm+force").must("read -P 1 0 4k");
    frozen.into_iter().for_each(|pid| signal(pid, "CONT"));
    guest.must("write -f -P 2 0 4k");
}

#[test]
fn a_guest_whose_volume_was_replaced_gets_errors_and_can_unplug_the_disk() {
    let cluster = Cluster::start(1);
    let mut guest = Guest::start(&cluster, 1, "demo+reconnect");
    kill_exporter(&cluster);
    csnap(&cluster, "volume disown demo");
    wait_until_unowned(&cluster, "demo");
    csnap(&cluster, "volume delete demo");
    guest.expect_refusal(&cluster, "was away");
    csnap(&cluster, "volume create demo --size 1G");
    csnap(&cluster, "node restart-exporter n1");
    guest.expect_refusal(&cluster, "was away");
    guest.send("close");
    guest.until_prompt();
    csnap(&cluster, "volume disown demo");
    wait_until("health is silent", || !health(&cluster).contains(&guest.name()));

    guest.send(&format!("open {}", Guest::options(&cluster, 1, "demo+guest=second+reconnect")));
    guest.until_prompt();
    guest.must("read -P 0 0 4k");
}

#[test]
fn a_disk_that_may_have_been_replugged_gets_neither_volume_of_its_name() {
    let cluster = Cluster::start(1);
    let _unplugged = Nbd::must_open(&cluster.socket(1), "demo+guest");
    kill_exporter(&cluster);
    csnap(&cluster, "volume rename demo old");
    csnap(&cluster, "volume create demo --size 1G");
    assert!(
        Nbd::open(&cluster.socket(1), "demo+guest").err().unwrap().message.contains("has an earlier demo")
    );
    Nbd::must_open(&cluster.socket(1), "demo+guest=new");
}

#[test]
fn a_vhost_user_disk_that_stayed_away_may_have_been_replugged_too() {
    let cluster = Cluster::start(1);
    let socket = ask(&cluster, "qemu --vhost-user demo")["socket"].as_str().unwrap().to_owned();
    let _unplugged = Frontend::connect(&cluster, "demo");
    kill_exporter(&cluster);
    csnap(&cluster, "volume rename demo old");
    csnap(&cluster, "volume create demo --size 1G");
    std::thread::sleep(std::time::Duration::from_secs(6)); // A QEMU would have reconnected by now.
    kill_exporter(&cluster);
    let _plugged = UnixStream::connect(socket).unwrap();
    wait_until("health names the guest", || health(&cluster).contains("has an earlier demo"));
}

#[test]
fn a_guest_that_opened_a_disk_twice_keeps_it_until_it_has_closed_both() {
    let cluster = Cluster::start(1);
    let open = || Nbd::must_open(&cluster.socket(1), "demo+reconnect");
    let reopen_and_close_each = |idle: Option<Nbd>| {
        drop(open());
        assert!(Guest::try_start(&cluster, 1, "demo+reconnect").is_err());
        drop(idle);
        drop(open());
        wait_until_unowned(&cluster, "demo");
    };
    let both = [open(), open()];
    kill_exporter(&cluster);
    drop(both);
    reopen_and_close_each(None);
    // The second is opened only after the first has broken.
    let first = open();
    kill_exporter(&cluster);
    reopen_and_close_each(Some(first));
}

#[test]
fn another_client_with_its_id_does_not_make_the_node_forget_an_idle_guest() {
    let (cluster, export) = (Cluster::start(1), "demo+guest=a+reconnect");
    let _idle = Guest::start(&cluster, 1, export);
    kill_exporter(&cluster);
    let mut visitor = Guest::start(&cluster, 1, export);
    visitor.send("close");
    wait_until_unowned(&cluster, "demo");
    Guest::start(&cluster, 1, "demo").must("write -P 2 0 4k");
    assert!(Nbd::open(&cluster.socket(1), export).err().unwrap().message.contains("was changed"));
}

#[test]
fn a_reused_id_never_leads_to_an_earlier_volume() {
    let (cluster, export) = (Cluster::start(1), "demo+guest=a");
    let replace_volume = |keep_as| {
        wait_until_unowned(&cluster, "demo");
        csnap(&cluster, &format!("volume rename demo {keep_as}"));
        csnap(&cluster, "volume create demo --size 1G");
    };
    let mut closed = Guest::start(&cluster, 1, export);
    closed.must("write -P 1 0 4k");
    csnap(&cluster, "node restart-exporter n1");
    closed.send("close");
    replace_volume("first");
    Guest::start(&cluster, 1, export).must("read -P 0 0 4k"); // It is killed.
    replace_volume("second");
    assert!(Guest::try_start(&cluster, 1, export).err().unwrap().contains("has an earlier demo"));
    assert!(health(&cluster).contains("has an earlier demo"));
}

#[test]
fn a_guest_behind_a_proxy_does_not_return_to_a_changed_volume() {
    let cluster = Cluster::start(1);
    let connect = || {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let exporter = format!("UNIX-CONNECT:{}", cluster.socket(1).display());
        let mut proxy =
            Command::new("socat").args(["FD:0", &exporter]).stdin(OwnedFd::from(theirs)).spawn().unwrap();
        let refusal = Nbd::negotiate(ours, "demo+reconnect").unwrap().err();
        proxy.wait().unwrap();
        refusal.map(|refusal| refusal.message)
    };
    assert_eq!([connect(), connect()], [None, None]);
    assert_eq!(Nbd::must_open(&cluster.socket(1), "demo").write(0, &[1; 512]), 1, "the guest may return");
    std::thread::sleep(csnap_proto::binding::UNSEEN_GUEST_TIMEOUT);
    wait_until_unowned(&cluster, "demo");
    Guest::start(&cluster, 1, "demo").must("write -P 2 0 4k");
    assert!(connect().unwrap().contains("csnap volume disown demo"));
    csnap(&cluster, "volume disown demo");
    assert_eq!(connect(), None);
}

#[test]
fn a_remote_guest_outlives_an_orderly_reboot_of_its_node_but_not_a_power_loss() {
    let cluster = Cluster::start_in_directory(1);
    csnap(&cluster, "volume create other --size 4M");
    let (address, exports) = (cluster.tcp(), ["demo+reconnect", "other+guest=a+reconnect"]);
    let mut guests = Vec::from(exports.map(|export| Guest::try_over_tcp(&address, export).unwrap()));
    for (end, is_served) in [("TERM", true), ("KILL", false)] {
        let [agent, exporter] = ["agent_pid", "export_pid"].map(|which| cluster.pid("n1", which));
        signal(agent, "STOP");
        signal(exporter, end);
        wait_until("the exporter has exited", || !is_alive(exporter));
        pretend_reboot(&cluster);
        signal(agent, "CONT");
        for export in exports {
            wait_until("the guest has its answer", || match Guest::try_over_tcp(&address, export) {
                Ok(guest) => {
                    guests.push(guest);
                    assert!(is_served, "{export} may have lost writes");
                    true
                }
                Err(why) => !is_served && why.contains("rebooted"),
            });
        }
    }
}

#[test]
fn on_a_replicated_pool_a_remote_guest_outlives_a_power_loss_of_its_node() {
    let cluster = replicated::start();
    let address = cluster.tcp();
    let mut guest = Guest::try_over_tcp(&address, "demo+reconnect").unwrap();
    guest.must("write -P 1 0 4k");
    let [agent, exporter] = freeze(&cluster, "n1");
    signal(exporter, "KILL");
    wait_until("the exporter has exited", || !is_alive(exporter));
    pretend_reboot(&cluster);
    signal(agent, "CONT");
    wait_until("the guest is served", || {
        Guest::try_over_tcp(&address, "demo+reconnect").map(|mut back| back.must("read -P 1 0 4k")).is_ok()
    });
}

#[test]
fn a_movable_guest_whose_connection_broke_keeps_its_volume_until_it_has_migrated() {
    let cluster = Cluster::start(2);
    let start = |node, id| Guest::try_start(&cluster, node, &format!("demo+shared+guest={id}"));
    let settle = || std::thread::sleep(std::time::Duration::from_secs(2)); // The exporter tells the server.
    start(1, "a").unwrap().must("write -f -P 1 0 4k");
    settle();
    for node in [1, 2] {
        assert!(start(node, "b").err().unwrap().contains("volume disown demo"));
    }

    let mut source = start(1, "a").unwrap();
    drop(start(2, "b").unwrap());
    source.must("write -f -P 2 0 4k");
    let mut destination = start(2, "b").unwrap();
    destination.must("read -P 2 0 4k");
    destination.must("write -f -P 3 0 4k");
    drop(source);
    settle();
    // QEMU would repeat a refused handshake forever, and could not exit.
    let mut former = start(1, "a").unwrap();
    former.send("write -f -P 9 0 4k");
    assert!(former.until_prompt().contains("Input/output error"));
    destination.must("read -P 3 0 4k");
}

#[test]
fn a_co_owner_ends_a_guest_whose_exporter_is_stopped_only_by_writing() {
    let (cluster, [mut guest]) = with_guests_on_n2(["vm+shared+reconnect"]);
    let mut partner = Guest::start(&cluster, 1, "vm+shared+reconnect");
    for command in ["read -P 2 0 4k", "write -f -P 3 0 4k"] {
        guest.must("write -f -P 2 0 4k");
        let [agent, exporter] = ["agent_pid", "export_pid"].map(|which| cluster.pid("n2", which));
        signal(agent, "STOP");
        signal(exporter, "TERM");
        std::thread::sleep(std::time::Duration::from_secs(6)); // The lease must expire.
        partner.must(command);
        signal(agent, "CONT");
    }
    guest.expect_refusal(&cluster, "was away");
    partner.must("read -P 3 0 4k");
}
