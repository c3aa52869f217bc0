//! `receive`, `volume move` and `restore` are killed, or their pool fills, at each step. A step is a message that the command sends.
//!
//! A run tries every twelfth step, or more with `CSNAP_SCALE`, from a random one on. Needs root.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use super::data::noise;
use super::install::Hosts;
use super::scripts::words;
use super::user::write_secret;
use csnap_processes::cluster::{binary, scaled, signal, wait_until};
use csnap_processes::disk::Disk;
use csnap_processes::programs::{must, path};

const SIZE: usize = 3 << 20;

/// What a pool's data files may take beyond their data: checksums, lengths, and the file system's own blocks.
const SLACK: usize = 512 << 10;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    Fill,
}

/// The default pool has `v@a` and `v@b`. The pool `small` is on a disk of its own.
struct Site {
    hosts: Hosts,
    disk: Disk,
}

impl Site {
    fn new(test: &str) -> Self {
        let hosts = Hosts::new(test);
        let site = Self { disk: Disk::mount(&hosts.root("image"), 192 << 20, &hosts.root("disk")), hosts };
        site.csnap("cluster init --pool pool --out ca n1=10.77.0.1");
        site.hosts.install("n1");
        site.csnap("pool add small --pool disk/pool");
        for (seed, name) in [(1, "a"), (2, "b")] {
            std::fs::write(site.hosts.root(name), noise(seed, SIZE)).expect("it works");
        }
        site.create("v");
        site
    }

    fn csnap(&self, line: &str) -> String {
        self.hosts.must("n1", line)
    }

    /// A killed process keeps its attachments until its agent has told the server.
    fn soon(&self, line: &str) {
        wait_until(line, || self.hosts.csnap("n1", line).inspect_err(|error| eprintln!("{error}")).is_ok());
    }

    fn create(&self, volume: &str) {
        self.csnap(&format!("volume create {volume} --from a"));
        self.csnap(&format!("snapshot create {volume}@a"));
        must(
            "nbdcopy",
            &["--flush", path(&self.hosts.root("b")), self.csnap(&format!("attach {volume}")).trim()],
        );
        self.csnap(&format!("snapshot create {volume}@b"));
    }

    fn send(&self, what: &str) -> PathBuf {
        let mut send = self.command(&binary());
        let file = self.hosts.root(what);
        assert!(
            send.args(["send", what])
                .stdout(File::create(&file).expect("it works"))
                .status()
                .expect("it works")
                .success()
        );
        file
    }

    fn command(&self, program: &Path) -> std::process::Command {
        let mut command = self.hosts.network.command("n1", program);
        command.current_dir(self.hosts.root("")).env("CSNAP_DIR", self.hosts.run_dir("n1"));
        command
    }

    fn receive(&self, line: &str, stream: &Path) {
        wait_until(line, || {
            self.command(&binary())
                .args(words(line))
                .stdin(File::open(stream).expect("it works"))
                .status()
                .expect("it works")
                .success()
        });
    }

    fn has(&self, pool: &str, target: &str) -> bool {
        let kind = if target.contains('@') { "snapshot" } else { "volume" };
        self.hosts.csnap("n1", &format!("--pool-name {pool} {kind} show {target}")).is_ok()
    }

    fn assert_content(&self, pool: &str, target: &str, image: &str) {
        let uri = self.csnap(&format!("--pool-name {pool} attach {target}"));
        must("qemu-img", &["compare", "-f", "raw", "-F", "raw", uri.trim(), path(&self.hosts.root(image))]);
    }

    fn wait_for_space(&self, data_bytes: usize) {
        let pool = self.hosts.root("disk/pool");
        wait_until(&format!("the pool is down to {data_bytes} bytes of data"), || {
            let du = std::process::Command::new("du")
                .args(["-sB1", "head"])
                .current_dir(&pool)
                .output()
                .expect("it works");
            let used =
                String::from_utf8_lossy(&du.stdout).split('\t').next().expect("it works").parse::<usize>();
            used.expect("it works") <= data_bytes + SLACK
        });
    }

