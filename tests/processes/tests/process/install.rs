//! `csnap cluster init`, `install` and `add`, with a network namespace for each host. `tests/package` does the same under systemd.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use super::namespaces::Network;
use super::scripts::words;
use super::user::{set_mode, write_secret};
use csnap_processes::cluster::{binary, is_alive, signal, wait_until};
use csnap_processes::programs::outcome;
use csnap_processes::writer::Writer;

const HOSTS: [(&str, u32); 4] = [("n1", 1), ("n2", 2), ("n3", 3), ("n4", 4)];

pub(crate) struct Hosts {
    dir: tempfile::TempDir,
    pub(crate) network: Network,
}

impl Hosts {
    pub(crate) fn new(test: &str) -> Self {
        Self { dir: tempfile::tempdir().expect("a directory"), network: Network::new(test, &HOSTS) }
    }

    pub(crate) fn root(&self, host: &str) -> PathBuf {
        self.dir.path().join(host)
    }

    pub(crate) fn run_dir(&self, host: &str) -> PathBuf {
        self.root(host).join("run/csnap")
    }

    pub(crate) fn stop(&self, hosts: &[&str]) {
        let pid = |host: &&str| {
            let file = self.run_dir(host).join("supervisor.pid");
            let pid = std::fs::read_to_string(&file).ok()?.trim().parse().ok();
            std::fs::remove_file(file).ok().and(pid)
        };
        let supervisors: Vec<u32> = hosts.iter().filter_map(pid).collect();
        supervisors.iter().for_each(|pid| signal(*pid, "TERM"));
        wait_until("the supervisors have ended", || !supervisors.iter().copied().any(is_alive));
    }

    pub(crate) fn csnap(&self, host: &str, line: &str) -> Result<String, String> {
        let mut command = self.network.command(host, &binary());
        outcome(command.current_dir(self.dir.path()).env("CSNAP_DIR", self.run_dir(host)).args(words(line)))
    }

    pub(crate) fn must(&self, host: &str, line: &str) -> String {
        self.csnap(host, line).expect(line)
    }

    /// Runs `cluster join` with the token on standard input.
    pub(crate) fn join(&self, host: &str, token: &str) -> Result<String, String> {
        let file = self.dir.path().join("token");
        write_secret(&file, token);
        let mut command = self.network.command(host, &binary());
        command.current_dir(self.dir.path()).stdin(std::fs::File::open(file).expect("just written"));
        outcome(command.args(["cluster", "join", "--root", host]))
    }

    pub(crate) fn boot(&self, host: &str) {
        let mut command = self.network.command(host, &binary());
        command.args(["cluster", "supervise"]).arg(self.root(host));
        std::thread::spawn(move || command.output());
        wait_until("the supervisor runs", || self.run_dir(host).join("supervisor.pid").exists());
    }

    pub(crate) fn log(&self, host: &str, daemon: &str) -> String {
        std::fs::read_to_string(self.root(host).join(format!("var/log/csnap/{daemon}.log")))
            .unwrap_or_default()
    }

    pub(crate) fn health(&self, host: &str) -> String {
        let output =
            self.network.command(host, &binary()).env("CSNAP_DIR", self.run_dir(host)).arg("health").output();
        String::from_utf8(output.expect("it runs").stdout).expect("text")
    }

    pub(crate) fn status(&self, host: &str) -> Value {
        serde_json::from_str(&self.csnap(host, "--json status").expect("it succeeds")).expect("JSON")
    }

    pub(crate) fn install(&self, host: &str) {
        self.csnap(host, &format!("cluster install ca/{host}.bundle --root {host}")).expect("it succeeds");
    }

