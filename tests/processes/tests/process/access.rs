//! What another user of the host can do to a running cluster, and what a connection can do that has not authenticated.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use bytes::BytesMut;
use csnap_proto::message::volume::{Attach, Identify, ToServer};
use csnap_proto::{Frame, InstanceId, RequestId, Secret, SessionId, Term, frame};
use rustix::process::{Pid, Signal, kill_process_group};

use super::user::{NOBODY, User, assert_refused, set_mode};
use csnap_processes::cluster::{Cluster, after_shell, binary, wait_until};
use csnap_processes::programs::{must, outcome, path};

#[test]
fn another_user_can_do_nothing_at_lockds_port() {
    let cluster = Cluster::start(1);
    let (lockd, server) = (cluster.lockd_address(), cluster.server());
    // The second user has the daemons' group.
    for user in [NOBODY, 0].map(|gid| User::beside(&cluster, NOBODY, gid)) {
        for denied in
            ["lock --lockd @ run mine -- true", "kv --lockd @ get mine", "lockd remove --lockd @ n1"]
        {
            assert_refused(user.csnap(&denied.replace('@', &lockd)), "may not");
        }
    }
    assert_eq!(cluster.server(), server);
}

#[test]
fn another_user_cannot_join_as_a_node() {
    let cluster = Cluster::start_in_directory(1);
    let nobody = User::beside(&cluster, NOBODY, NOBODY);
    nobody.csnap("pool create pool").unwrap();
    let (home, lockd, log) = (path(&nobody.home), cluster.lockd_address(), nobody.home.join("log"));
    let config = format!(
        "node = 'evil'\npool = '{home}/pool'\nlockd = ['{lockd}']\nagent_sock = '{home}/agent.sock'\nstate = '{home}'\n\
         server_listen = '127.0.0.1:0'\nnbd_unix = '{home}/nbd.sock'\n"
    );
    std::fs::write(nobody.home.join("agent.toml"), config).unwrap();
    let mut agent = nobody.command(&format!("{home}/csnap"), &["agent", "--config", "agent.toml"]);
    let mut agent = agent
        .process_group(0)
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let has_joined = || cluster.csnap(&["node", "list"]).contains("evil");
    let is_refused = || std::fs::read_to_string(&log).unwrap().contains("may not");
    wait_until("lockd has answered", || is_refused() || has_joined());
    let has_joined = has_joined();
    // With its server and its exporter.
    kill_process_group(Pid::from_child(&agent), Signal::KILL).unwrap();
    agent.wait().unwrap();
    assert!(!has_joined);
}

#[test]
fn nbd_over_loopback_admits_only_the_users_that_are_named() {
    let mut cluster = Cluster::start(1);
    let [nobody, daemon] = [NOBODY, 1].map(|id| User::beside(&cluster, id, id));
    let size = |user: &User, cluster: &Cluster| {
        user.run("nbdinfo", &["--size", &format!("nbd://{}/demo", cluster.tcp())])
    };
    must("nbdinfo", &["--size", &format!("nbd://{}/demo", cluster.tcp())]);
    assert!(size(&daemon, &cluster).is_err());

    cluster.down();
    cluster.configure(&[("nbd_unix =", "nbd_tcp_users = ['daemon']\nnbd_unix =")]);
    cluster.up();
    size(&daemon, &cluster).unwrap();
    must("nbdinfo", &["--size", &format!("nbd://{}/demo", cluster.tcp())]);
    assert!(size(&nobody, &cluster).is_err());
    assert!(nobody.run("nbdinfo", &["--list", &format!("nbd://{}", cluster.tcp())]).is_err());

    cluster.down();
    cluster.set_nbd("none");
    cluster.up();
    let uris = cluster.node("n1")["nbd"].to_string();
    assert!(uris.contains("nbd+unix:") && !uris.contains("nbd://"), "{uris}");
}

#[test]
fn the_group_of_the_nbd_socket_gets_volumes_and_nothing_else() {
    let cluster = Cluster::start_configured(1, &[("nbd_unix =", "nbd_unix_group = 4242\nnbd_unix =")]);
    let [qemu, nobody] = [4242, NOBODY].map(|gid| User::beside(&cluster, NOBODY, gid));
    let uri = cluster.uri(1, "demo");
    qemu.run("qemu-io", &["-f", "raw", "-c", "write 0 4k", &uri]).unwrap();
    assert_refused(nobody.csnap(&format!("--dir {} status", path(&cluster.data()))), "ermission");
    assert_refused(nobody.run("nbdinfo", &[&uri]), "Permission denied");
    assert_refused(qemu.csnap(&format!("--dir {} volume list", path(&cluster.data()))), "ermission");
}