    fn empty_the_small_pool(&self, volume: &str) {
        self.soon(&format!("--pool-name small volume delete {volume} --recursive --now --if-exists"));
        self.wait_for_space(0);
        wait_until("no draft is left", || self.csnap("--pool-name small --json volume list").trim() == "[]");
    }

    /// Runs a command, and causes the fault after its `step`th message. Returns whether it got that far.
    fn run_with(&self, line: &str, stream: Option<&Path>, fault: Fault, step: u32) -> bool {
        let (log, mut strace) = (self.hosts.root("strace.log"), self.command(Path::new("strace")));
        std::fs::write(&log, "").expect("it works");
        let inject = format!("--inject=sendto,writev:signal=STOP:when={step}");
        strace.args(["-f", "--trace=sendto,writev", "--status=none", &inject, "-o"]).arg(&log);
        strace.arg(binary()).args(words(line));
        let mut child = strace
            .stdin(stream.map_or(Stdio::null(), |file| File::open(file).expect("it works").into()))
            .spawn()
            .expect("it works");
        let mut has_struck = false;
        wait_until(&format!("{line} ends after {fault:?} at step {step}"), || {
            let seen = std::fs::read_to_string(&log).expect("it works");
            if let Some(stop) = seen.lines().find(|line| line.contains("stopped by SIGSTOP")) {
                let pid = stop.split(' ').next().expect("it works");
                match (std::mem::replace(&mut has_struck, true), fault) {
                    (false, Fault::Kill) => signal(pid.parse().expect("it works"), "KILL"),
                    (false, Fault::Fill) => self.disk.take_all("ballast"),
                    // Each thread and each call has its own count, so the process may stop again, unless it has ended.
                    (true, _) => drop(std::process::Command::new("kill").args(["-CONT", pid]).output()),
                }
            }
            child.try_wait().expect("it works").is_some()
        });
        assert!(has_struck || child.wait().expect("it works").success(), "{line} failed by itself");
        if has_struck && fault == Fault::Fill {
            self.disk.give_back("ballast");
        }
        has_struck
    }
}

/// Calls `round` for each fault and step, until the command has no such step.
fn at_each_step(mut round: impl FnMut(Fault, u32) -> bool) {
    let stride = 12_u32.div_ceil(scaled(1));
    for fault in [Fault::Kill, Fault::Fill] {
        let steps = (1 + std::process::id() % stride..).step_by(stride as usize);
        let rounds =
            steps.inspect(|step| println!("{fault:?} at step {step}")).take_while(|step| round(fault, *step));
        assert!(rounds.count() > 0, "the command has no steps");
    }
}

#[test]
fn a_new_volume_is_received_completely_or_not_at_all() {
    let site = Site::new("whole");
    let stream = site.send("v@a");
    at_each_step(|fault, step| {
        let has_struck = site.run_with("--pool-name small receive w", Some(&stream), fault, step);
        wait_until("it is complete, or gone", || site.has("small", "w@a") || !site.has("small", "w"));
        if site.has("small", "w@a") {
            site.assert_content("small", "w", "a");
        }
        site.empty_the_small_pool("w");
        has_struck
    });
}

fn receive_increments(layout: &str) {
    let site = Site::new(&layout[..2]);
    let (whole, changes, line) = (site.send("v@a"), site.send("v@a..b"), "--pool-name small receive w");
    at_each_step(|fault, step| {
        site.receive(&format!("{line} --layout {layout}"), &whole);
        let has_struck = site.run_with(line, Some(&changes), fault, step);
        if layout == "thin" && !site.has("small", "w@b") {
            // The last request of a killed command may still be on its way.
            site.soon("--pool-name small snapshot create w@now");
            let is_complete = site.has("small", "w@b");
            site.assert_content("small", "w", if is_complete { "b" } else { "a" });
            site.wait_for_space(if is_complete { 2 * SIZE } else { SIZE });
        }
        site.assert_content("small", "w@a", "a");
        site.receive(line, &changes);
        for (target, image) in [("w@a", "a"), ("w@b", "b"), ("w", "b")] {
            site.assert_content("small", target, image);
        }
        site.empty_the_small_pool("w");
        has_struck
    });
}