    pub(crate) fn wait_for_nodes(&self, host: &str, count: usize) {
        wait_until(&format!("{host} sees {count} nodes"), || {
            let status = self.status(host);
            let ready =
                status["nodes"].as_array().expect("a list").iter().filter(|node| node["nbd"][0].is_string());
            ready.count() == count && status["pool"].is_object()
        });
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for (host, _) in HOSTS.iter().filter(|_| std::thread::panicking()) {
            for daemon in ["store", "lockd", "agent", "host", "store@ssd", "agent@ssd"] {
                let log = self.log(host, daemon);
                let lines: Vec<_> = log.lines().collect();
                eprintln!("--- {host} {daemon}\n{}", lines[lines.len().saturating_sub(20)..].join("\n"));
            }
        }
        // A test may have failed while a host was frozen.
        HOSTS.iter().flat_map(|(host, _)| self.network.processes(host)).for_each(|pid| signal(pid, "CONT"));
        self.stop(&HOSTS.map(|(host, _)| host));
    }
}

#[test]
fn init_and_install_give_a_cluster_with_tls_that_survives_its_server() {
    let hosts = Hosts::new("install");
    hosts.csnap("n1", "cluster init --pool pool --out ca n1=10.77.0.1 n2=10.77.0.2 n3=10.77.0.3").unwrap();
    let refused = hosts.csnap("n1", "cluster install ca/n2.bundle --root n1").unwrap_err();
    assert!(refused.contains("10.77.0.2") && !hosts.dir.path().join("n1").exists(), "{refused}");
    ["n1", "n2", "n3", "n1"].into_iter().for_each(|host| hosts.install(host));
    hosts.wait_for_nodes("n1", 3);
    hosts.csnap("n1", "cluster add n4=10.77.0.4").unwrap();
    hosts.install("n4");
    hosts.wait_for_nodes("n4", 4);

    hosts.csnap("n2", "volume create guest --size 4M").unwrap();
    let guest = Writer::start(&hosts.run_dir("n4").join("nbd.sock"), "guest", 1024);
    for turn in 0..3 {
        hosts.csnap("n3", &format!("snapshot create guest@s{turn}")).unwrap();
        let server = hosts.status("n3")["server"].take();
        signal(server["pid"].as_u64().unwrap() as u32, "KILL");
        wait_until("another server serves", || {
            let next = hosts.status("n3")["server"].take();
            next["term"].as_u64() > server["term"].as_u64()
                && next["pid"].is_u64()
                && next["state"] == "serving"
        });
        guest.wait_for(200);
    }
    hosts.csnap("n1", "node restart-exporter n4").unwrap();
    guest.stop_and_verify();

    assert!(hosts.csnap("n4", "lockd show").unwrap().contains("3 of 3 voters up"));
    let stranger = hosts.csnap("n4", "--dir . lockd show --lockd 10.77.0.1:7000").unwrap_err();
    assert!(stranger.contains("[tls]"), "{stranger}");
    for secret in [
        "ca/ca.key",
        "ca/n1.bundle",
        "n1/etc/csnap/node-n1.key",
        "n1/etc/csnap/operator-n1.key",
        "n1/run/csnap/nbd.sock",
        "pool",
    ] {
        assert_eq!(
            hosts.dir.path().join(secret).metadata().unwrap().permissions().mode() & 0o007,
            0,
            "{secret}"
        );
    }
    for daemon in ["agent", "lockd"] {
        assert!(
            hosts.csnap("n1", &format!("config check n1/etc/csnap/{daemon}.toml")).unwrap().contains(daemon)
        );
    }
}

#[test]
fn config_check_warns_when_a_store_cannot_create_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("store.toml");
    for (replica, warns) in [("replica", false), ("unmounted/replica", true)] {
        let replica = dir.path().join(replica);
        std::fs::write(&config, format!("node = 'n1'\ndir = {replica:?}\n[replicas]\nn1 = '127.0.0.1:7003'"))
            .unwrap();
        let checked = Command::new(binary()).args(["config", "check"]).arg(&config).output().unwrap();
        assert!(checked.status.success(), "{checked:?}");
        assert_eq!(String::from_utf8_lossy(&checked.stderr).contains("does not exist"), warns, "{checked:?}");
    }
}

