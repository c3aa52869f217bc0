//! A revoked certificate is refused on every port, without a restart, and the others still work.

use std::process::Command;

use super::certificates::{csnap, directory};
use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::programs::{outcome, path};

#[test]
fn a_revoked_certificate_and_its_predecessor_are_refused() {
    let mut cluster = Cluster::start(1);
    cluster.down();
    let ca = cluster.scratch().join("ca");
    csnap(&ca, &["cert", "ca", path(&ca)]);
    csnap(&ca, &["cert", "node", "n1", "--host", "127.0.0.1"]);
    csnap(&ca, &["cert", "operator", "ann"]);
    csnap(&ca, &["cert", "operator", "bob"]);
    let before_renewal = cluster.scratch().join("ann-before");
    std::fs::rename(directory(&ca, "operator-ann", "client"), &before_renewal).unwrap();
    csnap(&ca, &["cert", "operator", "ann", "--renew"]);
    let ann = directory(&ca, "operator-ann", "client");
    let (config, dir) = (cluster.data().join("n1/agent.toml"), path(&ca));
    let tls =
        format!("\n[nbd_tls]\nca = '{dir}/ca.pem'\ncert = '{dir}/node-n1.pem'\nkey = '{dir}/node-n1.key'\n");
    std::fs::write(&config, std::fs::read_to_string(&config).unwrap() + &tls).unwrap();
    cluster.up();
    let gets_in = |certificates: &str| {
        let uri = format!("nbds://{}/demo?tls-certificates={certificates}", cluster.tcp());
        outcome(Command::new("nbdinfo").args(["--size", &uri])).is_ok()
    };
    assert!(gets_in(&ann) && gets_in(path(&before_renewal)));

    csnap(&ca, &["cert", "revoke", "operator", "ann"]);
    wait_until("the exporter has read the list", || !gets_in(&ann));
    assert!(!gets_in(path(&before_renewal)));
    // These two have the new ca.pem, with the list in it.
    let bob = directory(&ca, "operator-bob", "client");
    assert!(gets_in(&bob));
    let (host, port) =
        cluster.tcp().split_once(':').map(|(host, port)| (host.to_owned(), port.to_owned())).unwrap();
    let image =
        format!("driver=nbd,server.type=inet,server.host={host},server.port={port},export=demo,tls-creds=t");
    let creds = format!("tls-creds-x509,id=t,endpoint=client,dir={bob}");
    outcome(Command::new("qemu-img").args(["info", "--object", &creds, "--image-opts", &image])).unwrap();

    std::fs::remove_dir_all(&ann).unwrap();
    csnap(&ca, &["cert", "operator", "ann"]);
    assert!(gets_in(&directory(&ca, "operator-ann", "client")), "the name can be used again");
    csnap(&ca, &["cert", "revoke", "operator", "bob"]);
    wait_until("the exporter has read the second list", || !gets_in(&bob));
    assert!(!gets_in(path(&before_renewal)), "the second list has the entries of the first");
}