#[test]
fn another_users_directory_gets_no_commands() {
    let cluster = Cluster::start(1);
    let nobody = User::beside(&cluster, NOBODY, NOBODY);
    let csnap = |sudo_uid: u32, arguments: &[&str]| {
        let mut command = Command::new(binary());
        command.current_dir(&nobody.home).env_remove("CSNAP_DIR").env("SUDO_UID", sudo_uid.to_string());
        outcome(command.args(arguments))
    };
    nobody.run("ln", &["-s", path(&cluster.data()), "csnap-data"]).unwrap();
    for arguments in [&["volume", "list"][..], &["up", "--nbd", "none"], &["cert", "node", "n1"]] {
        assert_refused(csnap(0, arguments), "belongs to another user");
    }
    assert!(csnap(0, &["--dir", "csnap-data", "volume", "list"]).unwrap().contains("demo"));
    assert!(csnap(NOBODY, &["volume", "list"]).unwrap().contains("demo"));
}

#[test]
fn no_socket_or_directory_admits_a_group_or_other_users() {
    let cluster = Cluster::new(1, after_shell("umask 000")).in_directory().started();
    let open = ["(", "-type", "s", "-o", "-type", "d", ")", "-perm", "/077"];
    assert_eq!(must("find", &[&[path(&cluster.data()), "-maxdepth", "2"], &open[..]].concat()), "");
    cluster.csnap(&["snapshot", "create", "demo@a"]);
    must("qemu-io", &["-f", "raw", "-c", "write 0 4k", &cluster.uri(1, "demo")]);
    let pool = cluster.data().join("pool");
    assert!(pool.join("secret").exists());
    assert_eq!(must("find", &[path(&pool), "-perm", "/007", "-not", "-type", "l"]), "");
}

#[test]
fn an_origin_must_be_the_callers_to_read_and_write() {
    let cluster = Cluster::start_in_directory(1);
    let operator = User::beside(&cluster, NOBODY, 0);
    let origin = cluster.scratch().join("origin");
    std::fs::write(&origin, vec![7; 1 << 20]).unwrap();
    let adopt = format!("--dir {} volume create v --origin {}", path(&cluster.data()), path(&origin));
    for mode in [0o600, 0o640, 0o620] {
        set_mode(&origin, mode);
        assert_refused(operator.csnap(&adopt), "you must be able to read and write it");
        assert_refused(
            operator.csnap(&format!("{adopt} --format raw")),
            "you must be able to read and write it",
        );
    }
    set_mode(&origin, 0o660);
    assert_refused(operator.csnap(&adopt), "agent");
    cluster.csnap(&["volume", "create", "v", "--origin", path(&origin)]);
}

#[test]
fn an_origin_must_lie_below_origin_dirs() {
    let mut cluster = Cluster::start_in_directory(1);
    let [inside, outside] = ["images", "images2"].map(|name| cluster.scratch().join(name));
    for dir in [&inside, &outside] {
        std::fs::create_dir(dir).unwrap();
        std::fs::write(dir.join("disk"), vec![7; 1 << 20]).unwrap();
    }
    std::os::unix::fs::symlink(outside.join("disk"), inside.join("link")).unwrap();
    cluster.down();
    cluster.configure(&[("nbd_unix =", &format!("origin_dirs = ['{}']\nnbd_unix =", path(&inside)))]);
    cluster.up();
    for origin in [outside.join("disk"), inside.join("link"), inside.join("../images2/disk")] {
        assert!(
            cluster.refused(1, &["volume", "create", "v", "--origin", path(&origin)]).contains("origin_dirs")
        );
    }
    cluster.csnap(&["volume", "create", "v", "--origin", path(&inside.join("disk"))]);
    let moved = outside.join("disk");
    assert!(
        cluster.refused(1, &["volume", "readopt", "v", "--origin", path(&moved)]).contains("origin_dirs")
    );
}

#[test]
fn a_server_refuses_a_connection_that_has_not_authenticated() {
    let cluster = Cluster::start(1);
    for attach in [Attach::Operator, Attach::Writer("demo".parse().unwrap())] {
        let (session, secret, instance) = (SessionId([1; 16]), Secret([1; 16]), InstanceId([1; 16]));
        let identify = Identify {
            session,
            secret,
            instance,
            node: "n1".parse().unwrap(),
            pid: 1,
            attach,
            cached_epoch: None,
        };
        let mut bytes = BytesMut::new();
        frame::encode(
            &Frame { id: RequestId(1), term: Term(0), message: ToServer::Identify(identify) },
            &mut bytes,
        );
        let mut server = TcpStream::connect(cluster.server_address()).unwrap();
        server.write_all(&bytes).unwrap();
        assert_eq!(server.read(&mut [0]).unwrap_or(0), 0, "it closes the connection without a word");
    }
    let log = || std::fs::read_to_string(cluster.data().join("n1/log")).unwrap();
    wait_until("the log says why", || log().contains("it sent no credentials"));
}