#[test]
fn bad_arguments_and_files_are_refused_and_leave_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let csnap = |line: &str| outcome(Command::new(binary()).current_dir(&dir).args(words(line)));
    let file = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    let agent = "node = \"n1\"\npool = \"/nowhere\"\nlockd = [\"127.0.0.1:1\"]\n";
    file("typo.toml", &format!("{agent}priorty = 5\n"));
    for (line, why) in [
        ("cluster init --pool pool --out ca n1", "NAME=ADDRESS"),
        ("cluster init --pool pool --out ca n1=127.0.0.1:7000", "no port"),
        ("cluster init --pool pool --out ca n1=0.0.0.0", "not the address of one host"),
        ("cluster init --pool pool --out ca n1=127.0.0.1 n1=127.0.0.2", "conflicts"),
        ("cluster init --pool pool --out ca n1=127.0.0.1 n2=127.0.0.1", "conflicts"),
        ("cluster init --pool pool --out pool/ca n1=127.0.0.1", "outside the pool"),
        ("cluster init --pool unmounted/pool --out ca n1=127.0.0.1", "mount"),
        ("cluster init --pool pool --out . n1=127.0.0.1", "not empty"),
        ("cluster init --replicated replica --out ca n1=127.0.0.1", "absolute path"),
        ("cluster add n4=127.0.0.4", "--out"),
        ("cluster install typo.toml --root root", "not a bundle"),
        ("cluster install /dev/zero --root root", "limit"),
        ("config check typo.toml", "priorty"),
    ] {
        let error = csnap(line).expect_err(line);
        assert!(error.contains(why) && error.lines().count() == 1, "{line}: {error}");
        assert_eq!(dir.path().read_dir().unwrap().count(), 1, "{line}");
    }
}

#[test]
fn a_damaged_bundle_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let csnap = |line: &str| outcome(Command::new(binary()).current_dir(&dir).args(words(line)));
    csnap("cluster init --replicated /replica --out ca n1=127.0.0.1 n2=127.0.0.2 n3=127.0.0.3").unwrap();
    let text = std::fs::read_to_string(dir.path().join("ca/n1.bundle")).unwrap();
    let cuts = text.trim_end().match_indices('\n').map(|(at, _)| text[..at].to_owned());
    let changes = [("n2=127.0.0.2", "n2=127.0.0.9"), ("\"/replica", "\"/repliqa"), ("MIIB", "MIIC")]
        .map(|(old, new)| text.replace(old, new));
    for damaged in cuts.chain(changes) {
        assert_ne!(damaged, text);
        write_secret(&dir.path().join("damaged"), &damaged);
        let error = csnap("cluster install damaged --root root").unwrap_err();
        assert!(error.contains("incomplete") && !dir.path().join("root").exists(), "{error}");
    }
}

