//! Real NBD clients, as witnesses that we speak NBD and not a dialect of our own.

use csnap_processes::cluster::Cluster;
use csnap_processes::programs::{must, path, run};

#[test]
fn nbdinfo_sees_volumes_and_snapshots() {
    let cluster = Cluster::start(1);
    cluster.csnap(&["snapshot", "create", "demo@a"]);
    let info = must("nbdinfo", &["--json", &cluster.uri(1, "demo")]);
    let info: serde_json::Value = serde_json::from_str(&info).expect("JSON");
    let export = &info["exports"][0];
    assert_eq!(export["export-size"], 1 << 30);
    for flag in ["can_flush", "can_fua", "can_trim", "can_zero", "can_multi_conn"] {
        assert_eq!(export[flag], true, "{flag}");
    }
    let snapshot = must("nbdinfo", &["--json", &cluster.uri(1, "demo@a")]);
    let snapshot: serde_json::Value = serde_json::from_str(&snapshot).expect("JSON");
    assert_eq!(snapshot["exports"][0]["is_read_only"], true);
    let list = must("nbdinfo", &["--list", &cluster.uri(1, "")]);
    assert!(list.contains("demo") && list.contains("demo@a"), "{list}");
    must("nbdinfo", &["--map", &cluster.uri(1, "demo")]);
}

#[test]
fn nbdcopy_goes_both_ways_with_four_connections() {
    let cluster = Cluster::start(1);
    let (image, back) = (cluster.scratch().join("image"), cluster.scratch().join("back"));
    must("truncate", &["-s", "1G", path(&image)]);
    must("mkfs.ext4", &["-q", "-F", "-d", "/usr/share/doc", path(&image)]);
    let uri = cluster.uri(1, "demo");
    must("nbdcopy", &["--connections=4", path(&image), &uri]);
    must("nbdcopy", &["--connections=4", &uri, path(&back)]);
    must("cmp", &[path(&image), path(&back)]);
    must("nbdcopy", &[&format!("nbd://{}/demo", cluster.tcp()), path(&back)]);
    must("cmp", &[path(&image), path(&back)]);
    let bytes = std::fs::metadata(&back).expect("it is there").len();
    println!("{bytes} bytes of an ext4 image copied in once and out twice, no difference");
}

#[test]
fn qemu_tools_read_write_compare_and_map() {
    let cluster = Cluster::start(1);
    let uri = cluster.uri(1, "demo");
    let script = [
        "-c",
        "write -P 0x11 0 1M",
        "-c",
        "write -f -P 0x22 512k 64k",
        "-c",
        "write -z 128k 64k",
        "-c",
        "flush",
        "-c",
        "read -P 0x22 512k 64k",
        "-c",
        "read -P 0 128k 64k",
        "-c",
        "discard 0 64k",
        "-c",
        "write -P 0x33 513 3",
    ];
    let output = must("qemu-io", &[&["-f", "raw"][..], &script, &[&uri]].concat());
    assert!(!output.contains("failed") && !output.contains("Pattern verification"), "{output}");
    let copy = cluster.scratch().join("copy.qcow2");
    must("qemu-img", &["convert", "-f", "raw", "-O", "qcow2", &uri, path(&copy)]);
    let compared = must("qemu-img", &["compare", "-f", "raw", "-F", "qcow2", &uri, path(&copy)]);
    assert!(compared.contains("identical"), "{compared}");
    must("qemu-img", &["map", "--output=json", "-f", "raw", &uri]);
}

#[test]
fn a_qcow2_inside_a_volume_checks_clean_and_so_does_its_snapshot() {
    let cluster = Cluster::start(1);
    let uri = cluster.uri(1, "demo");
    must("qemu-img", &["create", "-f", "qcow2", &uri, "256M"]);
    must("qemu-io", &["-f", "qcow2", "-c", "write -P 1 0 8M", &uri]);
    cluster.csnap(&["snapshot", "create", "demo@a"]);
    must("qemu-io", &["-f", "qcow2", "-c", "write -P 2 4M 8M", "-c", "discard 0 1M", &uri]);
    for (export, read) in [("demo", "read -P 2 4M 8M"), ("demo@a", "read -P 1 0 8M")] {
        must("qemu-img", &["check", "-f", "qcow2", &cluster.uri(1, export)]);
        must("qemu-io", &["-r", "-f", "qcow2", "-c", read, &cluster.uri(1, export)]);
    }
}

