//! The command lines of `csnap qemu` and `csnap libvirt`.

use csnap::Selector;

/// Which disk.
#[derive(Debug, clap::Args)]
pub(crate) struct DiskArgs {
    /// The volume (VOL) or snapshot (VOL@SNAP).
    #[arg(value_name = "VOL")]
    pub(crate) target: Selector,
    /// Allow live migration of the guest to another host (export VOL+shared).
    #[arg(long)]
    pub(crate) movable: bool,
    /// Let guests on several hosts write at once, for a cluster file system (export VOL+multi). Also allows
    /// live migration.
    #[arg(long, conflicts_with = "movable")]
    pub(crate) multi: bool,
    /// Use vhost-user-blk instead of NBD, and open its socket on this node. It is faster, but needs shared guest memory, and rules out
    /// QEMU's block jobs.
    #[arg(long)]
    pub(crate) vhost_user: bool,
}

/// Which disk, and what to say of it.
#[derive(Debug, clap::Args)]
pub(crate) struct QemuDisk {
    #[command(flatten)]
    pub(crate) disk: DiskArgs,
    /// Print the QMP commands that make a running QEMU see the volume's new, larger size.
    #[arg(long, conflicts_with = "vhost_user")]
    pub(crate) grown: bool,
    /// Version of the QEMU that will read the vhost-user options, such as 9.2. The default is the installed one.
    #[arg(long, value_name = "VERSION", requires = "vhost_user")]
    pub(crate) qemu_version: Option<Version>,
}

/// Which disk, and for which libvirt.
#[derive(Debug, clap::Args)]
pub(crate) struct LibvirtDisk {
    #[command(flatten)]
    pub(crate) disk: DiskArgs,
    /// Version of the libvirt that will read the element, such as 9.0. The default is the installed one. Before 9.2, a
    /// disk cannot reconnect, so its guest gets I/O errors when the exporter restarts.
    #[arg(long, value_name = "VERSION")]
    pub(crate) libvirt_version: Option<Version>,
}

/// Major and minor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(pub(crate) u32, pub(crate) u32);

impl std::str::FromStr for Version {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let mut numbers = text.split('.').chain(["0"]).map(|number| number.parse().ok());
        let (major, minor) =
            numbers.next().flatten().zip(numbers.next().flatten()).ok_or("expected a version such as 9.0")?;
        Ok(Self(major, minor))
    }
}
