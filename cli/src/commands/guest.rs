//! `csnap qemu` and `csnap libvirt`: a volume or snapshot as the disk of a guest, in the words of whoever runs it.

use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, ensure};
use csnap_proto::limits::MULTI_BLOCK_BYTES;
use csnap_proto::{MULTI, SHARED, Target};
use serde_json::{Value, json};

use super::attach::locate;
use crate::device::Remote;
use crate::operator::Session;
use crate::output::{self, quoted};

/// So long a guest's requests wait for an exporter that is restarted, seconds. QEMU fails them at once unless told.
const RECONNECT_SECONDS: u32 = 60;

/// Longest name of a node in QEMU's graph, bytes.
const NODE_NAME_BYTES_MAX: usize = 31;

/// Which disk.
#[derive(Debug, clap::Args)]
pub(crate) struct GuestDisk {
    /// The volume (VOL) or snapshot (VOL@SNAP).
    #[arg(value_name = "VOL")]
    target: Target,
    /// Allow live migration of the guest to another host (export VOL+shared).
    #[arg(long)]
    movable: bool,
    /// Let guests on several hosts write at once, for a cluster file system (export VOL+multi). Also allows
    /// live migration.
    #[arg(long, conflicts_with = "movable")]
    multi: bool,
}

/// Which disk, and what to say of it.
#[derive(Debug, clap::Args)]
pub(crate) struct QemuDisk {
    #[command(flatten)]
    disk: GuestDisk,
    /// Print the QMP commands that make a running QEMU see the volume's new, larger size.
    #[arg(long)]
    grown: bool,
}

impl GuestDisk {
    /// The name that the exporters know.
    fn export(&self) -> String {
        match self {
            // Snapshots are open to everybody anyway.
            Self { target, .. } if target.snapshot.is_some() => target.to_string(),
            Self { target, multi: true, .. } => format!("{target}{MULTI}"),
            Self { target, movable: true, .. } => format!("{target}{SHARED}"),
            Self { target, .. } => target.to_string(),
        }
    }
}

