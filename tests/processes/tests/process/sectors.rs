//! A volume's sector size reaches its guests, and every copy of the volume.

use std::os::unix::fs::FileExt;

use super::scripts::{ask, words};
use csnap_processes::cluster::Cluster;
use csnap_processes::programs::{must, path};

#[test]
fn a_disk_with_large_sectors_keeps_them_wherever_it_goes() {
    let cluster = Cluster::start_in_directory(1);
    let [image, origin, stream, repository] =
        ["image", "origin", "stream", "nas"].map(|name| cluster.scratch().join(name));
    for disk in [&image, &origin] {
        let file = std::fs::File::create(disk).expect("a file");
        file.set_len(8 << 20).and_then(|()| file.write_all_at(b"EFI PART", 4096)).expect("room");
    }
    let (image, origin, repository) = (path(&image), path(&origin), path(&repository));
    for line in [
        &format!("volume create imported --from {image}"),
        &format!("volume create overridden --from {image} --sector-size 512"),
        &format!("volume create adopted --origin {origin}"),
        "volume create empty --size 8M --sector-size 4K",
        "snapshot create imported@a",
        "clone imported@a clone",
        "volume create copy --from imported@a",
        &format!("repo init nas {repository} --no-encryption"),
        "backup imported@a --repo nas",
        "restore imported --repo nas --as restored",
    ] {
        cluster.csnap(&words(line));
    }
    std::fs::write(&stream, cluster.run(&words("send imported@a")).stdout).expect("room");
    let mut receive = std::process::Command::new(csnap_processes::cluster::binary());
    receive.arg("--dir").arg(cluster.data()).args(["receive", "received"]);
    assert!(
        receive.stdin(std::fs::File::open(&stream).expect("a file")).status().expect("it starts").success()
    );
    let kept = ask(&cluster, "volume delete imported --keep-snapshots --now")["deferred"]["imported"].take();
    ask(&cluster, &format!("clone {}@a late", kept.as_str().expect("a name")));

    for volume in ["adopted", "empty", "clone", "copy", "restored", "received", "late"] {
        assert_eq!(ask(&cluster, &format!("volume show {volume}"))["sector_bytes"], 4096, "{volume}");
    }
    assert_eq!(ask(&cluster, "volume show overridden")["sector_bytes"], 512);
    for export in ["clone", "received@a", "received@a+rw"] {
        let uri = format!("nbd+unix:///{export}?socket={}", path(&cluster.socket(1)));
        assert!(must("nbdinfo", &[&uri]).contains("block_size_minimum: 4096"), "{export}");
    }
    assert!(cluster.csnap(&words("qemu clone")).contains("logical_block_size=4096"));
    assert!(cluster.csnap(&words("libvirt received@a")).contains("logical_block_size='4096'"));
    assert!(!cluster.csnap(&words("qemu overridden")).contains("block_size"));
    assert!(cluster.refused(1, &words("volume resize clone --size +1K")).contains("sectors of 4096 bytes"));
}
