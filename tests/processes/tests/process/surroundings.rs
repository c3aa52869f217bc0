//! Commands tell the truth when their surroundings fail: the pool's file system, their own limits, their output, or the cluster.

use std::process::{Command, Stdio};

use super::scripts::ask;
use super::user::User;
use super::vhost::health;
use csnap_processes::cluster::{Cluster, binary, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::{must, path, run};

#[test]
fn health_notices_a_file_system_without_inodes() {
    let mut cluster = Cluster::new(1, Vec::new());
    let pool = cluster.data().join("pool");
    std::fs::create_dir_all(&pool).unwrap();
    must("mount", &["-t", "tmpfs", "-o", "size=4G,nr_inodes=500,mode=700", "pool", path(&pool)]);
    cluster.up();
    let filled =
        (0..500).take_while(|nth| std::fs::write(pool.join(format!("other{nth}")), "").is_ok()).count();
    let said = health(&cluster);
    (0..filled).for_each(|nth| std::fs::remove_file(pool.join(format!("other{nth}"))).unwrap());
    let afterwards = health(&cluster);
    cluster.down();
    must("umount", &[path(&pool)]);
    assert!(said.contains("DOWN space") && said.contains("inodes"), "{said}");
    assert!(!afterwards.contains("inodes"), "{afterwards}");
}

#[test]
fn health_is_unknown_to_a_user_who_may_not_ask() {
    let cluster = Cluster::start(1);
    let nobody = User::beside(&cluster, 65534, 65534);
    let asked = nobody
        .command(path(&nobody.home.join("csnap")), &["--dir", path(&cluster.data()), "health"])
        .output()
        .unwrap();
    assert!(asked.status.code() == Some(3) && asked.stdout.starts_with(b"UNKNOWN"), "{asked:?}");
}

#[test]
fn a_lack_of_descriptors_is_no_damage() {
    let cluster = Cluster::start_in_directory(1);
    ask(&cluster, "volume create v --size 8M --layout thin");
    let mut disk = Nbd::must_open(&cluster.socket(1), "v");
    for nth in 0..70 {
        assert_eq!(disk.write(nth << 16, &[1; 4096]), 0);
        ask(&cluster, &format!("snapshot create v@{nth}"));
    }
    let (csnap, data) = (binary(), cluster.data());
    let verified =
        run("prlimit", &["--nofile=64", path(&csnap), "--dir", path(&data), "snapshot", "verify", "v@69"]);
    assert!(String::from_utf8_lossy(&verified.stderr).contains("Too many open files"), "{verified:?}");
    assert!(!health(&cluster).contains("damaged"));
}

#[test]
fn a_daemon_refuses_a_disk_image_as_its_configuration() {
    let image = tempfile::NamedTempFile::new().unwrap();
    image.as_file().set_len(1 << 30).unwrap();
    for daemon in ["agent", "store", "lockd"] {
        let started = run(path(&binary()), &[daemon, "--config", path(image.path())]);
        assert!(String::from_utf8_lossy(&started.stderr).contains("longer than the limit"), "{daemon}");
    }
}

#[test]
fn a_closed_pipe_ends_a_command_quietly() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let ended = Command::new(binary()).args(["completions", "bash"]).stdout(writer).output().unwrap();
    assert_eq!((ended.status.code(), ended.stderr), (Some(141), Vec::new()));
}

#[test]
fn a_backup_says_that_it_waits_for_a_stopped_cluster() {
    let mut cluster = Cluster::start(1);
    let (repository, log) = (cluster.scratch().join("repo"), cluster.scratch().join("said"));
    assert_eq!(Nbd::must_open(&cluster.socket(1), "demo").write(0, &super::data::noise(1, 16 << 20)), 0);
    ask(&cluster, "snapshot create demo@a");
    cluster.csnap(&["repo", "init", "r", path(&repository), "--no-encryption"]);
    let mut backup = Command::new(binary());
    backup.args(["--dir", path(&cluster.data()), "backup", "demo@a", "--repo", "r", "--rate", "1M"]);
    let mut backup =
        backup.stdout(Stdio::null()).stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap();
    wait_until("the backup has begun", || {
        ask(&cluster, "volume show demo")["attached"].to_string().contains(&backup.id().to_string())
    });
    cluster.down();
    wait_until("the backup says why it waits", || {
        std::fs::read_to_string(&log).unwrap().contains("waiting for a server")
    });
    backup.kill().unwrap();
    backup.wait().unwrap();
}
