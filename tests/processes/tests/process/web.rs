//! Who gets an answer from `csnap web`. `tests/web/dashboard` tests the page in a browser.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::monitoring::Running;
use super::scripts::ask;
use csnap_processes::cluster::{Cluster, binary, wait_until};
use csnap_processes::programs::{must, path};

fn start(cluster: &Cluster, options: &[&str]) -> (Running, String) {
    let mut command = Command::new(binary());
    command.arg("--dir").arg(cluster.data()).args(["web", "--listen", "127.0.0.1:0"]).args(options);
    let (mut web, mut line) =
        (Running(command.stdout(Stdio::piped()).spawn().expect("it starts")), String::new());
    BufReader::new(web.0.stdout.as_mut().expect("it is piped")).read_line(&mut line).expect("it prints");
    (web, line.trim().trim_start_matches("open ").to_owned())
}

/// The body, and then the status.
fn curl(arguments: &[&str]) -> String {
    must(
        "curl",
        &[&["--silent", "--noproxy", "*", "--path-as-is", "--write-out", "%{http_code}"], arguments].concat(),
    )
}

#[test]
fn only_the_token_gets_an_answer_and_it_changes_nothing() {
    let cluster = Cluster::start(1);
    ask(&cluster, "volume create secret --size 1M --label team=Billing");
    let (_web, url) = start(&cluster, &[]);
    let (origin, token) = url.trim_end_matches('/').rsplit_once('/').unwrap();
    for wrong in [
        "",
        "data/volumes",
        "index.html",
        &format!("{}/data/volumes", &token[1..]),
        &format!("{token}0/"),
        &format!("/{token}/"),
    ] {
        let page = curl(&[&format!("{origin}/{wrong}")]);
        assert!(page.contains("no dashboard at this address") && page.ends_with("403"), "{wrong}: {page}");
    }
    assert!(curl(&["--head", url.trim_end_matches('/')]).contains(&format!("location: ./{token}/\r")));
    assert!(curl(&["--request", "POST", &format!("{url}data/volumes")]).ends_with("405"));
    assert!(curl(&[&format!("{url}../Cargo.toml")]).ends_with("404"));
    assert!(curl(&[&format!("{url}data/volumes?page=-1")]).ends_with("400"));
    wait_until("a label finds the volume", || {
        let page = curl(&[&format!("{url}data/volumes?search=billing&page=99")]);
        let page: Value = serde_json::from_str(page.strip_suffix("200").unwrap()).unwrap();
        (page["total"].as_u64(), page["matches"].as_u64(), page["rows"][0]["name"].as_str())
            == (Some(2), Some(1), Some("secret"))
    });
}

#[test]
fn another_address_needs_tls_and_a_token_file_outlasts_a_restart() {
    let cluster = Cluster::start(1);
    assert!(cluster.refused(1, &["web", "--listen", "0.0.0.0:0"]).contains("needs TLS"));
    cluster.csnap(&["cert", "ca", path(&cluster.data())]);
    ask(&cluster, "cert node web --host 127.0.0.1");
    let [ca, cert, key, token] =
        ["ca.pem", "node-web.pem", "node-web.key", "token"].map(|name| cluster.data().join(name));
    for _ in 0..2 {
        let (_web, url) = start(
            &cluster,
            &["--tls-cert", path(&cert), "--tls-key", path(&key), "--token-file", path(&token)],
        );
        assert!(url.starts_with("https:") && url.contains(std::fs::read_to_string(&token).unwrap().trim()));
        assert!(curl(&["--cacert", path(&ca), &url]).ends_with("</html>\n200"));
    }
    std::fs::write(&token, "short").unwrap();
    assert!(cluster.refused(1, &["web", "--token-file", path(&token)]).contains("16 to 128"));
}
