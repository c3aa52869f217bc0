//! Every way of an exporter to have TLS, every client, and everything that a client may come with: who gets in, and what the others
//! learn, which is nothing.

use std::path::Path;
use std::time::SystemTime;

use csnap_proto::{Caller, Name, Principal, Role};
use csnap_transport::issue::{Authority, Validity};

use super::certificates::{csnap, directory};
use super::namespaces::Network;
use super::tls::{OUTSIDE, client};
use csnap_processes::cluster::Cluster;
use csnap_processes::programs::path;

/// How the exporter has TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tls {
    /// Not at all, and so on this machine only.
    Without,
    /// For whoever wants it, on this machine.
    Optional,
    /// For everybody, on a network.
    Required,
}

/// What a client comes with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum With {
    /// A certificate of the exporter's authority, for a name that may attach `demo`.
    Right,
    /// One of another authority.
    Stranger,
    /// One that is over.
    Expired,
    /// One for a name that was given nothing.
    Nobody,
    /// Nothing: it does not ask for TLS.
    Plain,
}

const WITH: [With; 5] = [With::Right, With::Stranger, With::Expired, With::Nobody, With::Plain];

/// Speaks by hand, to see what is said before it is known who asks. Prints a line for each of these, if it gets so far:
/// `early`: what was said without TLS of `demo`, of `none` and of all exports; `late`: the same with it. `size`: of `demo`, which it may
/// attach. With `old` it speaks TLS 1.2.
const RAW: &str = r#"
import socket, ssl, struct, sys
address, port, directory, version = sys.argv[1:]
conn = socket.create_connection((address, int(port)), 10)
def take(count):
    data = b""
    while len(data) < count:
        more = conn.recv(count - len(data))
        assert more, "closed"
        data += more
    return data
def ask(option, data=b""):
    conn.sendall(struct.pack(">QII", 0x49484156454F5054, option, len(data)) + data)
    replies = []
    while True:
        _, _, kind, length = struct.unpack(">QIII", take(20))
        replies.append((kind, take(length)))
        if kind == 1 or kind >> 31:
            return replies
named = lambda name: struct.pack(">I", len(name)) + name + bytes(2)
def look():
    told = [ask(6, named(name)) for name in (b"demo", b"none")] + [ask(3)]
    # A refusal may repeat the name that was asked for.
    return [[(kind, data.replace(b"none", b"demo")) for kind, data in replies] for replies in told]
assert take(18)[:8] == b"NBDMAGIC"
conn.sendall(struct.pack(">I", 3))
told = look()
print("early", "the same refusal" if all(one == told[0] for one in told) and told[0][0][0] >> 31 else told)
if directory:
    kind, data = ask(5)[-1]
    assert kind == 1, data
    context = ssl.create_default_context(cafile=directory + "/server-ca.pem")
    context.check_hostname = address != "127.0.0.1"
    context.load_cert_chain(directory + "/client-cert.pem", directory + "/client-key.pem")
    if version == "old":
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    conn = context.wrap_socket(conn, server_hostname=address)
    told = look()
    print("late", "the same refusal, and no list" if told[0] == told[1] and told[2] == [(1, b"")] else "more")
kind, data = ask(6, named(b"demo"))[0]
if kind == 3:
    print("size", struct.unpack(">Q", data[2:10])[0])
"#;

/// Where the clients find what they come with.
struct Wallets {
    dirs: [tempfile::TempDir; 2],
    by: Vec<(With, String)>,
}

impl Wallets {
    fn new() -> Self {
        let dirs = [0, 1].map(|_| tempfile::tempdir().expect("a directory"));
        let [own, others] = dirs.each_ref().map(tempfile::TempDir::path);
        for of in [own, others] {
            csnap(of, &["cert", "ca", path(of)]);
            csnap(of, &["cert", "client", "backup"]);
        }
        csnap(own, &["cert", "node", "n1", "--host", OUTSIDE, "--host", "127.0.0.1"]);
        csnap(own, &["cert", "client", "nobody"]);
        expire(own, "backup", "old");
        let by = [
            (With::Right, own, "client-backup"),
            (With::Stranger, others, "client-backup"),
            (With::Expired, own, "client-old"),
            (With::Nobody, own, "client-nobody"),
        ];
        let by = by.map(|(with, of, name)| (with, directory(of, name, "client"))).to_vec();
        for (_, dir) in &by {
            // It is the exporter's that a client believes, whoever made its own.
            std::fs::copy(own.join("ca.pem"), Path::new(dir).join("server-ca.pem")).expect("copies");
        }
        Self { dirs, by }
    }

