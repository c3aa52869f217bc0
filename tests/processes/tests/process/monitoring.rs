//! `csnap health`, the metrics under a real Prometheus, and `csnap top` in a real terminal.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use super::data::{noise, put};
use super::scripts::{ask, code, words};
use csnap_processes::cluster::{Cluster, binary, is_alive, signal, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::{must, outcome, path, run};
use csnap_processes::writer::Writer;

/// Waits until exactly these checks fail. The free space of the machine that runs the tests does not count.
fn expect_health(cluster: &Cluster, expected: &[&str]) -> Value {
    let mut report = Value::Null;
    wait_until(&format!("health reports {expected:?}"), || {
        let output = cluster.run(&["--json", "health"]);
        let now: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        if now != report {
            println!("{now}");
        }
        report = now;
        assert_eq!(
            report["status"],
            ["ok", "warning", "down"]
                [usize::try_from(output.status.code().expect("an exit status")).expect("a small number")]
        );
        let mut checks: Vec<_> = report["problems"]
            .as_array()
            .expect("a file")
            .iter()
            .map(|problem| problem["check"].as_str().expect("text"))
            .collect();
        checks.retain(|check| *check != "space" || expected.contains(check));
        checks.dedup();
        checks == expected
    });
    report
}

#[test]
fn health_follows_the_loss_of_nodes() {
    let mut cluster = Cluster::start_configured(3, &[("client_lease_ms = 15000", "client_lease_ms = 2000")]);
    expect_health(&cluster, &[]);
    ask(&cluster, "server move n1");
    ask(&cluster, "node priority n2 0");
    let _guest = Nbd::must_open(&cluster.socket(3), "demo");
    let lost = ["agent_pid", "server_pid", "export_pid"].map(|which| cluster.pid("n3", which));
    lost.into_iter().for_each(|pid| signal(pid, "STOP"));
    expect_health(&cluster, &["standby", "nodes", "writers"]);
    ask(&cluster, "schedule set demo --every 1s --keep 1");
    expect_health(&cluster, &["standby", "nodes", "writers", "schedules"]);
    let text = String::from_utf8(cluster.run(&["health"]).stdout).unwrap();
    assert!(
        text.lines()
            .any(|line| line.starts_with("WARNING writers") && line.ends_with(" node fence n3 --fenced")),
        "{text}"
    );
    lost.into_iter().for_each(|pid| signal(pid, "CONT"));
    expect_health(&cluster, &[]);

    let lockds = cluster.status()["lockd"]["members"].take();
    let lockds: Vec<_> =
        lockds.as_array().unwrap().iter().map(|lockd| lockd["pid"].as_u64().unwrap() as u32).collect();
    lockds[..2].iter().for_each(|pid| signal(*pid, "STOP"));
    wait_until("health misses the quorum", || {
        String::from_utf8_lossy(&cluster.run(&["health"]).stdout).contains("lockd has no quorum")
    });
    lockds[..2].iter().for_each(|pid| signal(*pid, "CONT"));
    cluster.down();
    let checks: &[&str] = if cluster.is_replicated() { &["replicas", "server"] } else { &["server"] };
    assert_eq!(expect_health(&cluster, checks)["status"], "down");
    assert!(cluster.run(&["status"]).status.success());
}

#[test]
fn health_reports_damage_a_full_pool_and_an_expiring_certificate() {
    let cluster = Cluster::start_on_disk(1, 256 << 20).in_place();
    put(&cluster, "demo", 0, &noise(1, 4096));
    ask(&cluster, "volume resize demo --size 1M --force");
    ask(&cluster, "snapshot create demo@a");
    ask(&cluster, "scrub");
    std::fs::File::options()
        .write(true)
        .open(cluster.written_file())
        .unwrap()
        .write_all_at(b"rot", 0)
        .unwrap();
    assert_eq!(code(&cluster, "scrub"), "damaged");
    cluster.csnap(&["cert", "ca", path(&cluster.data())]);
    std::fs::write(cluster.data().join("operator.toml"), cluster.csnap(&words("cert operator ann --days 5")))
        .unwrap();
    expect_health(&cluster, &["certificates", "space", "damage"]);
    ask(&cluster, "snapshot rm demo@a");
    ask(&cluster, "cert operator ann --renew");
    expect_health(&cluster, &["space"]);
}

fn prometheus(program: &str) -> PathBuf {
    std::env::var_os("CSNAP_PROMETHEUS").map_or_else(|| program.into(), |dir| Path::new(&dir).join(program))
}

fn free_address() -> String {
    TcpListener::bind("127.0.0.1:0").expect("a free port").local_addr().expect("an address").to_string()
}

fn get(address: &str, request: &str) -> Option<String> {
    let (mut stream, mut answer) = (TcpStream::connect(address).ok()?, String::new());
    write!(stream, "GET {request} HTTP/1.0\r\n\r\n").ok()?;
    stream.read_to_string(&mut answer).ok()?;
    Some(answer.split_once("\r\n\r\n")?.1.to_owned())
}

/// Kills its process when the test ends.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn prometheus_scrapes_a_cluster_and_accepts_the_alert_rules_and_the_dashboard() {
    let (mut cluster, agent, web) = (Cluster::start(3), free_address(), free_address());
    cluster.down();
    let config = cluster.data().join("n1/agent.toml");
    std::fs::write(
        &config,
        format!("metrics_listen = \"{agent}\"\n{}", std::fs::read_to_string(&config).unwrap()),
    )
    .unwrap();
    cluster.up();
    let mut guest = Nbd::must_open(&cluster.socket(1), "demo");
    (0..7).for_each(|block| assert_eq!(guest.write(block * 8192, &[1; 8192]), 0));
    assert!(guest.read(1 << 40, 512).is_err());
    ask(&cluster, "snapshot create demo@a");
    let first = cluster.server();
    signal(first.pid, "KILL");
    wait_until("another server serves", || cluster.server().term > first.term);

    let packaging = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging");
    let (promtool, rules, text) =
        (prometheus("promtool"), packaging.join("alerts.yml"), cluster.scratch().join("metrics"));
    for metrics in [cluster.csnap(&["metrics"]), get(&agent, "/metrics").unwrap()] {
        std::fs::write(&text, &metrics).unwrap();
        outcome(
            Command::new(&promtool).args(["check", "metrics"]).stdin(std::fs::File::open(&text).unwrap()),
        )
        .unwrap();
        let used = std::fs::read_to_string(&rules).unwrap();
        for name in
            used.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| word.starts_with("csnap_"))
        {
            assert!(metrics.contains(name), "the rules use {name}");
        }
    }
    must(path(&promtool), &["check", "rules", path(&rules)]);
    must(path(&promtool), &["test", "rules", path(&packaging.join("alerts-test.yml"))]);

    let config = cluster.scratch().join("prometheus.yml");
    std::fs::write(&config, format!("rule_files: [{rules:?}]\nscrape_configs: [{{job_name: csnap, scrape_interval: 2s, static_configs: [{{targets: ['{agent}']}}]}}]")).unwrap();
    let mut server = Command::new(prometheus("prometheus"));
    server
        .args(["--config.file", path(&config), "--web.listen-address", &web, "--storage.tsdb.path"])
        .arg(cluster.scratch().join("tsdb"));
    let _server = Running(server.stderr(Stdio::null()).spawn().unwrap());
    for (query, expected) in [
        ("csnap_requests_total{operation='write',volume='demo'}", 7),
        ("csnap_request_bytes_total{operation='write'}", 7 * 8192),
        ("csnap_request_errors_total{operation='other'}", 1),
        ("csnap_request_duration_seconds_count{operation='write'}", 7),
        ("csnap_volume_snapshots", 1),
        ("csnap_server_term", cluster.server().term),
        ("csnap_takeovers_total>bool(0)", 1),
        ("csnap_lockd_voters_up", 3),
    ] {
        wait_until(&format!("{query} is {expected}"), || {
            std::thread::sleep(Duration::from_millis(50));
            let answer: Value = get(&web, &format!("/api/v1/query?query={query}"))
                .and_then(|text| serde_json::from_str(&text).ok())
                .unwrap_or_default();
            answer["data"]["result"][0]["value"][1].as_str() == Some(&expected.to_string())
        });
    }

    let dashboard: Value =
        serde_json::from_slice(&std::fs::read(packaging.join("grafana.json")).unwrap()).unwrap();
    let manual = std::fs::read_to_string(packaging.join("../docs/reference.md")).unwrap();
    for target in
        dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap())
    {
        let query =
            target["expr"].as_str().unwrap().replace("$job", "csnap").replace("$__rate_interval", "1m");
        // This cluster has no such series, and usually no failing check.
        let absent =
            ["backup_age_seconds", "store_resync_left_bytes"].into_iter().find(|name| query.contains(name));
        assert!(absent.is_none_or(|name| manual.contains(&format!("`{name}`"))));
        let query = query.replace("> 0", ">= 0");
        wait_until(&format!("{query} has a result"), || {
            let answer = must(path(&promtool), &["query", "instant", &format!("http://{web}"), &query]);
            answer.contains("=>") || absent.is_some()
        });
    }
}

