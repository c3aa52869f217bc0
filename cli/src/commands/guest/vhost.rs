//! `csnap qemu --vhost-user` and `csnap libvirt --vhost-user`.

use anyhow::Context;
use csnap::Cluster;
use csnap_transport::whole;
use serde_json::json;

use super::{GuestDisk, escaped};
use crate::args::guest::Version;
use crate::output::{self, quoted};

/// The first QEMU with `reconnect-ms`. Later ones have dropped `reconnect`.
const QEMU_RECONNECT_MS: Version = Version(9, 2);

pub(super) async fn socket(cluster: &Cluster, disk: &GuestDisk) -> anyhow::Result<String> {
    let socket = cluster.vhost_user_socket(&disk.target, disk.sharing).await?;
    Ok(socket.to_str().context("the socket's path is not UTF-8")?.to_owned())
}

pub(super) fn qemu(json: bool, socket: &str, id: &str, version: Option<Version>) -> anyhow::Result<()> {
    let reconnect = if version.or_else(installed_qemu) >= Some(QEMU_RECONNECT_MS) {
        "reconnect-ms=200"
    } else {
        "reconnect=1"
    };
    let chardev = format!("socket,id={id},path={},{reconnect}", socket.replace(',', ",,"));
    let device = format!("vhost-user-blk-pci,chardev={id}");
    if json {
        return output::json(&json!({ "chardev": chardev, "device": device, "socket": socket }));
    }
    output::note(
        "the guest's memory must be shared: -object memory-backend-memfd,id=ram,size=SIZE,share=on -machine memory-backend=ram",
    );
    output::print(&format!("-chardev {} \\\n-device {device}\n", quoted(&chardev)))
}

pub(super) fn libvirt(json: bool, socket: &str) -> anyhow::Result<()> {
    let element = format!(
        "<disk type='vhostuser' device='disk'>\n  \
         <driver name='qemu' type='raw'/>\n  \
         <source type='unix' path='{}'>\n    \
         <reconnect enabled='yes' timeout='1'/>\n  \
         </source>\n  \
         <target dev='vda' bus='virtio'/>\n\
         </disk>\n",
        escaped(socket)
    );
    if json {
        return output::json(&json!({ "disk": element, "reconnect": true, "socket": socket }));
    }
    output::note(
        "the guest's memory must be shared: <memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>",
    );
    output::print(&element)
}

fn installed_qemu() -> Option<Version> {
    [&format!("qemu-system-{}", std::env::consts::ARCH), "/usr/libexec/qemu-kvm"].into_iter().find_map(
        |program| {
            let output = whole::output_blocking(std::process::Command::new(program).arg("--version")).ok()?;
            String::from_utf8_lossy(&output.stdout).split_once("version ")?.1.parse().ok()
        },
    )
}
