//! `csnap libvirt` against the schemas of two releases of libvirt, which `./test` unpacks.

use std::process::Command;

use csnap_processes::cluster::Cluster;
use csnap_processes::programs::outcome;

#[test]
fn the_element_is_valid_for_the_named_version() {
    let unpacked = std::env::var("CSNAP_LIBVIRT").expect("run this test with ./test");
    let cluster = Cluster::start(1);
    cluster.csnap(&["snapshot", "create", "demo@a"]);
    let file = cluster.scratch().join("domain.xml");
    for (version, suite, reconnects) in [("9.0.0", "bookworm", false), ("11.3", "trixie", true)] {
        for disk in [&["demo"][..], &["demo@a"], &["demo", "--movable"], &["demo", "--multi"]] {
            let output = cluster.run(&[&["libvirt", "--libvirt-version", version], disk].concat());
            let [element, note] =
                [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
            assert_eq!(
                (element.contains("<reconnect"), note.contains("I/O errors")),
                (reconnects, !reconnects),
                "{element}{note}"
            );
            let domain = format!(
                "<domain type='qemu'><name>g</name><os><type>hvm</type></os><devices>{element}</devices></domain>"
            );
            std::fs::write(&file, domain).unwrap();
            let schema = format!("{unpacked}/{suite}/usr/share/libvirt/schemas/domain.rng");
            outcome(Command::new("xmllint").args(["--noout", "--relaxng", &schema]).arg(&file))
                .expect(&element);
        }
    }
}
