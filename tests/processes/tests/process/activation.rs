//! Sockets that systemd opens: clients that come while there is no exporter wait there for the next one.

use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};

use csnap_transport::free_port;

use super::namespaces::edit;
use csnap_processes::cluster::{Cluster, binary, signal, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::{must, path};

/// Does what systemd does for a service with two sockets: the first is unix, the second TCP. Then it becomes its arguments.
const SYSTEMD: &str = r#"
import os, socket, sys
unix, tcp = socket.socket(socket.AF_UNIX), socket.socket()
unix.bind(sys.argv[1])
tcp.bind(("127.0.0.1", int(sys.argv[2])))
for number, opened in [(103, unix), (104, tcp)]:
    opened.listen(16)
    os.dup2(opened.fileno(), number)
unix.close(), tcp.close()
for number in (3, 4):
    os.dup2(number + 100, number, inheritable=True)
    os.close(number + 100)
os.environ.update(LISTEN_FDS="2", LISTEN_PID=str(os.getpid()))
os.execv(sys.argv[3], sys.argv[3:])
"#;

struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start(command: &mut Command) -> Daemon {
    Daemon(
        command.stdin(Stdio::null()).stderr(Stdio::null()).stdout(Stdio::null()).spawn().expect("it starts"),
    )
}

fn port() -> u16 {
    let held = free_port(Ipv4Addr::LOCALHOST.into()).expect("a free port");
    held.local_addr().expect("it has one").port()
}

#[test]
fn clients_wait_at_sockets_that_somebody_else_keeps() {
    let mut cluster = Cluster::start_in_directory(1);
    cluster.down();
    let data = cluster.data();
    let (lockd, agent) = (data.join("lockd1/lockd.toml"), data.join("n1/agent.toml"));
    let address = format!("[\"127.0.0.1:{}\"]", port());
    edit(&lockd, &[("listen", &address)]);
    edit(&agent, &[("lockd", &address)]);
    let (socket, port) = (cluster.scratch().join("given"), port().to_string());
    let _lockd = start(Command::new(binary()).args(["lockd", "--config"]).arg(&lockd));
    let given = ["-c", SYSTEMD, path(&socket), &port];
    let daemon = [path(&binary()), "agent", "--config", path(&agent)].map(str::to_owned);
    let _agent = start(Command::new("/usr/bin/python3").args(given).args(&daemon));

    // Somebody listens before there is an exporter.
    wait_until("the socket is there", || socket.exists());
    wait_until("the volume can be had", || matches!(Nbd::try_open(&socket, "demo"), Ok(Ok(_))));
    must("nbdinfo", &["--size", &format!("nbd://127.0.0.1:{port}/demo")]);
    for _ in 0..3 {
        let exporter = cluster.pid("n1", "export_pid");
        signal(exporter, "KILL");
        // Its predecessor's volume may not be free yet; but nobody is sent away.
        wait_until("the next exporter has the volume", || match Nbd::try_open(&socket, "demo") {
            Ok(opened) => opened.is_ok(),
            Err(error) => {
                assert_ne!(error.kind(), std::io::ErrorKind::ConnectionRefused, "somebody listens");
                false
            }
        });
        assert_ne!(cluster.pid("n1", "export_pid"), exporter);
    }
    assert!(!cluster.socket(1).exists(), "there is no other one");
    let exporter = cluster.pid("n1", "export_pid");
    signal(exporter, "TERM");
    drop((_agent, _lockd));
    wait_until("all are gone", || cluster.processes().is_empty());
    assert!(socket.exists(), "it is not the exporter's to remove");
}