#[test]
fn a_thin_volume_takes_an_increment_completely_or_not_at_all() {
    receive_increments("thin");
}

#[test]
fn an_in_place_volume_keeps_its_snapshots_and_takes_the_increment_again() {
    receive_increments("in-place");
}

#[test]
fn a_move_keeps_a_snapshot_whose_name_only_begins_like_a_marker() {
    let site = Site::new("named");
    site.csnap("snapshot create v@csnap-move-mine");
    site.soon("volume move v --to small");
    site.assert_content("small", "v@csnap-move-mine", "b");
}

#[test]
fn a_repeated_move_ends_with_the_volume_in_one_pool() {
    let site = Site::new("moved");
    at_each_step(|fault, step| {
        wait_until("v is detached", || site.csnap("--json volume show v").contains(r#""attached":[]"#));
        let has_struck = site.run_with("volume move v --to small", None, fault, step);
        for pool in ["default", "small"].into_iter().filter(|pool| site.has(pool, "v")) {
            site.assert_content(pool, "v@a", "a");
            site.assert_content(pool, "v", "b");
        }
        site.soon("volume move v --to small");
        for (target, image) in [("v@a", "a"), ("v@b", "b"), ("v", "b")] {
            site.assert_content("small", target, image);
        }
        site.wait_for_space(2 * SIZE);
        wait_until("the source is gone", || site.csnap("--json volume list").trim() == "[]");
        site.empty_the_small_pool("v");
        site.create("v");
        has_struck
    });
}

#[test]
fn a_deleted_volume_leaves_no_unfinished_copy_behind() {
    let site = Site::new("left");
    let (whole, changes) = (site.send("v@a"), site.send("v@a..b"));
    site.receive("--pool-name small receive w --layout in-place", &whole);
    File::options().write(true).open(&changes).unwrap().set_len(SIZE as u64 - 1).unwrap();
    let mut receive = site.command(&binary());
    receive.args(words("--pool-name small receive w")).stdin(File::open(&changes).unwrap());
    assert!(!receive.status().unwrap().success());
    assert!(site.csnap("--pool-name small volume list").contains("receiving-w"));
    site.empty_the_small_pool("w");

    let (line, has_copy) =
        ("volume move v --to small", || site.csnap("--pool-name small volume list").contains("moving"));
    let is_cut_short = |step| {
        wait_until("v is detached", || site.csnap("--json volume show v").contains(r#""attached":[]"#));
        assert!(site.run_with(line, None, Fault::Kill, step));
        has_copy()
    };
    (1..).step_by(8).any(is_cut_short);
    site.soon("volume delete v --recursive --now");
    wait_until("the copy is gone", || site.hosts.csnap("n1", line).is_err() && !has_copy());
    site.wait_for_space(0);
}

#[test]
fn a_restored_volume_appears_complete_or_not_at_all() {
    let site = Site::new("restored");
    write_secret(&site.hosts.root("passphrase"), "secret");
    site.csnap("repo init r repo --passphrase-file passphrase");
    site.csnap("backup v@b --repo r");
    let line = "--pool-name small restore v@b --repo r --as w";
    at_each_step(|fault, step| {
        let has_struck = site.run_with(line, None, fault, step);
        wait_until("it is restored", || site.has("small", "w") || site.hosts.csnap("n1", line).is_ok());
        site.assert_content("small", "w", "b");
        site.wait_for_space(SIZE);
        site.empty_the_small_pool("w");
        has_struck
    });
}
