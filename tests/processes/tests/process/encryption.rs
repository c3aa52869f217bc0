//! Encrypted volumes, their keys, and what reaches the disks.

use std::fs::File;
use std::path::Path;

use super::data::{content, put, wait_until_detached};
use super::frontend::{Frontend, READ, WRITE};
use super::user::write_secret;
use super::vhost::health;
use super::volumes::receive;
use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::{must, path, run};
use csnap_processes::writer::Writer;

pub(crate) const MARK: &str = "a guest's secret";

/// OpenSSL's XTS, with the one rule that csnap adds.
const DECRYPT: &str = "
import sys
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
key, image = (open(name, 'rb').read() for name in sys.argv[1:3])
with open(sys.argv[3], 'wb') as plain:
    for at in range(0, len(image), 512):
        sector, tweak = image[at:at + 512], modes.XTS((at // 512).to_bytes(16, 'little'))
        plain.write(Cipher(algorithms.AES(key), tweak).decryptor().update(sector) if any(sector) else sector)
";

fn marked(bytes: usize) -> Vec<u8> {
    MARK.bytes().cycle().take(bytes).collect()
}

/// The files below `dirs` that hold this text.
pub(crate) fn search(text: &str, dirs: &[&Path]) -> String {
    let arguments = ["-rlaF", "--devices=skip", "--exclude=*ballast", text]
        .into_iter()
        .chain(dirs.iter().map(|dir| path(dir)));
    String::from_utf8_lossy(&run("grep", &Vec::from_iter(arguments)).stdout).into_owned()
}

trait Lines {
    /// `%` stands for the directory beside the cluster's, and `PASS` for a passphrase.
    fn line(&self, line: &str) -> Result<String, String>;
    fn must(&self, line: &str) -> String;
    fn refuses(&self, line: &str, why: &str);
    fn send_to(&self, what: &str, file: &str) -> std::path::PathBuf;
}

impl Lines for Cluster {
    fn line(&self, line: &str) -> Result<String, String> {
        write_secret(&self.scratch().join("passphrase"), "correct horse");
        let line = line.replace("PASS", "--passphrase-file %/passphrase").replace('%', path(self.scratch()));
        let output = self.run(&Vec::from_iter(line.split(' ')));
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// A volume that was just used may still be attached.
    fn must(&self, line: &str) -> String {
        let mut result = Err(String::new());
        wait_until(line, || {
            result = self.line(line);
            !result.as_ref().is_err_and(|error| error.contains("attached") || error.contains("in use"))
        });
        result.expect(line)
    }

    fn refuses(&self, line: &str, why: &str) {
        let error = self.line(line).expect_err(line);
        assert!(error.contains(why), "{line}: {error}");
    }

    fn send_to(&self, what: &str, file: &str) -> std::path::PathBuf {
        std::fs::write(self.scratch().join(file), self.run(&["send", what]).stdout).expect("a file");
        self.scratch().join(file)
    }
}

/// Returns what `v` holds. Every write has the mark.
fn use_every_feature(cluster: &Cluster, options: &str) -> Vec<u8> {
    let mut expected = [marked(64 << 10), vec![0; 960 << 10]].concat();
    std::fs::write(cluster.scratch().join("image"), &expected).expect("a file");
    cluster.must(format!("volume create v --from %/image {options}").trim());
    cluster.must("snapshot create v@a");
    let at_a = expected.clone();
    let uri = cluster.uri(1, "v");
    must("qemu-io", &["-f", "raw", "-d", "unmap", "-c", "discard 8k 8k", "-c", "write -z 20000 3000", &uri]);
    expected[8192..16384].fill(0);
    expected[20000..23000].fill(0);
    for (offset, length) in [(100, 50), (500_000, 9000), (512 << 10, 128 << 10)] {
        put(cluster, "v", offset as u64, &marked(length));
        expected[offset..][..length].copy_from_slice(&marked(length));
    }
    cluster.must("volume resize v --size 2M");
    expected.resize(2 << 20, 0);
    let mut several = Nbd::must_open(&cluster.socket(1), "v+multi");
    assert_eq!((several.write(1 << 20, &marked(4096)), several.flush()), (0, 0));
    expected[1 << 20..][..4096].copy_from_slice(&marked(4096));
    drop(several);
    wait_until_detached(cluster, "v");
    cluster.must("snapshot create v@b");
    put(cluster, "v", 0, &marked(1 << 20));
    cluster.must("snapshot rollback v@b");

    cluster.must("clone v@a clone");
    let disk = Frontend::connect(cluster, "clone").start();
    assert_eq!(disk.request(WRITE, 1 << 19, &marked(512)), 0);
    assert_eq!((disk.request(READ, 512, &[0; 512]), disk.data::<8>().to_vec()), (0, marked(8)));
    drop(disk);
    cluster.must("volume flatten clone");
    cluster.must("volume create copy --from v@b");
    for stream in [cluster.send_to("v@a", "full"), cluster.send_to("v@a..b", "more")] {
        receive(cluster, "received", &stream).expect("it is whole");
    }
    cluster.must("repo init far %/repository PASS");
    cluster.must("backup v@a v@b --repo far");
    cluster.must("restore --repo far v@b --as restored");
    assert!(content(cluster, "v@a+rw") == at_a && content(cluster, "clone")[..4096] == at_a[..4096]);
    cluster.must("snapshot delete v@a");
    cluster.must("scrub");
    for export in ["v", "v@b", "copy", "received@b", "restored"] {
        assert!(content(cluster, export) == expected, "{export}");
    }
    cluster.must("volume delete received --keep-snapshots --now");
    let left = cluster.must("snapshot list");
    let left = left
        .split_whitespace()
        .find(|word| word.starts_with("received.") && word.ends_with("@b"))
        .expect(&left);
    assert!(content(cluster, left) == expected, "a snapshot outlives its volume");
    expected
}

#[test]
fn no_feature_leaves_plaintext_and_another_implementation_reads_a_salvaged_volume() {
    for (pool, options) in
        [(&["--replicated"][..], "--encrypt"), (&[], "--encrypt --layout in-place"), (&["--replicated"], "")]
    {
        let mut cluster = Cluster::new(1, Vec::new()).in_directory();
        cluster.up_with(pool);
        cluster.must("key init --out %/master.key PASS");
        let expected = use_every_feature(&cluster, options);
        let (scratch, data) = (cluster.scratch().to_owned(), cluster.data());
        let found =
            search(MARK, &[&data, &scratch.join("repository"), &scratch.join("full"), &scratch.join("more")]);
        if options.is_empty() {
            assert!(["/journal/", "/files/", "/full"].iter().all(|place| found.contains(place)), "{found}");
            continue;
        }
        assert_eq!(found, "");
        cluster.down();
        let pool_dir = data.join(if pool.is_empty() { "pool" } else { "store1/data" });
        cluster.must(&format!("salvage --pool {} --to %/salvaged", pool_dir.display()));
        cluster.must("key export %/salvaged/v.xts --out %/data.key");
        let [key, image, plain] = ["data.key", "salvaged/v.xts", "plain"].map(|name| scratch.join(name));
        must("/usr/bin/python3", &["-c", DECRYPT, path(&key), path(&image), path(&plain)]);
        assert!(std::fs::read(plain).unwrap()[..expected.len()] == expected);
        cluster.up_with(pool);
        cluster.refuses("volume create back --origin %/salvaged/v.xts", "is encrypted");
        must("gzip", &["-k", path(&image)]);
        cluster.refuses("volume create back --from %/salvaged/v.xts.gz", "unpack it");
        std::fs::copy(&image, scratch.join("renamed.img")).unwrap();
        cluster.refuses("volume create back --from %/renamed.img", "ciphertext");
        cluster.must("volume create back --from %/salvaged/v.xts");
        assert!(content(&cluster, "back") == expected);
    }
}

#[test]
fn a_restored_keyring_does_not_make_a_replaced_key_current() {
    let cluster = Cluster::start(1);
    write_secret(&cluster.scratch().join("pasted"), "correct horse ");
    cluster.refuses("key init --out %/old.key --passphrase-file %/pasted", "ends with a space");
    cluster.must("key init --out %/old.key PASS");
    cluster.must("volume create v --size 1M --encrypt");
    let keyring = cluster.data().join("keys/keyring");
    let before = std::fs::read_to_string(&keyring).unwrap();
    cluster.must("key change --out %/new.key PASS");
    write_secret(&keyring, &before);
    assert!(cluster.must("key list").contains("retired"));
    cluster.refuses("key change --out %/third.key PASS", "key add");
    cluster.must("key add %/new.key PASS");
    cluster.must("key add %/old.key PASS");
    let title = std::fs::read_to_string(cluster.scratch().join("new.key")).unwrap();
    let list = cluster.must("key list");
    let current = list.lines().find(|line| line.contains("current")).expect(&list);
    assert!(current.contains(title.split(' ').nth(3).unwrap()), "{list}");

    let second = Cluster::start(1);
    second.must("key init --out %/own.key PASS");
    second.must(&format!("key add {} PASS", path(&cluster.scratch().join("new.key"))));
    cluster.must("snapshot create v@a");
    receive(&second, "v", &cluster.send_to("v@a", "stream")).unwrap();
    second.refuses(&format!("key remove {}", title.split(' ').nth(3).unwrap()), "volumes need");
}

#[test]
fn the_import_of_an_encrypted_volume_needs_no_temporary_file() {
    let cluster = Cluster::start(1);
    cluster.must("key init --out %/master.key PASS");
    let (raw, image) = (cluster.scratch().join("raw"), cluster.scratch().join("image.qcow2"));
    std::fs::write(&raw, marked(1 << 20)).unwrap();
    must("qemu-img", &["convert", "-O", "qcow2", path(&raw), path(&image)]);
    let import = |option: &str| {
        let script = r#"cat "$1" | TMPDIR=/nonexistent "$2" --dir "$3" volume create v --from - "$4""#;
        let (binary, data) = (csnap_processes::cluster::binary(), cluster.data());
        run("sh", &["-c", script, "-", path(&image), path(&binary), path(&data), option]).status.success()
    };
    assert!(!import("--no-encrypt") && import("--encrypt"));
    assert!(content(&cluster, "v") == marked(1 << 20));
}

#[test]
fn after_a_change_only_the_new_key_opens_the_pool() {
    let mut cluster = Cluster::start_in_directory(1);
    cluster.refuses("volume create v --size 1M --encrypt", "key init");
    cluster.must("key init --out %/old.key PASS");
    cluster.refuses("key init --out %/other.key PASS", "key change");
    cluster.must("volume create v --size 1M --encrypt");
    put(&cluster, "v", 0, &marked(4096));
    cluster.must("snapshot create v@a");
    let (stream, pool) = (cluster.send_to("v@a", "stream"), cluster.data().join("pool"));
    let wrapped =
        std::fs::read_to_string(pool.join("keys").read_dir().unwrap().next().unwrap().unwrap().path())
            .unwrap();
    assert_eq!(search(wrapped.trim(), &[&pool]).lines().count(), 2);

    let guest = Writer::start(&cluster.socket(1), "v", 16);
    cluster.refuses("key change --out %/old.key PASS", "has the current key");
    cluster.refuses("key change --out %/stream PASS", "exists");
    assert_eq!(cluster.must("key list").lines().count(), 2, "a refused change leaves no key");
    // The command is stopped after it has made the new key the current one.
    must("chattr", &["+i", path(&pool.join("keys"))]);
    let stopped = cluster.line("key change --out %/new.key PASS");
    must("chattr", &["-i", path(&pool.join("keys"))]);
    assert!(stopped.unwrap_err().contains("unfinished") && health(&cluster).contains("unfinished"));
    assert!(content(&cluster, "v@a")[..4096] == marked(4096));
    cluster.must("key change --out %/new.key PASS");
    guest.stop_and_verify();
    assert_eq!(search(wrapped.trim(), &[&pool]), "");
    assert_eq!(cluster.must("key list").lines().count(), 2);
    receive(&cluster, "older", &stream).unwrap();
    assert!(content(&cluster, "older")[..4096] == marked(4096));
    let exporter =
        std::fs::read_to_string(format!("/proc/{}/coredump_filter", cluster.pid("n1", "export_pid")))
            .unwrap();
    assert_eq!(exporter.trim(), "00000000");

    cluster.down();
    std::fs::remove_dir_all(cluster.data().join("keys")).unwrap();
    cluster.up();
    cluster.refuses("key init --out %/other.key PASS", "key add");
    cluster.must("key add %/old.key PASS");
    for export in ["v", "v@a"] {
        assert!(
            String::from_utf8_lossy(
                &run("qemu-io", &["-rf", "raw", "-c", "read 0 512", &cluster.uri(1, export)]).stderr
            )
            .contains("lacks the master key")
        );
    }
    assert!(health(&cluster).contains("this host lacks the master key"));
    let copy = cluster.scratch().join("new.key");
    std::fs::write(
        &copy,
        format!("\u{feff}{}", std::fs::read_to_string(&copy).unwrap().replace('\n', "\r\n")),
    )
    .unwrap();
    write_secret(&cluster.scratch().join("wrong"), "wrong");
    cluster.refuses("key add %/new.key --passphrase-file %/wrong", "the passphrase is wrong");
    let added: serde_json::Value =
        serde_json::from_str(&cluster.must("--json key add %/new.key PASS")).unwrap();
    assert!(content(&cluster, "v@a")[..4096] == marked(4096));
    cluster.must("volume delete v --recursive");
    cluster.must("volume delete older --recursive --now");
    cluster.refuses(&format!("key remove {}", added["added"].as_str().unwrap()), "own key");
}

#[test]
fn a_volume_is_encrypted_with_its_snapshots_and_plaintext_needs_consent() {
    let cluster = Cluster::start_in_directory(1);
    cluster.must("volume create v --size 1M --label tier=gold");
    for (offset, snapshot) in [(0, "a"), (8192, "b")] {
        put(&cluster, "v", offset, &marked(4096));
        cluster.must(&format!("snapshot create v@{snapshot}"));
    }
    let (plain, before) = (cluster.send_to("v@a..b", "plain"), ["v", "v@a"].map(|it| content(&cluster, it)));
    cluster.refuses("volume encrypt v", "key init");
    cluster.must("key init --out %/master.key PASS");
    cluster.must("key default on");
    cluster.refuses("clone v@a child", "--no-encrypt");
    cluster.refuses("volume create odd --size 1048577B", "size");
    for _ in 0..2 {
        cluster.must("volume encrypt v");
    }
    assert!(
        ["v", "v@a"].map(|it| content(&cluster, it)) == before
            && cluster.must("volume show v").contains("gold")
    );
    wait_until("the plaintext is freed", || search(MARK, &[&cluster.data().join("pool/head")]).is_empty());
    assert!(receive(&cluster, "v", &plain).is_err());
    cluster.must("clone v@a child");
    assert!(cluster.must("--json volume create new --size 1M").contains(r#""encrypted":true"#));

    cluster.must("repo init open %/repository --no-encryption");
    for to in ["%/image", "--repo open"] {
        cluster.refuses(&format!("backup v@a {to}"), "without encryption");
        cluster.must(&format!("backup v@a {to} --force"));
        cluster.must(&format!("backup v@b {to}"));
    }
    assert!(std::fs::read(cluster.scratch().join("image")).unwrap() == before[0]);
}

#[test]
fn neither_a_restore_nor_a_resumed_receive_keeps_an_outdated_key() {
    let cluster = Cluster::start(1);
    cluster.must("key init --out %/master.key PASS");
    cluster.must("repo init far %/repository PASS");
    cluster.must("volume create v --size 4M");
    put(&cluster, "v", 0, &marked(4 << 20));
    cluster.must("snapshot create v@a");
    cluster.must("clone v@a child");
    cluster.must("snapshot create child@a");
    cluster.must("backup v@a child@a --repo far");
    cluster.must("volume delete child --recursive --now");
    cluster.must("volume encrypt v");
    cluster.must("restore --repo far --all v");
    cluster.must("restore --repo far v@a --as older --alone");
    assert!(cluster.must("--json volume show older").contains(r#""encrypted":true"#));
    cluster.must("snapshot create v@b");
    cluster.must("backup v@b --repo far");
    let stream = cluster.send_to("v@b", "stream");
    File::options().write(true).open(&stream).unwrap().set_len(3 << 20).unwrap();
    receive(&cluster, "--resumable copy", &stream).unwrap_err();

    cluster.must("volume delete v --recursive --now");
    cluster.must("restore --repo far --all");
    assert!(cluster.must("--json volume show v").contains(r#""encrypted":true"#));
    receive(&cluster, "--resumable copy", &cluster.send_to("v@b", "stream")).unwrap();
    assert!(content(&cluster, "copy") == marked(4 << 20));
}
