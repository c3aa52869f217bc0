//! `csnap qemu` and `csnap libvirt`: a volume or snapshot as the disk of a guest, in the words of whoever runs it.

mod vhost;

use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, ensure};
use csnap::{Cluster, Sharing, Target};
use csnap_admin::PoolName;
use csnap_devices::Remote;
use csnap_exporter::serial_number;
use csnap_proto::limits::MULTI_BLOCK_BYTES;
use csnap_proto::message::label::SECTOR_BYTES_DEFAULT;
use csnap_proto::{Epoch, VolumeId};
use csnap_transport::whole;
use serde_json::{Value, json};

use crate::args::guest::{DiskArgs, LibvirtDisk, QemuDisk, Version};
use crate::output::{self, quoted};

/// How long a guest's requests wait for an exporter: a year, as on a kernel device. QEMU has no setting for an unlimited wait.
const RECONNECT_SECONDS: u32 = 365 * 86_400;

/// How long a starting QEMU tries to open its disk. It also retries after a refusal, and shows the reason only at the end.
const OPEN_SECONDS: u32 = 60;

/// The first libvirt whose disks can have `<reconnect>`. An earlier one drops the element without a word.
const LIBVIRT_RECONNECTS: Version = Version(9, 2);

/// Longest name of a node in QEMU's graph, bytes.
const NODE_NAME_BYTES_MAX: usize = 31;

struct GuestDisk {
    target: Target,
    sharing: Sharing,
    export: String,
    serial: String,
    node_name: String,
    /// The logical sector size, unless it is 512 bytes.
    sector_bytes: Option<u32>,
}

impl GuestDisk {
    async fn resolve(cluster: &Cluster, args: &DiskArgs, reconnects: bool) -> anyhow::Result<Self> {
        let sharing = match (args.multi, args.movable) {
            (true, _) => Sharing::Multi,
            (false, true) => Sharing::Movable,
            (false, false) => Sharing::Exclusive,
        };
        let target = cluster.resolve(&args.target).await?;
        let export = if reconnects {
            cluster.reconnecting_export_name(&target, sharing).await?
        } else {
            cluster.guest_export_name(&target, sharing).await?
        };
        let snapshot = match target.snapshot {
            Some(_) => Some(Epoch(cluster.snapshot(&target).await?.epoch)),
            None => None,
        };
        let of = cluster.volume(&target.volume).await?;
        let own = VolumeId::from_file_name(&of.id).context("the volume's id is invalid")?;
        let volume =
            if snapshot.is_some() { own } else { csnap_proto::message::label::first_id(&of.labels, own) };
        let node_name = node_name(cluster.own_pool(), &target);
        // Of smaller sectors QEMU would read whole blocks and write them back, over what another host has written.
        let sector_bytes = if args.multi { MULTI_BLOCK_BYTES } else { cluster.sector_bytes(&target).await? };
        let sector_bytes = Some(sector_bytes).filter(|bytes| *bytes != SECTOR_BYTES_DEFAULT);
        Ok(Self {
            target,
            sharing,
            export,
            node_name,
            sector_bytes,
            serial: serial_number((volume, snapshot)),
        })
    }
}

/// The options of a QEMU command line.
pub(crate) async fn qemu(
    cluster: &Cluster,
    json: bool,
    QemuDisk { disk: args, grown, qemu_version }: &QemuDisk,
) -> anyhow::Result<()> {
    let disk = &GuestDisk::resolve(cluster, args, true).await?;
    if args.vhost_user {
        return vhost::qemu(json, &vhost::socket(cluster, disk).await?, &disk.node_name, *qemu_version);
    }
    let socket = socket(cluster, &disk.target).await?;
    if *grown {
        ensure!(disk.target.snapshot.is_none(), "--grown applies only to volumes; a snapshot cannot grow");
        let size_bytes = cluster.volume(&disk.target.volume).await?.size_bytes;
        return growth(&socket, disk, size_bytes)
            .iter()
            .try_for_each(|command| output::print(&format!("{command}\n")));
    }
    let (blockdev, device) = options(&socket, disk);
    if json {
        return output::json(&json!({ "blockdev": blockdev, "device": device }));
    }
    output::print(&format!("-blockdev {} \\\n-device {device}\n", quoted(&blockdev)))
}