/// The options of a QEMU command line.
pub(crate) async fn qemu(dir: &Path, json: bool, QemuDisk { disk, grown }: &QemuDisk) -> anyhow::Result<()> {
    let socket = socket(dir, &disk.target).await?;
    if *grown {
        ensure!(disk.target.snapshot.is_none(), "--grown applies only to volumes; a snapshot cannot grow");
        let mut session = Session::open(dir).await?;
        let size_bytes = session.volume(&disk.target.volume).await?.size_bytes;
        session.close().await;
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
pub(crate) async fn libvirt(dir: &Path, json: bool, disk: &GuestDisk) -> anyhow::Result<()> {
    let element = element(&socket(dir, &disk.target).await?, disk);
    if json { output::json(&json!({ "disk": element })) } else { output::print(&element) }
}

/// The unix socket of this node's exporter.
async fn socket(dir: &Path, target: &Target) -> anyhow::Result<String> {
    let remotes = locate(dir, target, "").await?;
    let mut remotes = remotes.iter().filter_map(|uri| uri.parse::<Remote>().ok());
    let socket = remotes.find_map(|remote| remote.socket().and_then(Path::to_str).map(str::to_owned));
    socket.context("the exporter has no unix socket; see csnap status")
}

fn options(socket: &str, disk: &GuestDisk) -> (String, String) {
    let (target, export) = (&disk.target, disk.export());
    // A comma ends a value unless it is doubled.
    let socket = socket.replace(',', ",,");
    let name = node_name(target);
    let read_only = if target.snapshot.is_some() { ",read-only=on" } else { "" };
    let blockdev = format!(
        "driver=raw,node-name={name},file.driver=nbd,file.server.type=unix,file.server.path={socket},file.export={export},\
         file.reconnect-delay={RECONNECT_SECONDS},file.open-timeout={RECONNECT_SECONDS},discard=unmap{read_only}"
    );
    let mut device = format!("virtio-blk-pci,drive={name}");
    if disk.multi {
        // Of smaller sectors QEMU would read whole blocks and write them back, over what another host has written.
        device += &format!(
            ",share-rw=on,logical_block_size={MULTI_BLOCK_BYTES},physical_block_size={MULTI_BLOCK_BYTES}"
        );
    }
    (blockdev, device)
}

/// QEMU asks for the size of an export only when it connects: so a new connection takes the place of the old one, below the raw
/// node that [`options`] gave the disk.
fn growth(socket: &str, disk: &GuestDisk, size_bytes: u64) -> [Value; 3] {
    let name = node_name(&disk.target);
    let unique = blake3::hash(format!("{} {size_bytes}", disk.target).as_bytes()).to_hex();
    let below = format!("csnap-nbd-{}", &unique[..12]);
    let nbd = json!({
        "driver": "nbd", "node-name": below, "server": { "type": "unix", "path": socket }, "export": disk.export(),
        "reconnect-delay": RECONNECT_SECONDS, "discard": "unmap",
    });
    let raw = json!({ "driver": "raw", "node-name": name, "file": below, "discard": "unmap" });
    [
        json!({ "execute": "blockdev-add", "arguments": nbd }),
        json!({ "execute": "blockdev-reopen", "arguments": { "options": [raw] } }),
        json!({ "execute": "block_resize", "arguments": { "node-name": name, "size": size_bytes } }),
    ]
}

/// Letters, digits, `-`, `.` and `_`, a letter first. What is cut off may make two of them equal: then one is to be changed.
fn node_name(target: &Target) -> String {
    let mut name = format!("csnap-{target}").replace('@', "_");
    name.truncate(NODE_NAME_BYTES_MAX);
    name
}

fn element(socket: &str, disk: &GuestDisk) -> String {
    let (target, export) = (&disk.target, disk.export());
    let mut escaped = String::new();
    for character in socket.chars() {
        match character {
            '&' | '<' | '>' | '\'' | '"' => {
                write!(escaped, "&#{};", u32::from(character)).expect("writing to memory does not fail");
            }
            other => escaped.push(other),
        }
    }
    let read_only = if target.snapshot.is_some() { "  <readonly/>\n" } else { "" };
    let blocks =
        format!("logical_block_size='{MULTI_BLOCK_BYTES}' physical_block_size='{MULTI_BLOCK_BYTES}'");
    let multi = if disk.multi { format!("  <shareable/>\n  <blockio {blocks}/>\n") } else { String::new() };
    format!(
        "<disk type='network' device='disk'>\n  \
         <driver name='qemu' type='raw' cache='none' discard='unmap'/>\n  \
         <source protocol='nbd' name='{export}'>\n    \
         <host transport='unix' socket='{escaped}'/>\n    \
         <reconnect delay='{RECONNECT_SECONDS}'/>\n  \
         </source>\n  \
         <target dev='vda' bus='virtio'/>\n{read_only}{multi}\
         </disk>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_paths_stay_what_they_are() {
        let disk = |target: Target, movable| GuestDisk { target, movable, multi: false };
        let snapshot = disk("vm1@a".parse().expect("a target"), false);
        let (blockdev, device) = options("/run/a, b/nbd.sock", &snapshot);
        assert!(blockdev.contains("server.path=/run/a,, b/nbd.sock,file.export=vm1@a,"), "{blockdev}");
        assert!(blockdev.ends_with(",read-only=on") && device == "virtio-blk-pci,drive=csnap-vm1_a");
        assert_eq!(quoted("it's"), r"'it'\''s'");
        assert!(element("/a&b", &snapshot).contains("socket='/a&#38;b'"));
        let movable = element("/a", &disk("vm1".parse().expect("a target"), true));
        assert!(movable.contains("name='vm1+shared'"), "{movable}");
        let long =
            Target { volume: csnap_proto::Name::new("v".repeat(128)).expect("a name"), snapshot: None };
        assert_eq!(node_name(&long).len(), NODE_NAME_BYTES_MAX);
    }
}
