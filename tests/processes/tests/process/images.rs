//! `volume create --from` and `--origin` with images as people have them: the volume is right, or there is none.

use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::data::{content, noise, put, wait_until_detached};
use csnap_processes::cluster::{Cluster, binary, wait_until};
use csnap_processes::programs::{must, outcome, path};

/// File name, the format that csnap must report, and the arguments of `qemu-img convert`.
const CONTAINERS: [(&str, &str, &str); 11] = [
    ("plain.qcow2", "qcow2", "-O qcow2"),
    ("packed.qcow2", "qcow2", "-O qcow2 -c"),
    ("disk.qcow", "qcow", "-O qcow"),
    ("disk.qed", "qed", "-O qed"),
    ("sparse.vmdk", "vmdk", "-O vmdk"),
    ("stream.vmdk", "vmdk", "-O vmdk -o subformat=streamOptimized"),
    ("dynamic.vhd", "vhd", "-O vpc -o force_size=on"),
    ("fixed.vhd", "vhd", "-O vpc -o force_size=on,subformat=fixed"),
    ("disk.vhdx", "vhdx", "-O vhdx -o block_size=1M"),
    ("disk.vdi", "vdi", "-O vdi"),
    ("disk.hds", "parallels", "-O parallels"),
];

/// A cluster, and `disk.raw` in its scratch directory: 4 MiB, with data at both ends.
struct Bench {
    cluster: Cluster,
    disk: Vec<u8>,
}

impl Bench {
    fn new() -> Self {
        Self::on(Cluster::start(1))
    }

    fn on(cluster: Cluster) -> Self {
        let disk = [noise(1, 1 << 20), vec![0; 2 << 20], vec![7; 512 << 10], noise(2, 512 << 10)].concat();
        std::fs::write(cluster.scratch().join("disk.raw"), &disk).expect("a file of this test");
        Self { cluster, disk }
    }

    fn with_containers(cluster: Cluster) -> Self {
        let bench = Self::on(cluster);
        for (file, _, options) in CONTAINERS {
            bench.sh(&format!("qemu-img convert -f raw {options} disk.raw {file}")).expect("qemu-img");
        }
        bench
    }

    fn file(&self, name: &str) -> PathBuf {
        self.cluster.scratch().join(name)
    }

    /// Runs a shell line in the scratch directory, in which `create` creates the volume `v`. Returns standard error too.
    fn sh(&self, line: &str) -> Result<String, String> {
        let create = format!("create() {{ '{}' --dir data volume create v \"$@\"; }}", path(&binary()));
        let line = format!(
            "{create}; out=$({{ {line}; }} 2>&1) && echo \"$out\" || {{ echo \"$out\" >&2; exit 1; }}"
        );
        outcome(Command::new("sh").args(["-c", &line]).current_dir(self.cluster.scratch()))
    }

    /// What the line said, if it created the volume, which must then hold `expected`.
    #[track_caller]
    fn try_import(&self, line: &str, expected: &[u8]) -> Result<String, String> {
        let said = self.sh(line);
        assert_eq!(
            said.is_ok(),
            self.cluster.run(&["volume", "show", "v"]).status.success(),
            "{line}: {said:?}"
        );
        if said.is_ok() {
            assert!(content(&self.cluster, "v") == expected, "{line} gave a wrong volume: {said:?}");
            self.cluster.csnap(&["volume", "delete", "v"]);
        }
        said
    }

    #[track_caller]
    fn imports(&self, line: &str, says: &str) {
        let said = self.try_import(line, &self.disk).unwrap_or_else(|error| panic!("{line}: {error}"));
        assert!(said.contains(says), "{line}: {said}");
    }

    #[track_caller]
    fn refuses(&self, line: &str, says: &str) {
        let said = self.try_import(line, &self.disk).expect_err(line);
        assert!(said.contains(says), "{line}: {said}");
    }
}

#[test]
fn every_container_is_converted_whatever_its_name() {
    let bench = Bench::with_containers(Cluster::start(1));
    for (file, format, _) in CONTAINERS {
        bench.imports(
            &format!("cp {file} 'json:a,b.img'; create --from 'json:a,b.img'"),
            &format!(" as {format}\n"),
        );
        bench.imports(&format!("cat {file} | create --from - --layout thin"), &format!(" as {format}\n"));
    }
    bench.refuses("create --from disk.vdi --format qcow2", "looks like vdi");
}