/// The element of a domain.
pub(crate) async fn libvirt(cluster: &Cluster, json: bool, wanted: &LibvirtDisk) -> anyhow::Result<()> {
    let version = wanted.libvirt_version.or_else(installed_libvirt);
    let reconnects = version.is_some_and(|version| version >= LIBVIRT_RECONNECTS);
    let disk = GuestDisk::resolve(cluster, &wanted.disk, reconnects).await?;
    if wanted.disk.vhost_user {
        return vhost::libvirt(json, &vhost::socket(cluster, &disk).await?);
    }
    let element = element(&socket(cluster, &disk.target).await?, &disk, reconnects);
    if !reconnects {
        let why = match version {
            Some(Version(major, minor)) => format!("libvirt {major}.{minor} cannot express it (9.2 can)"),
            None => "no libvirt was found here; for 9.2 or later, pass --libvirt-version".to_owned(),
        };
        output::note(format_args!(
            "<reconnect> is left out because {why}. The guest rides through a failover, but gets I/O errors from the moment \
             that this node's exporter restarts"
        ));
    }
    if json {
        output::json(&json!({ "disk": element, "reconnect": reconnects }))
    } else {
        output::print(&element)
    }
}

fn installed_libvirt() -> Option<Version> {
    ["virsh", "libvirtd", "/usr/sbin/libvirtd", "/usr/sbin/virtqemud"].into_iter().find_map(|program| {
        let output = whole::output_blocking(std::process::Command::new(program).arg("--version")).ok()?;
        String::from_utf8_lossy(&output.stdout).split_whitespace().last()?.parse().ok()
    })
}

/// The unix socket of this node's exporter.
async fn socket(cluster: &Cluster, target: &Target) -> anyhow::Result<String> {
    let remotes = cluster.nbd_uris(target, Sharing::Exclusive).await?;
    let mut remotes = remotes.iter().filter_map(|uri| uri.parse::<Remote>().ok());
    let socket = remotes.find_map(|remote| remote.socket().and_then(Path::to_str).map(str::to_owned));
    socket.context("the exporter has no unix socket; see csnap status")
}

fn options(socket: &str, disk: &GuestDisk) -> (String, String) {
    let (target, export) = (&disk.target, &disk.export);
    // A comma ends a value unless it is doubled.
    let socket = socket.replace(',', ",,");
    let name = &disk.node_name;
    let read_only = if target.snapshot.is_some() { ",read-only=on" } else { "" };
    let blockdev = format!(
        "driver=raw,node-name={name},file.driver=nbd,file.server.type=unix,file.server.path={socket},file.export={export},\
         file.reconnect-delay={RECONNECT_SECONDS},file.open-timeout={OPEN_SECONDS},discard=unmap{read_only}"
    );
    let mut device = format!("virtio-blk-pci,drive={name},serial={}", disk.serial);
    if disk.sharing == Sharing::Multi {
        device += ",share-rw=on";
    }
    if let Some(bytes) = disk.sector_bytes {
        device += &format!(",logical_block_size={bytes},physical_block_size={bytes}");
    }
    (blockdev, device)
}

/// QEMU asks for the size of an export only when it connects: so a new connection takes the place of the old one, below the raw
/// node that [`options`] gave the disk.
fn growth(socket: &str, disk: &GuestDisk, size_bytes: u64) -> [Value; 3] {
    let name = &disk.node_name;
    let unique = blake3::hash(format!("{name} {size_bytes}").as_bytes()).to_hex();
    let below = format!("csnap-nbd-{}", &unique[..12]);
    let nbd = json!({
        "driver": "nbd", "node-name": below, "server": { "type": "unix", "path": socket }, "export": disk.export,
        "reconnect-delay": RECONNECT_SECONDS, "discard": "unmap",
    });
    let raw = json!({ "driver": "raw", "node-name": name, "file": below, "discard": "unmap" });
    [
        json!({ "execute": "blockdev-add", "arguments": nbd }),
        json!({ "execute": "blockdev-reopen", "arguments": { "options": [raw] } }),
        json!({ "execute": "block_resize", "arguments": { "node-name": name, "size": size_bytes } }),
    ]
}