    fn of(&self, with: With) -> &str {
        self.by.iter().find(|(of, _)| *of == with).map_or("", |(_, dir)| dir)
    }

    /// What the exporter's configuration says of TLS.
    fn config(&self) -> String {
        let file = |name: &str| self.dirs[0].path().join(name).display().to_string();
        format!(
            "[nbd_tls]\nca = '{}'\ncert = '{}'\nkey = '{}'\n[nbd_access]\nbackup = ['demo']\n",
            file("ca.pem"),
            file("node-n1.pem"),
            file("node-n1.key")
        )
    }
}

/// A certificate for `name` that is over, in the files of `file`.
fn expire(dir: &Path, name: &str, file: &str) {
    let authority = Authority::load(&dir.join("ca.pem"), &dir.join("ca.key")).expect("the one just made");
    let caller = Caller { role: Role::Client, name: Name::new(name).expect("a name") };
    let principal = Principal { cluster: authority.cluster().clone(), caller };
    #[expect(clippy::disallowed_methods, reason = "certificates are dated by the wall clock")]
    let over = Validity::over(SystemTime::now());
    let issued = authority.issue(&principal, &[], over).expect("a certificate");
    std::fs::write(dir.join(format!("client-{file}.pem")), issued.cert).expect("writes");
    std::fs::write(dir.join(format!("client-{file}.key")), issued.key).expect("writes");
}

#[test]
fn whoever_may_gets_in_with_any_client_and_nobody_else_learns_anything() {
    let network = Network::new("matrix", &[("n1", 1)]);
    let mut cluster = Cluster::start_inside(&network.namespace("n1"));
    cluster.down();
    let wallets = Wallets::new();
    let config = cluster.data().join("n1/agent.toml");
    let plain = std::fs::read_to_string(&config).expect("a configuration");
    let mut cases = 0;
    for tls in [Tls::Without, Tls::Optional, Tls::Required] {
        let address = if tls == Tls::Required { OUTSIDE } else { "127.0.0.1" };
        let more = if tls == Tls::Without { String::new() } else { wallets.config() };
        std::fs::write(&config, format!("{plain}\n{more}")).expect("a configuration");
        cluster.set_nbd(&format!("{address}:0"));
        cluster.up();
        let port = cluster.tcp().rsplit(':').next().expect("a port").to_owned();
        for with in WITH {
            let (dir, is_plain) = (wallets.of(with), with == With::Plain);
            let scheme = if is_plain { "nbd" } else { "nbds" };
            let uri = format!("{scheme}://{address}:{port}/demo?tls-certificates={dir}");
            let image =
                format!("driver=nbd,server.type=inet,server.host={address},server.port={port},export=demo");
            let creds = format!("tls-creds-x509,id=t,endpoint=client,dir={dir}");
            let secure = ["info", "--object", &creds, "--image-opts", &format!("{image},tls-creds=t")];
            // Where it comes to an end before all of it, it says what it knows by then.
            let raw = |version| {
                let python = ["-c", RAW, address, &port, dir, version];
                let output =
                    network.command("n1", Path::new("/usr/bin/python3")).args(["-u"]).args(python).output();
                String::from_utf8(output.expect("ip starts").stdout).expect("text")
            };
            let info = if is_plain { &["info", "--image-opts", &image][..] } else { &secure };
            let is_let_in = match tls {
                Tls::Without => is_plain,
                Tls::Optional => is_plain || with == With::Right,
                Tls::Required => with == With::Right,
            };
            for (program, result) in [
                ("nbdinfo", client(&network, "nbdinfo", &["--json", &uri])),
                ("nbdcopy", client(&network, "nbdcopy", &[&uri, "null:"])),
                ("qemu-img", client(&network, "qemu-img", info)),
            ] {
                assert_eq!(result.is_ok(), is_let_in, "{tls:?}, {with:?}, {program}: {result:?}");
                cases += 1;
            }
            for version in if is_plain { &["new"][..] } else { &["new", "old"] } {
                let said = raw(version);
                let case = format!("{tls:?}, {with:?}, {version}: {said:?}");
                assert_eq!(said.contains("early the same refusal\n"), tls == Tls::Required, "{case}");
                assert_eq!(said.contains("size 1073741824\n"), is_let_in && *version == "new", "{case}");
                // Who is known and was given nothing is told as much of what there is as of what there is not.
                let is_nobody = with == With::Nobody && tls != Tls::Without && *version == "new";
                assert_eq!(said.contains("late the same refusal, and no list\n"), is_nobody, "{case}");
                cases += 1;
            }
        }
        cluster.down();
    }
    println!("{cases} cases");
}
