//! The exporter over TCP with TLS: who gets in, and to what. Where other machines reach it nothing is said without TLS, where only
//! this one does a client may choose.

use std::io::Read;
use std::path::Path;
use std::process::Stdio;

use super::certificates::{csnap, directory};
use super::namespaces::Network;
use csnap_processes::cluster::{Cluster, binary};
use csnap_processes::programs::{outcome, path};

/// Address that other hosts of the network reach.
pub(crate) const OUTSIDE: &str = "10.77.0.1";

/// Runs a client in the namespace: what it printed, or its errors.
pub(crate) fn client(network: &Network, program: &str, arguments: &[&str]) -> Result<String, String> {
    outcome(network.command("n1", Path::new(program)).args(arguments))
}

fn refused(result: Result<String, String>, why: &str) {
    let error = result.expect_err("it may not");
    assert!(error.contains(why), "{error}");
}

/// A directory with a certificate of each kind, as NBD clients want them.
fn certificates(dir: &Path, others: &Path) -> [String; 4] {
    for of in [dir, others] {
        csnap(of, &["cert", "ca", path(of)]);
        csnap(of, &["cert", "operator", "ann"]);
    }
    csnap(dir, &["cert", "node", "n1", "--host", OUTSIDE, "--host", "127.0.0.1"]);
    csnap(dir, &["cert", "client", "backup"]);
    let [ann, backup, node] =
        ["operator-ann", "client-backup", "node-n1"].map(|name| directory(dir, name, "client"));
    [ann, backup, node, directory(others, "operator-ann", "client")]
}

#[test]
fn a_network_gets_what_its_certificates_say_and_nothing_without() {
    let network = Network::new("tls", &[("n1", 1)]);
    let mut cluster = Cluster::start_inside(&network.namespace("n1"));
    cluster.csnap(&["volume", "create", "secret", "--size", "1M"]);
    cluster.down();
    let [dir, others] = [0, 1].map(|_| tempfile::tempdir().expect("a directory"));
    let [ann, backup, node, stranger] = certificates(dir.path(), others.path());
    let config = cluster.data().join("n1/agent.toml");
    let file = |name: &str| dir.path().join(name).display().to_string();
    let tls = format!(
        "[nbd_tls]\nca = '{}'\ncert = '{}'\nkey = '{}'\n[nbd_access]\nbackup = ['demo@*']\n",
        file("ca.pem"),
        file("node-n1.pem"),
        file("node-n1.key")
    );
    let plain = std::fs::read_to_string(&config).expect("a configuration");
    let (data, outside) = (cluster.data(), format!("{OUTSIDE}:0"));
    let up = client(&network, path(&binary()), &["--dir", path(&data), "up", "--nbd", &outside]);
    let line = up.expect_err("not without a certificate");
    assert!(line.contains("no [nbd_tls]"), "{line}");
    std::fs::write(&config, format!("{plain}\n{tls}")).expect("a configuration");

    for (address, is_outside) in [(OUTSIDE, true), ("127.0.0.1", false)] {
        cluster.set_nbd(&format!("{address}:0"));
        cluster.up();
        let port = cluster.tcp().rsplit(':').next().expect("a port").to_owned();
        let uri = |scheme: &str, export: &str, certificates: &str| {
            format!("{scheme}://{address}:{port}/{export}?tls-certificates={certificates}")
        };
        let info = |scheme: &str, export: &str, dir: &str| {
            client(&network, "nbdinfo", &["--json", &uri(scheme, export, dir)])
        };
        assert!(
            info("nbds", "secret", &ann)
                .expect("an operator gets everything")
                .contains("\"is_read_only\": false")
        );
        refused(info("nbds", "secret", &backup), "for export: secret");
        refused(info("nbds", "demo", &node), "for export: demo");
        assert!(info("nbds", "demo", &stranger).is_err(), "of another authority");
        assert_eq!(info("nbd", "demo", "").is_err(), is_outside, "without TLS");
        refused(info("nbds", "demo", &backup), "for export: demo");
        let qemu = |dir: &str, export: &str, mode: &[&str], command: &str| {
            let creds = format!("tls-creds-x509,id=t,endpoint=client,dir={dir}");
            let server = format!("driver=nbd,server.type=inet,server.host={address},server.port={port}");
            let image = format!("{server},export={export},tls-creds=t");
            let options = ["--object", &creds, "--image-opts", "-c", command, &image];
            client(&network, "qemu-io", &[mode, &options].concat())
        };
        let byte = if is_outside { 7 } else { 8 };
        let (write, read) = (format!("write -P {byte} 0 3M"), format!("read -P {byte} 0 3M"));
        qemu(&ann, "demo", &[], &write).expect("an operator writes");
        let snapshot = format!("demo@s{byte}");
        cluster.csnap(&["snapshot", "create", &snapshot]);
        assert!(info("nbds", &snapshot, &backup).expect("given").contains("\"is_read_only\": true"));
        assert!(info("nbds", "demo@-0s", &backup).expect("the same").contains("\"is_read_only\": true"));
        refused(info("nbds", "secret@-0s", &backup), "for export: secret");
        let said = qemu(&backup, &snapshot, &["-r"], &read).expect("given");
        assert!(!said.contains("failed"), "{said}");
        client(&network, "nbdcopy", &[&uri("nbds", &snapshot, &backup), "null:"]).expect("all of it");
        refused(qemu(&backup, "demo", &["-r"], &read), "may not attach");
        let listed = client(&network, "nbdinfo", &["--list", &uri("nbds", "", &backup)]).expect("a list");
        assert!(listed.contains(&snapshot) && !listed.contains("secret"), "{listed}");
        if is_outside {
            let silent = format!(
                "import socket\nheld = [socket.create_connection(('{address}', {port})) for _ in range(400)]\nprint(len(held), flush=True)\ninput()"
            );
            let mut flood = network.command("n1", Path::new("python3"));
            let flood = flood.args(["-c", &silent]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
            let mut flood = flood.expect("python starts");
            let mut said = [0; 4];
            flood.stdout.as_mut().expect("piped").read_exact(&mut said).expect("they are connected");
            info("nbds", "demo@s7", &backup).expect("strangers who say nothing keep nobody out");
            drop(flood.stdin.take());
            flood.wait().expect("it ends");
        }
        cluster.down();
    }
    let log = std::fs::read_to_string(cluster.data().join("n1/log")).expect("a log");
    assert!(log.contains("connection closed: "), "whoever was sent away is told of");
    assert!(!log.contains("panicked"));
}