#[test]
fn qemu_takes_the_options_that_are_printed_for_it() {
    let cluster = Cluster::start(1);
    cluster.csnap(&["snapshot", "create", "demo@a"]);
    for (target, command, is_writable) in
        [("demo", "write -P 7 0 1M", true), ("demo@a", "read -P 0 0 1M", false)]
    {
        let told: serde_json::Value =
            serde_json::from_str(&cluster.csnap(&["--json", "qemu", target])).expect("JSON");
        let options = told["blockdev"].as_str().expect("options");
        let mode: &[&str] = if is_writable { &[] } else { &["-r"] };
        let said = must("qemu-io", &[mode, &["--image-opts", "-c", command, options]].concat());
        assert!(!said.contains("failed"), "{said}");
        let disk = cluster.csnap(&["libvirt", target]);
        assert!(disk.contains(path(&cluster.socket(1))) && disk.contains("</disk>"), "{disk}");
    }
}

#[test]
fn fio_verifies_what_it_wrote_over_a_snapshot() {
    let cluster = Cluster::start(1);
    let uri = format!("--uri={}", cluster.uri(1, "demo"));
    let job = [
        "--name=v",
        "--ioengine=nbd",
        "--bs=4k",
        "--iodepth=32",
        "--size=32M",
        "--verify=crc32c",
        "--verify_state_save=0",
    ];

    let fio = |more: &[&str]| must("fio", &[&job[..], more, &[&uri]].concat());
    fio(&["--rw=randwrite", "--verify_fatal=1"]);
    cluster.csnap(&["snapshot", "create", "demo@a"]);
    fio(&["--rw=randwrite", "--verify_fatal=1", "--randseed=7"]);
    println!("fio verified 32 MiB, before and after a snapshot");
}

#[test]
fn zeroing_is_quick_or_not_done_where_a_client_wants_that() {
    let cluster = Cluster::start(1);
    let zeroes = |volume: &str, flags: &str| {
        let commands = ["-f", "raw", "-c", "write -P 7 0 1M", "-c", &format!("write -z -n {flags} 0 1M")];
        let checked = ["-c", "read -P 0 0 1M", &cluster.uri(1, volume)];
        run("qemu-io", &[&commands[..], &checked].concat()).status.success()
    };
    for layout in ["thin", "in-place"] {
        cluster.csnap(&["volume", "create", layout, "--layout", layout, "--size", "1M"]);
        cluster.csnap(&["snapshot", "create", &format!("{layout}@a")]);
        assert_eq!(zeroes(layout, "-u"), layout == "thin", "{layout}");
        assert!(!zeroes(layout, ""), "{layout}: with its space kept");
    }
}

/// A newer one than the system's, with the C library that it wants.
fn newer(program: &str, arguments: &[&str]) -> String {
    let home = std::env::var("CSNAP_LIBNBD").expect("CSNAP_LIBNBD: ./test sets it");
    let [loader, libraries, program] =
        ["lib64/ld-linux-x86-64.so.2", "lib/x86_64-linux-gnu", &format!("bin/{program}")]
            .map(|file| format!("{home}/usr/{file}"));
    must(&loader, &[&["--library-path", &libraries, &program][..], arguments].concat())
}

#[test]
fn a_newer_libnbd_speaks_with_extended_headers() {
    let cluster = Cluster::start(1);
    cluster.csnap(&["volume", "create", "large", "--size", "1T"]);
    let uri = cluster.uri(1, "large");
    let info: serde_json::Value = serde_json::from_str(&newer("nbdinfo", &["--json", &uri])).expect("JSON");
    assert_eq!(info["extended"], true, "{info}");
    assert_eq!(info["exports"][0]["can_block_status_payload"], true, "{info}");
    // One answer of 64 bits.
    let map = newer("nbdinfo", &["--map", &uri]);
    assert_eq!(map.lines().count(), 1, "{map}");
    assert!(map.contains(&(1u64 << 40).to_string()), "{map}");
    let (image, back) = (cluster.scratch().join("image"), cluster.scratch().join("back"));
    must("truncate", &["-s", "1G", path(&image)]);
    must("mkfs.ext4", &["-q", "-F", "-d", "/usr/share/doc", path(&image)]);
    let uri = cluster.uri(1, "demo");
    newer("nbdcopy", &["--flush", path(&image), &uri]);
    newer("nbdcopy", &[&uri, path(&back)]);
    must("cmp", &[path(&image), path(&back)]);
}
