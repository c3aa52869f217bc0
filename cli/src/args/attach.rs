//! The command line of `csnap attach`.

use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use csnap_proto::Target;

use crate::device::Remote;

/// Sector of a device, unless given: what disks of guests have.
const BLOCK_BYTES: u32 = 512;

#[derive(Debug, Args)]
pub(crate) struct Attach {
    /// The volume or snapshot; with --uri, the device.
    #[arg(value_name = "VOL", required_unless_present = "list")]
    what: Option<What>,
    /// Kernel device, such as /dev/nbd0.
    device: Option<PathBuf>,
    /// Connect the device to this export, csnap's or not: `nbd://HOST:PORT/EXPORT`, or `nbd+unix:///EXPORT?socket=PATH`.
    #[arg(long)]
    uri: Option<Remote>,
    /// List devices that are connected.
    #[arg(long, conflicts_with_all = ["what", "uri"])]
    list: bool,
    /// Other hosts write the volume at the same time, and say this too: for cluster file systems. Sectors have 4096 bytes.
    #[arg(long, conflicts_with_all = ["list", "uri"])]
    pub(crate) multi: bool,
    #[command(flatten)]
    pub(crate) shape: DeviceShape,
    /// Be what stays behind a device.
    #[arg(long, hide = true, requires = "uri")]
    keep: bool,
}

/// How a kernel device is set up.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct DeviceShape {
    /// Sector of the device, bytes: 512, or a power of two up to 4096. The same every time, or partitions are not found.
    #[arg(long, default_value_t = BLOCK_BYTES, value_parser = parse_block)]
    pub(crate) block_size: u32,
    /// Connections of the device. With several, the kernel sends a request again that takes over 30 s, and the
    /// first one may still be carried out afterwards.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub(crate) connections: u8,
}

#[derive(Clone, Debug)]
enum What {
    Export(Target),
    Device(PathBuf),
}

impl FromStr for What {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.starts_with('/') {
            return Ok(Self::Device(text.into()));
        }
        text.parse().map(Self::Export).map_err(|error: csnap_proto::NameError| error.to_string())
    }
}

fn parse_block(text: &str) -> Result<u32, String> {
    let bytes =
        text.parse().ok().filter(|bytes: &u32| bytes.is_power_of_two() && (512..=4096).contains(bytes));
    bytes.ok_or_else(|| "the block size must be 512, 1024, 2048 or 4096".to_owned())
}

/// What is meant by `csnap attach`.
#[derive(Debug)]
pub(crate) enum AttachUse<'a> {
    /// Say where it is.
    Locate(&'a Target),
    /// Connect a device to it.
    Connect(&'a Target, &'a PathBuf),
    /// Connect a device to what this names.
    ConnectTo(&'a Remote, &'a PathBuf),
    /// Connect it, and stay behind it.
    Keep(&'a Remote, &'a PathBuf),
    List,
}

impl Attach {
    /// The use, if the arguments are of one.
    pub(crate) fn usage(&self) -> Result<AttachUse<'_>, &'static str> {
        match (&self.what, &self.device, &self.uri) {
            (None, ..) => Ok(AttachUse::List),
            (Some(What::Export(target)), ..) if self.multi && target.snapshot.is_some() => {
                Err("--multi applies only to volumes; any number of nodes can attach a snapshot without it")
            }
            (Some(What::Export(target)), None, None) => Ok(AttachUse::Locate(target)),
            (Some(What::Export(target)), Some(device), None) => Ok(AttachUse::Connect(target, device)),
            (Some(What::Device(device)), None, Some(uri)) if self.keep => Ok(AttachUse::Keep(uri, device)),
            (Some(What::Device(device)), None, Some(uri)) => Ok(AttachUse::ConnectTo(uri, device)),
            _ => Err("csnap attach takes VOL, VOL DEVICE, --uri URI DEVICE, or --list"),
        }
    }
}