#[test]
fn compressed_images_are_unpacked() {
    let bench = Bench::new();
    bench.sh("qemu-img convert -O qcow2 disk.raw disk.qcow2").unwrap();
    bench.imports("cat disk.raw | create --from -", "standard input as raw");
    for program in ["gzip", "xz", "lzma", "zstd", "bzip2", "lz4"] {
        bench.imports(
            &format!("{program} -1 <disk.raw >packed; create --from packed"),
            &format!("raw, unpacked with {program}"),
        );
        bench.refuses("head -c -9 packed | create --from -", program);
        bench.imports(
            &format!("{program} -1 <disk.qcow2 | create --from -"),
            &format!("qcow2, unpacked with {program}"),
        );
    }
}

#[test]
fn a_stream_longer_than_a_batch_grows_the_volume() {
    let bench = Bench::new();
    let long = [noise(3, 1 << 20).repeat(70), vec![0; 5 << 20], vec![1; 512]].concat();
    std::fs::write(bench.file("long"), &long).unwrap();
    for layout in ["in-place", "thin"] {
        bench.try_import(&format!("cat long | create --from - --layout {layout}"), &long).unwrap();
    }
    bench.refuses("cat long | create --from - --size 72M", "--size");
}

#[test]
fn a_truncated_container_never_gives_a_wrong_volume() {
    let bench = Bench::with_containers(Cluster::start(1));
    for (file, ..) in CONTAINERS {
        let whole = std::fs::read(bench.file(file)).unwrap();
        let mut refusals = 0;
        for length in [
            100,
            600,
            5000,
            70_000,
            300_000,
            whole.len() / 3,
            (1 << 20) + 8192,
            whole.len() - (600 << 10),
            whole.len() - 4096,
            whole.len() - 100,
        ] {
            std::fs::write(bench.file(file), &whole[..length]).unwrap();
            let line = format!("length={length}; create --from {file}");
            refusals += usize::from(bench.try_import(&line, &bench.disk).is_err());
        }
        assert!(refusals >= 2, "{file}");
    }
}

/// qemu-img reads this format, but cannot write it.
#[test]
fn a_bochs_image_is_converted_only_if_it_is_whole() {
    let bench = Bench::new();
    let mut image = vec![0; 512];
    for (at, text) in [(0, "Bochs Virtual HD Image"), (32, "Redolog"), (48, "Growing")] {
        image[at..at + text.len()].copy_from_slice(text.as_bytes());
    }
    // Version, header, extents, bitmap, extent, time and size.
    image[64..92]
        .copy_from_slice(&[0x20000, 512, 4, 256, 1 << 20, 0, 4 << 20].map(u32::to_le_bytes).concat());
    image.extend([0, u32::MAX, u32::MAX, 1].map(u32::to_le_bytes).concat());
    for extent in [0, 3] {
        image.extend([&[0xff; 512], &bench.disk[extent << 20..][..1 << 20]].concat());
    }
    std::fs::write(bench.file("image"), image).unwrap();
    bench.imports("create --from image", " as bochs");
    bench.refuses("head -c -4096 image | create --from -", "truncated");
}

#[test]
fn an_image_that_refers_to_other_files_never_reaches_qemu_img() {
    let bench = Bench::new();
    let makers = [
        "-f qcow2 -b disk.raw -F raw image",
        "-f qcow2 -o data_file=data.raw image 4M",
        "-f qed -b disk.raw -F raw image",
        "-f qcow -b disk.raw -F raw image",
        "-f vmdk -b base.vmdk -F vmdk image",
        "-f vmdk -o subformat=monolithicFlat image 4M",
    ];
    bench.sh("qemu-img create -f vmdk base.vmdk 4M; printf '#!/bin/sh\\ntouch called' >qemu-img; chmod +x qemu-img").unwrap();
    for maker in makers {
        bench.sh(&format!("rm -f image; qemu-img create {maker}")).unwrap();
        bench.refuses("PATH=$PWD:$PATH; create --from image", "refers to");
        bench.refuses("PATH=$PWD:$PATH; gzip <image | create --from -", "refers to");
    }
    assert!(!bench.file("called").exists());
}