#[test]
fn a_secret_is_taken_neither_from_an_argument_nor_from_a_file_that_others_can_read() {
    let hosts = Hosts::new("secret");
    hosts.must("n1", "cluster init --pool pool --out ca n1=10.77.0.1");
    let refuses = |line: &str, file: &PathBuf| {
        file.ancestors()
            .skip(1)
            .take_while(|dir| dir.starts_with(hosts.root("")))
            .for_each(|dir| set_mode(dir, 0o755));
        set_mode(file, 0o644);
        let error = hosts.csnap("n1", line).unwrap_err();
        assert!(error.contains("holds a secret") && error.contains("chmod o="), "{line}: {error}");
        set_mode(file, 0o600);
    };
    refuses("cluster install ca/n1.bundle --root n1", &hosts.root("ca/n1.bundle"));
    hosts.install("n1");

    let (token, file) = (hosts.must("n1", "cluster token n2=10.77.0.2"), hosts.root("secret"));
    let error = hosts.csnap("n2", &format!("cluster join {} --root n2", token.trim())).unwrap_err();
    assert!(error.contains("must not be an argument") && !error.contains(token.trim()), "{error}");
    write_secret(&file, &token);
    for line in [
        "cluster join secret --root n2",
        "repo init r repo --passphrase-file secret",
        "web --token-file secret",
    ] {
        refuses(line, &file);
    }
    refuses("web --tls-cert ca/node-n1.pem --tls-key ca/node-n1.key", &hosts.root("ca/node-n1.key"));
    hosts.must("n2", "cluster join secret --root n2");
    hosts.must("n1", "repo init r repo --passphrase-file secret");
    refuses("repo verify r", &hosts.root("n1/etc/csnap/keys/keyring"));

    let agent = hosts.root("n1/etc/csnap/agent.toml");
    assert_eq!(agent.metadata().unwrap().permissions().mode() & 0o077, 0);
    let text = std::fs::read_to_string(&agent).unwrap() + "[fence.n2]\nagent = '/bin/true'\n";
    std::fs::write(&agent, format!("{text}password = 'hunter2'\n")).unwrap();
    hosts.must("n1", "config check n1/etc/csnap/agent.toml");
    refuses("config check n1/etc/csnap/agent.toml", &agent);
    refuses("agent --config n1/etc/csnap/agent.toml", &agent);
    std::fs::write(&agent, format!("{text}password_script = '/bin/true'\n")).unwrap();
    set_mode(&agent, 0o644);
    hosts.must("n1", "config check n1/etc/csnap/agent.toml");
    std::fs::write(&agent, format!("{text}priority = 0\n")).unwrap();
    let error = hosts.csnap("n1", "config check n1/etc/csnap/agent.toml").unwrap_err();
    assert!(error.contains("`priority` in [fence.n2] does not belong"), "{error}");
}

#[test]
fn one_host_grows_to_three_lockds_by_tokens_without_systemd() {
    let hosts = Hosts::new("grow");
    hosts.csnap("n1", "cluster init --pool pool --out ca n1=10.77.0.1").unwrap();
    hosts.install("n1");
    hosts.wait_for_nodes("n1", 1);
    hosts.csnap("n1", "volume create guest --size 4M").unwrap();
    let guest = Writer::start_paced(
        &hosts.run_dir("n1").join("nbd.sock"),
        "guest",
        1024,
        std::time::Duration::from_millis(5),
    );
    for (host, number) in &HOSTS[1..] {
        let token = hosts.csnap("n1", &format!("cluster token {host}=10.77.0.{number}")).unwrap();
        hosts.join(host, &token).unwrap();
    }
    hosts.csnap("n3", "cluster replace n2 --with n4").unwrap();
    hosts.csnap("n3", "cluster remove n2").unwrap();
    wait_until("n4 has the lockd of n2", || {
        hosts.csnap("n3", "lockd show").is_ok_and(|shown| {
            shown.contains("3 of 3 voters up") && shown.contains("n4") && !shown.contains("n2")
        })
    });
    wait_until("lockd refuses the certificate of n2", || {
        hosts.csnap("n2", "lockd show --lockd 10.77.0.1:7000").is_err_and(|error| error.contains("revoked"))
    });
    assert!(std::fs::read_to_string(hosts.root("ca").join("n1.bundle")).unwrap().contains("X509 CRL"));
    guest.stop_and_verify();
}

#[test]
fn a_store_begins_no_replica_where_its_disk_should_be_mounted() {
    let dir = tempfile::tempdir().unwrap();
    let (config, replica) = (dir.path().join("store.toml"), dir.path().join("replica"));
    std::fs::write(&config, format!("node = 'n1'\ndir = {replica:?}\nreplicas.n1 = '127.0.0.1:7003'"))
        .unwrap();
    std::fs::write(config.with_extension("mount"), dir.path().to_str().unwrap()).unwrap();
    let error =
        outcome(Command::new("timeout").arg("20").arg(binary()).args(["store", "--config"]).arg(config))
            .unwrap_err();
    assert!(error.contains("is not mounted") && !replica.exists(), "{error}");
}
