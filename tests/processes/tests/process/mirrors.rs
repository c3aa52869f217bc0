//! Two clusters of one host each: `n1` with a directory pool, and `n2` with the pool that a test chooses. Needs root.

use std::time::Duration;

use serde_json::{Value, json};

use super::data::noise;
use super::encryption::{MARK, search};
use super::install::Hosts;
use super::namespaces::Cut;
use super::pools::qemu_io;
use super::user::write_secret;
use csnap_processes::cluster::wait_until;
use csnap_processes::disk::Disk;
use csnap_processes::programs::{must, path};
use csnap_processes::strace::Strace;
use csnap_processes::writer::Writer;

struct Sites(Hosts);

impl Sites {
    fn start(hosts: Hosts, second_pool: &str) -> Self {
        hosts.must("n1", "cluster init --pool pool --out ca n1=10.77.0.1");
        hosts.install("n1");
        hosts.must("n2", &format!("cluster init {second_pool} --out ca2 n2=10.77.0.2"));
        hosts.must("n2", "cluster install ca2/n2.bundle --root n2");
        Self(hosts)
    }

    fn must(&self, host: &str, line: &str) -> String {
        self.0.must(host, line)
    }

    fn refuses(&self, host: &str, line: &str, why: &str) {
        let error = self.0.csnap(host, line).expect_err(line);
        assert!(error.contains(why), "{line}: {error}");
    }

    fn json(&self, host: &str, line: &str) -> Value {
        serde_json::from_str(&self.must(host, &format!("--json {line}"))).expect("JSON")
    }

    fn pair(&self, options: &str) {
        write_secret(&self.0.root("token"), &self.must("n1", "mirror token dr vm-*"));
        self.must("n2", &format!("mirror add dr token {options}"));
    }

    fn row(&self, host: &str, volume: &str) -> Value {
        let Ok(list) = self.0.csnap(host, "--json mirror list") else { return Value::Null };
        let list: Value = serde_json::from_str(&list).expect("JSON");
        list[0]["volumes"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|it| it["name"] == volume)
            .cloned()
            .unwrap_or_default()
    }

    fn wait_for(&self, host: &str, volume: &str, key: &str, value: &str) {
        wait_until(&format!("the {key} of {volume} on {host} is {value}"), || {
            self.row(host, volume)[key] == value
        });
    }

    fn io(&self, host: &str, target: &str, command: &str) {
        qemu_io(&self.0, host, "default", target, command);
    }

    /// Waits for a run that began after this call, and returns its snapshot.
    fn fresh_copy(&self, host: &str, volume: &str) -> String {
        let began = std::time::Instant::now();
        let mut row = Value::Null;
        wait_until(&format!("{host} has a new run of {volume}"), || {
            let waited = began.elapsed().as_secs_f64();
            row = self.row(host, volume);
            row["lag_seconds"].as_f64().is_some_and(|lag| lag + 0.5 < waited)
        });
        row["snapshot"].as_str().expect("a name").to_owned()
    }

    fn assert_same(&self, (host, target): (&str, &str), (other_host, other): (&str, &str)) {
        let [one, other] =
            [(host, target), (other_host, other)].map(|(host, it)| self.must(host, &format!("attach {it}")));
        must("qemu-img", &["compare", "-f", "raw", "-F", "raw", one.trim(), other.trim()]);
    }

    fn assert_copied(&self, volume: &str) {
        self.assert_same(("n1", volume), ("n2", &self.fresh_copy("n2", volume)));
    }

    fn snapshots(&self, host: &str, volume: &str) -> usize {
        self.json(host, &format!("snapshot list {volume}")).as_array().expect("a list").len()
    }
}