#[test]
fn qemu_img_runs_under_limits() {
    let bench = Bench::new();
    let spy = "#!/bin/sh\\ncat /proc/self/limits >limits; exit 1";
    bench
        .sh(&format!("qemu-img create -f qcow2 image 4M; printf '{spy}' >qemu-img; chmod +x qemu-img"))
        .unwrap();
    bench.refuses("PATH=$PWD:$PATH; create --from image", "qemu-img cannot read it");
    let limits = must("grep", &["-E", "cpu time|address space", path(&bench.file("limits"))]);
    assert!(limits.lines().count() == 2 && !limits.contains("unlimited"), "{limits}");
}

#[test]
fn what_is_no_disk_is_refused_unless_it_is_called_raw() {
    let bench = Bench::new();
    bench.refuses("tar cf image disk.raw; create --from image", "tar archive");
    bench.refuses("gzip -1 <image | create --from -", "tar archive");
    bench
        .try_import("create --from image --format raw", &std::fs::read(bench.file("image")).unwrap())
        .unwrap();
    bench
        .refuses("/usr/bin/python3 -m zipfile -c image.zip disk.raw; create --from image.zip", "zip archive");
    bench.refuses("tar c --format=v7 disk.raw | create --from -", "tar archive");
    bench.refuses("echo disk.raw | cpio -o -H bin | create --from -", "cpio archive");
    bench.refuses(r#"echo '{"error": "not found"}' | create --from -"#, "JSON");
    bench.imports("lz4 -l <disk.raw | create --from -", "lz4");
    bench.refuses("echo '<!DOCTYPE html>' | create --from -", "web page");
    bench.refuses("true | create --from -", "empty");
    bench.sh("qemu-img convert -O qcow2 disk.raw image; qemu-img snapshot -c old image").unwrap();
    bench.imports("create --from image", "its internal snapshot stays behind");
}

#[test]
fn a_container_is_not_adopted_unless_it_is_called_raw() {
    let bench = Bench::with_containers(Cluster::start_in_directory(1));
    for (file, format, _) in CONTAINERS {
        bench.refuses(&format!("create --origin {file}"), &format!("a {format} image"));
    }
    bench.refuses("gzip -1 <disk.raw >disk.gz; create --origin disk.gz", "gzip");
    bench
        .try_import("create --origin disk.vdi --format raw", &std::fs::read(bench.file("disk.vdi")).unwrap())
        .unwrap();
}

#[test]
fn a_sound_image_with_a_signature_or_from_a_crash_is_imported_and_advice_gives_the_disk() {
    let mut bench = Bench::new();
    bench
        .imports("{ gzip -c disk.raw; echo signed by the vendor; } | create --from -", "ignored a signature");
    for program in ["gzip", "bzip2"] {
        let damaged_stream = format!("printf X; head -c 1M /dev/zero | {program} | tail -c +2");
        let refusal = bench
            .try_import(&format!("{{ {program} -c disk.raw; {damaged_stream}; }} | create --from -"), &[]);
        assert!(refusal.unwrap_err().contains("truncated or corrupt"));
    }
    for damaged in [
        "gzip -c disk.raw; head -c 16 /dev/zero; echo rest",
        "gzip -c disk.raw; head -c 64 /dev/zero",
        "xz -0c disk.raw; head -c 64 /dev/zero",
    ] {
        let refusal = bench.try_import(&format!("{{ {damaged}; }} | create --from -"), &[]);
        assert!(refusal.unwrap_err().contains("truncated or corrupt"));
    }

    bench.sh("qemu-img create -f qcow2 -o lazy_refcounts=on open.qcow2 4M").unwrap();
    bench.sh("qemu-io -c 'write -s disk.raw 0 4M' -c flush -c 'sigraise 9' open.qcow2").unwrap_err();
    bench.sh("qemu-img check open.qcow2").unwrap_err();
    bench.imports("create --from open.qcow2", "qcow2");
    bench.try_import("head -c 2M open.qcow2 | create --from -", &[]).unwrap_err();

    // A partition table whose backup would lie beyond the end.
    bench.disk[512..520].copy_from_slice(b"EFI PART");
    std::fs::write(bench.file("disk.raw"), &bench.disk).unwrap();
    let refusal = bench.try_import("gzip -c disk.raw >FILE && create --from FILE", &[]).unwrap_err();
    bench.imports(
        &refusal.rsplit_once(", run ").unwrap().1.trim().replace("csnap volume create NAME", "create"),
        "raw",
    );
}

#[test]
fn a_vhd_keeps_the_end_that_its_geometry_lacks() {
    let bench = Bench::with_containers(Cluster::start(1));
    let mut image = std::fs::read(bench.file("dynamic.vhd")).unwrap();
    change_vhd_footer(&mut image, |footer| {
        footer[28..32].copy_from_slice(b"vpc ");
        footer[56..60].copy_from_slice(&[0, 120, 4, 17]);
    });
    std::fs::write(bench.file("short.vhd"), image).unwrap();
    bench.imports("create --from short.vhd", " as vhd");
}

/// Changes both copies, and their checksums.
fn change_vhd_footer(image: &mut [u8], change: impl Fn(&mut [u8])) {
    for at in [0, image.len() - 512] {
        let footer = &mut image[at..][..512];
        change(footer);
        footer[64..68].fill(0);
        let sum: u32 = footer.iter().map(|byte| u32::from(*byte)).sum();
        footer[64..68].copy_from_slice(&(!sum).to_be_bytes());
    }
}

#[test]
fn an_image_that_cannot_be_imported_is_refused_with_its_cause() {
    let bench = Bench::with_containers(Cluster::start(1));
    let refuses = |file: &str, says: &str, change: &dyn Fn(&mut Vec<u8>)| {
        let mut image = std::fs::read(bench.file(file)).unwrap();
        change(&mut image);
        std::fs::write(bench.file("changed"), image).unwrap();
        bench.refuses("create --from changed", says);
    };
    refuses("dynamic.vhd", "VBoxManage", &|image| change_vhd_footer(image, |footer| footer[63] = 4));
    refuses("disk.vdi", "differencing", &|image| image[76] = 4);
    // qemu-img puts the items 64 KiB behind their table: the file's parameters first, and the sector size at byte 32.
    let items = |image: &[u8]| {
        image.chunks(1 << 20).position(|part| part.starts_with(b"metadata")).unwrap() << 20 | 64 << 10
    };
    refuses("disk.vhdx", "differencing", &|image| {
        let at = items(image);
        image[at + 4] |= 2;
    });
    refuses("disk.vhdx", "sectors of 4096 bytes", &|image| {
        let at = items(image);
        image[at + 32..][..4].copy_from_slice(&4096u32.to_le_bytes());
    });
    for (magic, says) in
        [(&b"shdw\0\0\0\x01"[..], "ASIF"), (b"EVF\t\r\n\xff\0", "E01"), (b"\x3a\xff\x26\xed", "Android")]
    {
        refuses("disk.raw", says, &|image| image[..magic.len()].copy_from_slice(magic));
    }
}

#[test]
fn qemu_and_csnap_keep_each_other_off_an_image() {
    let bench = Bench::on(Cluster::start_in_directory(1));
    let open = |options: &[&str]| {
        let mut qemu = Command::new("qemu-io");
        qemu.args(["-f", "raw"]).args(options).arg(bench.file("disk.raw"));
        let mut qemu = qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // It prompts once the image is open.
        qemu.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        qemu
    };
    let mut writer = open(&[]);
    for line in ["create --from disk.raw", "create --from - <disk.raw", "create --origin disk.raw"] {
        bench.refuses(line, "open for writing");
    }
    writer.wait().unwrap();
    let mut reader = open(&["-r"]);
    bench.imports("create --from disk.raw", " as raw");
    reader.wait().unwrap();

    let can_write = || bench.sh("qemu-io -f raw -c flush disk.raw").is_ok();
    bench.sh("create --origin disk.raw").unwrap();
    bench.cluster.csnap(&["snapshot", "create", "v@a"]);
    put(&bench.cluster, "v", 0, &[1; 4096]);
    wait_until_detached(&bench.cluster, "v");
    wait_until("the server holds the origin", || !can_write());
    bench.cluster.csnap(&["snapshot", "delete", "v@a"]);
    bench.cluster.csnap(&["volume", "delete", "v"]);
    wait_until("the server has let it go", can_write);
}

#[test]
fn an_image_that_does_not_fit_blames_the_pool_and_leaves_no_volume() {
    let bench = Bench { cluster: Cluster::start_on_disk(1, 64 << 20), disk: noise(1, 80 << 20) };
    std::fs::write(bench.file("disk.raw"), &bench.disk).unwrap();
    bench.sh("qemu-img convert -f raw -O qcow2 disk.raw disk.qcow2").unwrap();
    for image in ["disk.raw", "disk.qcow2"] {
        let said = bench.try_import(&format!("create --json --from {image}"), &bench.disk).unwrap_err();
        assert!(said.contains("\"no_space\"") && !said.contains("cannot read"), "{image}: {said}");
    }
}