/// Letters, digits, `-`, `.` and `_`, a letter first. A name that had to be changed or cut ends in a hash, so no two are equal.
fn node_name(pool: PoolName, target: &Target) -> String {
    const HASH_DIGITS: usize = 10;
    const SEPARATORS: [char; 2] = ['/', '@'];
    let mut name = if pool.is_first() { format!("csnap-{target}") } else { format!("csnap-{pool}/{target}") };
    if name.len() <= NODE_NAME_BYTES_MAX && !name.contains(SEPARATORS) {
        return name;
    }
    let hash = blake3::hash(name.as_bytes()).to_hex();
    name.truncate(NODE_NAME_BYTES_MAX - HASH_DIGITS - 1);
    format!("{}-{}", name.replace(SEPARATORS, "_"), &hash[..HASH_DIGITS])
}

/// For the value of an XML attribute.
fn escaped(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        match character {
            '&' | '<' | '>' | '\'' | '"' | '\t' | '\n' | '\r' => {
                write!(escaped, "&#{};", u32::from(character)).expect("writing to memory does not fail");
            }
            other => escaped.push(other),
        }
    }
    escaped
}

fn element(socket: &str, disk: &GuestDisk, reconnects: bool) -> String {
    let (target, export, escaped) = (&disk.target, &disk.export, escaped(socket));
    let read_only = if target.snapshot.is_some() { "  <readonly/>\n" } else { "" };
    let multi = if disk.sharing == Sharing::Multi { "  <shareable/>\n" } else { "" };
    let blocks = disk.sector_bytes.map_or_else(String::new, |bytes| {
        format!("  <blockio logical_block_size='{bytes}' physical_block_size='{bytes}'/>\n")
    });
    let reconnect =
        if reconnects { format!("    <reconnect delay='{RECONNECT_SECONDS}'/>\n") } else { String::new() };
    format!(
        "<disk type='network' device='disk'>\n  \
         <driver name='qemu' type='raw' cache='none' discard='unmap'/>\n  \
         <source protocol='nbd' name='{export}'>\n    \
         <host transport='unix' socket='{escaped}'/>\n{reconnect}  \
         </source>\n  \
         <target dev='vda' bus='virtio'/>\n  \
         <serial>{}</serial>\n{read_only}{multi}{blocks}\
         </disk>\n",
        disk.serial
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_paths_stay_what_they_are() {
        let disk = |target: Target, sharing: Sharing| GuestDisk {
            export: sharing.export_name(&target),
            serial: String::new(),
            sector_bytes: None,
            node_name: node_name(PoolName::FIRST, &target),
            target,
            sharing,
        };
        let snapshot = disk("vm1@a".parse().expect("a target"), Sharing::Exclusive);
        let (blockdev, device) = options("/run/a, b/nbd.sock", &snapshot);
        assert!(blockdev.contains("server.path=/run/a,, b/nbd.sock,file.export=vm1@a,"), "{blockdev}");
        assert!(
            blockdev.ends_with(",read-only=on") && device.starts_with("virtio-blk-pci,drive=csnap-vm1_a-")
        );
        assert_eq!(quoted("it's"), r"'it'\''s'");
        assert!(element("/a&b", &snapshot, true).contains("socket='/a&#38;b'"));
        let movable = element("/a", &disk("vm1".parse().expect("a target"), Sharing::Movable), true);
        assert!(movable.contains("name='vm1+shared'"), "{movable}");
    }

    #[test]
    fn no_two_disks_have_the_same_node_name() {
        let long = "v".repeat(127);
        let targets = [
            format!("{long}1"),
            format!("{long}2"),
            "a_b".into(),
            "a@b".into(),
            "a_b@c".into(),
            "a@b_c".into(),
        ];
        let pools = [PoolName::FIRST, "a".parse().expect("a name")];
        let in_each = |text: &String| pools.map(|pool| node_name(pool, &text.parse().expect("a target")));
        let names: std::collections::BTreeSet<_> = targets.iter().flat_map(in_each).collect();
        assert!(
            names.len() == 2 * targets.len() && names.iter().all(|name| name.len() <= NODE_NAME_BYTES_MAX),
            "{names:?}"
        );
        assert!(names.contains("csnap-a_b"), "running guests know their volumes by these names");
    }
}