#[test]
fn copies_follow_what_happens_to_their_primaries() {
    let sites = Sites::start(Hosts::new("follow"), "--replicated /var/lib/csnap/replica");
    sites.must("n1", "volume create vm-template --size 8M --label tier=gold");
    sites.io("n1", "vm-template", "write -P 1 0 4M");
    sites.must("n1", "snapshot create vm-template@base");
    sites.must("n1", "clone vm-template@base vm-1");
    sites.must("n1", "volume create other --size 1M");
    sites.io("n1", "vm-1", "write -P 2 1M 64k");
    sites.pair("--every 1s --keep 20");
    sites.assert_copied("vm-1");
    assert!(sites.must("n2", "volume show vm-1").contains("vm-template@base"), "a clone stays a clone");
    assert_eq!(sites.json("n2", "volume show vm-template")["labels"]["tier"], "gold");
    sites.refuses("n2", "volume show other", "other");
    sites.refuses("n2", "volume resize vm-1 --size 16M", "is a copy");
    sites.refuses("n2", "snapshot create vm-1@x", "is a copy");

    sites.must("n1", "snapshot create vm-1@before");
    sites.must("n1", "volume resize vm-1 --size 16M");
    sites.io("n1", "vm-1", "write -P 3 12M 1M");
    sites.io("n1", "vm-1", "discard 0 2M");
    sites.must("n1", "volume limit vm-1 --iops 9000");
    sites.assert_copied("vm-1");
    assert!(sites.must("n2", "volume show vm-1").contains("9000"));
    sites.assert_same(("n1", "vm-1@before"), ("n2", "vm-1@before"));
    sites.must("n1", "snapshot rollback vm-1@before");
    sites.assert_copied("vm-1");
    sites.must("n1", "volume rename vm-1 renamed");
    sites.must("n1", "volume create vm-1 --size 1M");
    sites.io("n1", "vm-1", "write -P 4 0 4k");
    sites.assert_copied("renamed");
    sites.assert_copied("vm-1");

    let run = sites.fresh_copy("n2", "renamed");
    sites.refuses("n2", &format!("snapshot rename {run} good"), "snapshot hold");
    sites.must("n2", &format!("snapshot hold {run}"));
    sites.must("n2", "clone renamed rehearsal");
    sites.io("n2", "rehearsal", "write -P 5 0 4k");
    sites.must("n1", "volume delete vm-1 --recursive");
    sites.wait_for("n2", "vm-1", "state", "source-deleted");
    assert!(sites.must("n2", "metrics").contains(r#"csnap_mirror_lag_seconds{mirror="dr",volume="renamed""#));
    assert!(sites.snapshots("n1", "vm-template") <= 3);

    sites.must("n2", "mirror remove dr vm-template");
    wait_until("the first site has taken it out", || sites.row("n1", "vm-template").is_null());
    sites.must("n2", "volume rename vm-template former");
    sites.must("n1", "mirror set dr vm-* vm-template");
    sites.assert_copied("vm-template");

    sites.must("n2", "mirror set dr --rate 32K");
    std::fs::write(sites.0.root("data"), noise(1, 8 << 20)).unwrap();
    must("nbdcopy", &["--flush", path(&sites.0.root("data")), sites.must("n1", "attach vm-template").trim()]);
    wait_until("a transfer runs", || sites.row("n2", "vm-template")["progress"].is_object());
    sites.must("n1", "mirror remove dr");
    wait_until("the second site has ended the mirror", || sites.json("n2", "mirror list") == json!([]));
    sites.io("n2", "vm-template", "read -P 1 0 4M");
    assert_eq!(sites.snapshots("n1", "vm-template"), 1);
    sites.assert_same(("n1", "renamed"), ("n2", "renamed"));
    sites.io("n2", "renamed", "write -P 6 0 4k");
}

#[test]
fn the_sites_switch_and_fail_over_with_either_layout() {
    let sites = Sites::start(Hosts::new("switch"), "--pool second");
    sites.must("n1", "volume create vm-thin --size 4M");
    sites.must("n1", "volume create vm-flat --size 4M --layout in-place");
    let write = |host, byte: u8| {
        ["vm-thin", "vm-flat"].map(|it| sites.io(host, it, &format!("write -P {byte} {byte}00k 8k")))
    };
    write("n1", 1);
    sites.pair("--every 1h");
    sites.wait_for("n2", "vm-thin", "state", "ok");
    sites.wait_for("n2", "vm-flat", "state", "ok");
    sites.refuses("n2", "mirror promote dr", "--force");
    let guest = Writer::start(&sites.0.run_dir("n1").join("nbd.sock"), "vm-thin", 16);
    sites.refuses("n1", "mirror demote dr", "vm-thin");
    guest.stop_and_verify();

    sites.0.network.cut("n1", Cut::Both);
    write("n1", 2);
    assert!(sites.must("n2", "mirror promote dr --force").contains("the data is up to"));
    write("n2", 3);
    sites.0.network.heal("n1", Cut::Both);
    sites.0.stop(&["n1", "n2"]);
    sites.0.boot("n1");
    sites.0.boot("n2");
    for host in ["n1", "n2"] {
        wait_until("two primaries are reported", || sites.0.health(host).contains("two primaries"));
    }
    for reversed in sites.json("n1", "mirror reverse dr")["reversed"].as_array().unwrap() {
        sites.io("n1", reversed["kept"].as_str().unwrap(), "read -P 2 200k 8k");
    }
    wait_until("the contest has ended", || !sites.0.health("n2").contains("two primaries"));

    write("n2", 4);
    sites.must("n2", "mirror demote dr");
    sites.refuses("n2", "mirror promote dr", "--force");
    assert!(sites.must("n1", "mirror promote dr").contains("with every write"));
    for volume in ["vm-thin", "vm-flat"] {
        for (byte, offset) in [(1, 1), (0, 2), (3, 3), (4, 4)] {
            sites.io("n1", volume, &format!("read -P {byte} {offset}00k 8k"));
        }
        sites.wait_for("n2", volume, "role", "copy");
    }
    write("n1", 5);
    sites.must("n2", "mirror set dr --every 1s --keep 20");
    sites.assert_copied("vm-flat");

    sites.must("n1", "mirror demote dr");
    sites.must("n2", "mirror promote dr");
    sites.wait_for("n1", "vm-flat", "role", "copy");
    sites.must("n1", "mirror set dr --every 1s --keep 20");
    sites.must("n2", "mirror remove dr vm-thin");
    wait_until("the first site has taken it out", || sites.row("n1", "vm-thin").is_null());
    sites.must("n1", "volume rename vm-thin former");
    sites.must("n2", "mirror set dr vm-* vm-thin");
    sites.wait_for("n1", "vm-thin", "state", "ok");
    sites.must("n3", "cluster init --pool third --out ca3 n3=10.77.0.3");
    sites.must("n3", "cluster install ca3/n3.bundle --root n3");
    write_secret(&sites.0.root("token"), &sites.must("n1", "mirror token dr"));
    sites.refuses("n3", "mirror add dr token", "it has copies");
}

#[test]
fn a_transfer_resumes_after_a_restart_and_waits_for_space() {
    let hosts = Hosts::new("resume");
    let disk = Disk::mount(&hosts.root("image"), 192 << 20, &hosts.root("disk"));
    let sites = Sites::start(hosts, "--pool disk/pool");
    std::fs::write(sites.0.root("data"), noise(1, 16 << 20)).unwrap();
    sites.must("n1", "volume create vm-1 --from data");
    sites.pair("--every 2s --keep 20 --rate 1M");
    let arrived = || sites.row("n2", "vm-1")["progress"]["done_bytes"].as_u64().unwrap_or(0);
    for host in ["n1", "n2"] {
        let before = arrived();
        wait_until("a part has arrived", || arrived() > before + (2 << 20));
        let before = arrived();
        sites.0.stop(&[host]);
        sites.0.boot(host);
        wait_until("the transfer goes on", || {
            let now = arrived();
            assert!(now == 0 || now >= before, "it began again");
            now > before
        });
    }
    sites.refuses("n2", "mirror promote dr --force", "no copy of dr is complete");
    sites.must("n2", "mirror set dr --rate 0");
    sites.assert_copied("vm-1");

    disk.take_all("ballast");
    std::fs::write(sites.0.root("data"), noise(2, 16 << 20)).unwrap();
    must("nbdcopy", &["--flush", path(&sites.0.root("data")), sites.must("n1", "attach vm-1").trim()]);
    std::thread::sleep(Duration::from_secs(5));
    assert!(sites.snapshots("n1", "vm-1") <= 2, "a mirror that is stuck pins its base and one run");
    wait_until("the full pool is reported", || sites.0.health("n1").contains("space"));
    disk.give_back("ballast");
    sites.assert_copied("vm-1");

    sites.must("n2", "mirror set dr --every 1s --keep 1 --keep-daily 0");
    sites.must("n1", "volume delete vm-1 --recursive --now");
    wait_until("the loss of every volume is reported", || sites.0.health("n2").contains("every volume"));
    sites.refuses("n2", "mirror promote dr --force", "has deleted vm-1");
    std::thread::sleep(Duration::from_secs(3));
    sites.must("n2", "mirror promote dr vm-1 --force");
    sites.0.stop(&["n2"]);
}

#[test]
fn a_rebuilt_site_starts_anew_and_an_end_leaves_no_part_of_a_copy() {
    let sites = Sites::start(Hosts::new("rebuilt"), "--pool second");
    sites.must("n1", "volume create vm-1 --size 8M");
    sites.must("n1", "snapshot create vm-1@empty");
    std::fs::write(sites.0.root("data"), noise(1, 8 << 20)).unwrap();
    must("nbdcopy", &["--flush", path(&sites.0.root("data")), sites.must("n1", "attach vm-1").trim()]);
    sites.pair("--every 1h");
    sites.wait_for("n2", "vm-1", "state", "ok");
    sites.must("n1", "mirror demote dr");
    sites.0.stop(&["n2"]);

    sites.must("n3", "cluster init --pool third --out ca3 n3=10.77.0.3");
    sites.must("n3", "cluster install ca3/n3.bundle --root n3");
    write_secret(&sites.0.root("token"), &sites.must("n1", "mirror token dr"));
    sites.must("n3", "mirror add dr token --every 1h --rate 32K");
    assert_eq!(sites.row("n1", "vm-1")["state"], "first-copy");
    wait_until("the older snapshot has arrived", || sites.row("n3", "vm-1")["progress"].is_object());
    assert_eq!(sites.snapshots("n3", "vm-1"), 1);
    sites.must("n3", "mirror remove dr");
    assert_eq!(sites.json("n3", "volume list"), json!([]));
    wait_until("the first site has ended the mirror", || sites.json("n1", "mirror list") == json!([]));
    assert_eq!(sites.snapshots("n1", "vm-1"), 1);
}

#[test]
fn a_transfer_that_is_about_to_begin_does_not_write_a_promoted_copy() {
    let sites = Sites::start(Hosts::new("overtaken"), "--pool second");
    sites.must("n1", "volume create vm-1 --size 1M");
    sites.io("n1", "vm-1", "write -P 1 0 64k");
    sites.pair("--every 1h");
    sites.wait_for("n2", "vm-1", "state", "ok");
    sites.io("n1", "vm-1", "write -P 2 0 64k");
    let runner = must("pgrep", &["-f", &format!("mirror-runner --config {}/", path(&sites.0.root("n2")))]);
    let pool = sites.0.root("second");
    let delay = ["-P", path(&pool), "-e", "trace=open", "-e", "inject=open:delay_enter=600ms"];
    let runner = [runner.trim().parse().unwrap()];
    let trace = Strace::attach(sites.0.root("trace"), &runner, Duration::from_secs(120), &delay).unwrap();
    sites.must("n2", "mirror set dr");
    // The runner opens the pool twice to measure its space. Then it stages the run, and opens the pool again to attach the copy.
    wait_until("the runner attaches", || trace.seen().matches("open(").count() >= 3);
    let promoted = sites.json("n2", "mirror promote dr --force");
    trace.detach();
    wait_until("the runner has gone on", || sites.row("n2", "vm-1")["state"] == "two-primaries");
    sites.assert_same(("n2", promoted["promoted"][0]["snapshot"].as_str().unwrap()), ("n2", "vm-1"));
}

#[test]
fn a_volume_that_takes_the_name_of_a_useless_copy_is_not_discarded_in_its_place() {
    let sites = Sites::start(Hosts::new("replaced"), "--pool second");
    let fill = |volume: &str, bytes| {
        std::fs::write(sites.0.root("data"), noise(1, bytes)).unwrap();
        must(
            "nbdcopy",
            &["--flush", path(&sites.0.root("data")), sites.must("n1", &format!("attach {volume}")).trim()],
        );
    };
    sites.must("n1", "volume create vm-1 --size 8M");
    sites.must("n1", "snapshot create vm-1@gold");
    sites.pair("--every 1h --rate 64K");
    sites.wait_for("n2", "vm-1", "state", "ok");
    sites.must("n1", "clone vm-1@gold vm-2");
    fill("vm-2", 8 << 20);
    sites.must("n2", "mirror set dr");
    wait_until("the clone is arriving", || sites.row("n2", "vm-2")["progress"].is_object());
    fill("vm-1", 2 << 20);
    // A new rate ends the transfer, and begins a round.
    sites.must("n2", "mirror set dr --rate 65K");
    wait_until("the clone is flattened", || sites.0.csnap("n1", "volume flatten vm-2").is_ok());
    sites.must("n2", "mirror set dr --rate 66K");
    let arrived = || sites.row("n2", "vm-1")["progress"]["done_bytes"].as_u64().unwrap_or(0);
    let before = arrived();
    wait_until("the next round has its plan", || arrived() > before + (512 << 10));
    sites.must("n2", "volume delete vm-2 --now");
    sites.must("n2", "volume create vm-2 --size 1M");
    sites.must("n2", "snapshot create vm-2@precious");
    wait_until("the runner has gone on", || {
        assert_eq!(sites.snapshots("n2", "vm-2"), 1);
        sites.0.health("n2").contains("vm-2")
    });
}

#[test]
fn a_copy_keeps_the_settings_of_its_schedule_when_one_of_them_is_changed() {
    let sites = Sites::start(Hosts::new("resting"), "--pool second");
    write_secret(&sites.0.root("passphrase"), "secret");
    sites.must("n1", "repo init r repo --passphrase-file passphrase");
    sites.must("n1", "volume create vm-1 --size 1M");
    sites.must("n1", "schedule set vm-1 --every 1d --keep 2 --keep-weekly 4 --backup-to r");
    sites.must("n1", "volume create other --size 1M");
    sites.must("n1", "snapshot create vm-1@a");
    sites.must("n1", "backup vm-1@a --repo r");
    sites.pair("--every 1h");
    sites.wait_for("n2", "vm-1", "state", "ok");
    sites.must("n1", "mirror demote dr");
    sites.must("n2", "mirror promote dr");
    sites.wait_for("n1", "vm-1", "role", "copy");

    sites.must("n1", "schedule set vm-1 --every 1d --keep 50");
    let listed = sites.must("n1", "schedule list");
    assert!(listed.contains("not primary") && listed.contains("backup to r"), "{listed}");
    sites.refuses("n1", "repo remove r", "--force");
    let health = sites.0.health("n1");
    assert!(!health.contains("not primary"), "{health}");
    sites.must("n1", "snapshot create other@a");
    sites.must("n1", "backup other@a --repo r");
    sites.must("n3", "cluster init --pool third --out ca3 n3=10.77.0.3");
    sites.must("n3", "cluster install ca3/n3.bundle --root n3");
    sites.must("n3", "repo add r repo --passphrase-file passphrase");
    sites.must("n3", "restore --all --repo r");
    assert_eq!(sites.json("n3", "schedule list")[0]["keep"], 50);

    sites.must("n2", "mirror demote dr");
    sites.must("n1", "mirror promote dr");
    let after = &sites.json("n1", "schedule list")[0];
    assert_eq!(
        json!([after["keep"], after["keep_weekly"], after["backup"]["repository"], after["missed_because"]]),
        json!([50, 4, "r", null])
    );
}

#[test]
fn a_wrong_token_is_refused_with_its_cause() {
    let sites = Sites::start(Hosts::new("tokens"), "--pool second");
    let add = |host, name: &str, token: &str| {
        write_secret(&sites.0.root("token"), token);
        sites.0.csnap(host, &format!("mirror add {name} token"))
    };
    let [replaced, token] =
        ["vm-*", ""].map(|patterns| sites.must("n1", format!("mirror token dr {patterns}").trim()));
    for (host, token, why) in [
        ("n2", &token[..60], "incomplete"),
        ("n1", &token, "has made the token"),
        ("n2", &replaced, "replaced"),
    ] {
        assert!(add(host, "dr", token).unwrap_err().contains(why), "{why}");
    }
    sites.refuses("n2", &format!("mirror add dr {}", token.trim()), "must not be an argument");
    add("n2", "dr", &format!("\u{feff}{}\r\n{}", &token[..40], &token[40..])).unwrap();
    assert!(add("n2", "again", &token).unwrap_err().contains("already"));
    sites.must("n2", "volume create vm-1 --size 1M");
    sites.must("n1", "volume create vm-1 --size 1M");
    sites.must("n2", "mirror set dr --every 1s");
    wait_until("the conflict is reported", || sites.0.health("n1").contains("the name of another volume"));
}

#[test]
fn a_second_site_holds_ciphertext_and_needs_only_the_newest_key_to_open_it() {
    let sites = Sites::start(Hosts::new("keyless"), "--pool second");
    write_secret(&sites.0.root("passphrase"), "correct horse");
    std::fs::write(sites.0.root("data"), MARK.repeat(1 << 16)).unwrap();
    sites.must("n1", "key init --out old.key --passphrase-file passphrase");
    sites.must("n1", "volume create vm-1 --from data --encrypt");
    sites.pair("--every 1s --keep 20");
    sites.fresh_copy("n2", "vm-1");
    sites.must("n1", "key change --out new.key --passphrase-file passphrase");
    sites.must("n1", "mirror demote dr");
    assert!(!sites.0.health("n2").contains("master key"));
    sites.must("n2", "mirror promote dr");
    assert_eq!(search(MARK, &[&sites.0.root("second"), &sites.0.root("n2")]), "");
    sites.must("n2", "key add old.key --passphrase-file passphrase");
    wait_until("the missing key is reported", || sites.0.health("n2").contains("n2 lacks the master key"));
    sites.must("n2", "key add new.key --passphrase-file passphrase");
    must(
        "qemu-img",
        &[
            "compare",
            "-f",
            "raw",
            "-F",
            "raw",
            sites.must("n2", "attach vm-1").trim(),
            path(&sites.0.root("data")),
        ],
    );
}