#[test]
fn top_shows_a_busy_volume_in_a_terminal() {
    let cluster = Cluster::start(1);
    ask(&cluster, "volume create idle --size 1M");
    assert!(cluster.refused(1, &["top"]).contains("terminal"));
    let guest = Writer::start_paced(&cluster.socket(1), "demo", 256, Duration::from_millis(1));
    let socket = cluster.scratch().join("tmux");
    let tmux = |arguments: &[&str]| {
        String::from_utf8(
            run("tmux", &[&["-u", "-f", "/dev/null", "-S", path(&socket)], arguments].concat()).stdout,
        )
        .unwrap()
    };
    let script = "timeout --foreground 120 \"$0\" --dir \"$1\" top; echo status $?; sleep 5";
    tmux(&[
        "new-session",
        "-d",
        "-x",
        "120",
        "-y",
        "24",
        "sh",
        "-c",
        script,
        path(&binary()),
        path(&cluster.data()),
    ]);
    let shows = |what: &str, is_wanted: &dyn Fn(&str) -> bool| {
        wait_until(what, || tmux(&["capture-pane", "-p"]).lines().any(is_wanted))
    };
    shows("the server", &|line| line.starts_with("server  n1 serving"));
    shows("the idle volume", &|line| line.starts_with("idle"));
    shows("writes and a sparkline", &|line| {
        line.starts_with("demo")
            && line.contains('█')
            && line.split_whitespace().nth(3).is_some_and(|writes| writes != "0")
    });
    for (width, height) in [("5", "2"), ("80", "20")] {
        tmux(&["resize-window", "-x", width, "-y", height]);
        std::thread::sleep(Duration::from_millis(200));
    }
    tmux(&["send-keys", "q"]);
    shows("it has ended", &|line| line == "status 0");
    tmux(&["kill-server"]);
    guest.stop_and_verify();
}

#[test]
fn up_bounds_its_logs() {
    let cluster = Cluster::start(1);
    let log = cluster.data().join("n1/log");
    std::fs::File::options().append(true).open(&log).unwrap().write_all(&vec![b'\n'; 11 << 20]).unwrap();
    wait_until("the log is emptied", || log.metadata().unwrap().len() < 1 << 20);
    assert_eq!(log.with_extension("1").metadata().unwrap().len(), 10 << 20);
    signal(cluster.server().pid, "KILL");
    wait_until("the daemons log on", || (1..1 << 20).contains(&log.metadata().unwrap().len()));
}

#[test]
fn an_exporter_that_hangs_is_service_down() {
    let cluster = Cluster::start(1);
    let exporter = cluster.pid("n1", "export_pid");
    signal(exporter, "STOP");
    assert_eq!(expect_health(&cluster, &["exporter"])["status"], "down");
    signal(exporter, "CONT");
    expect_health(&cluster, &[]);
}

#[test]
fn a_frozen_exporter_is_reported_on_other_nodes_and_replaced() {
    let cluster = Cluster::start(2);
    let mut guest = Nbd::must_open(&cluster.socket(2), "demo");
    assert_eq!(guest.write(0, &[7; 4096]), 0);
    let [idle, frozen] = ["n1", "n2"].map(|node| cluster.pid(node, "export_pid"));
    signal(frozen, "STOP");
    wait_until("n1 reports it", || {
        let health =
            Command::new(binary()).arg("--dir").arg(cluster.data().join("n1")).arg("health").output();
        String::from_utf8_lossy(&health.unwrap().stdout).contains("the exporter of n2 does not answer")
    });
    wait_until("it is killed", || !is_alive(frozen));
    expect_health(&cluster, &[]);
    assert_eq!(Nbd::must_open(&cluster.socket(2), "demo").read(0, 4096), Ok(vec![7; 4096]));
    assert!(is_alive(idle));
}

#[test]
fn series_follow_a_rename_and_end_with_a_delete() {
    const WRITE_ZEROES: u16 = 6;
    const FAST_WITHOUT_HOLE: u16 = 1 << 4 | 1 << 1;
    let cluster = Cluster::start(1);
    let has = |series: &str| cluster.csnap(&["metrics"]).contains(series);
    ask(&cluster, "volume limit demo --iops 7000");
    ask(&cluster, "snapshot create demo@a");
    let mut guest = Nbd::must_open(&cluster.socket(1), "demo");
    guest.send_with_flags(FAST_WITHOUT_HOLE, WRITE_ZEROES, 0, 4096);
    assert_ne!(guest.reply().1, 0);
    Nbd::must_open(&cluster.socket(1), "demo@a").read(0, 512).unwrap();
    ask(&cluster, "snapshot rename demo@a b");
    ask(&cluster, "volume rename demo v");
    wait_until("they have the new names", || {
        has(r#"requests_total{node="n1",operation="read",snapshot="b",volume="v"} 1"#)
    });
    assert!(
        has(r#"errors_total{node="n1",operation="discard",volume="v"} 0"#)
            && has(r#"limit_iops{volume="v"} 7000"#)
            && !has("demo")
    );
    ask(&cluster, "snapshot delete v@b --force");
    wait_until("the snapshot's are gone", || !has("snapshot=\""));
    drop(guest);
    wait_until("it is deleted", || cluster.run(&["volume", "delete", "v"]).status.success());
    wait_until("the volume's are gone", || !has("volume=\""));
}
