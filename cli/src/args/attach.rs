//! The command line of `csnap attach`.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::Args;
use csnap::Selector;
use csnap_devices::{AUTO, DeviceShape, Remote};

#[derive(Debug, Args)]
pub(crate) struct Attach {
    /// The volume (VOL) or snapshot (VOL@SNAP). With --uri, give the device here instead.
    #[arg(value_name = "VOL", required_unless_present = "list")]
    what: Option<What>,
    /// Kernel device to connect, such as /dev/nbd0, or `auto` to choose a free one and print it. Without it, the URI is printed.
    device: Option<PathBuf>,
    /// Connect the device to this export of any NBD server, without TLS: `nbd://HOST:PORT/EXPORT` or
    /// `nbd+unix:///EXPORT?socket=PATH`. Needs no agent.
    #[arg(long)]
    uri: Option<Remote>,
    /// List the connected devices.
    #[arg(long, conflicts_with_all = ["what", "uri"])]
    list: bool,
    /// Attach in multi-writer mode, for a cluster file system. Every host must use this option. The block
    /// size is 4096 bytes.
    #[arg(long, conflicts_with_all = ["list", "uri"])]
    pub(crate) multi: bool,
    /// Let other nodes attach the volume with this option too, for a guest's live migration. Never mount a file system on two of them.
    #[arg(long, conflicts_with_all = ["list", "uri", "multi"])]
    pub(crate) movable: bool,
    #[command(flatten)]
    shape: Shape,
    /// Run as the background process that reconnects a device.
    #[arg(long, hide = true, requires = "uri")]
    keep: bool,
}

#[derive(Clone, Debug)]
enum What {
    Export(Selector, String),
    Device(PathBuf),
}

impl FromStr for What {
    type Err = csnap::Error;

    fn from_str(text: &str) -> csnap::Result<Self> {
        if text.starts_with('/') {
            return Ok(Self::Device(text.into()));
        }
        text.parse().map(|target| Self::Export(target, text.to_owned()))
    }
}

/// What is meant by `csnap attach`. A device of `None` is any free one.
#[derive(Debug)]
pub(crate) enum AttachUse<'a> {
    /// Say where it is.
    Locate(&'a Selector),
    /// Connect a device to it.
    Connect(&'a Selector, Option<&'a Path>),
    /// Connect a device to what this names.
    ConnectTo(&'a Remote, Option<&'a Path>),
    /// Connect it, and stay behind it.
    Keep(&'a Remote, Option<&'a Path>),
    List,
}

impl Attach {
    pub(crate) fn shape(&self) -> DeviceShape {
        DeviceShape { block_size: self.shape.block_size, connections: self.shape.connections }
    }

    /// The use, if the arguments are of one.
    pub(crate) fn usage(&self) -> Result<AttachUse<'_>, &'static str> {
        let by_uri = |uri, device| {
            Ok(if self.keep { AttachUse::Keep(uri, device) } else { AttachUse::ConnectTo(uri, device) })
        };
        match (&self.what, &self.device, &self.uri) {
            (None, ..) => Ok(AttachUse::List),
            (Some(What::Export(target, _)), ..) if self.multi && target.is_snapshot() => {
                Err("--multi applies only to volumes; any number of nodes can attach a snapshot without it")
            }
            (Some(What::Export(target, _)), None, None) => Ok(AttachUse::Locate(target)),
            (Some(What::Export(target, _)), Some(device), None) => {
                Ok(AttachUse::Connect(target, (device != AUTO).then_some(device)))
            }
            (Some(What::Device(device)), None, Some(uri)) => by_uri(uri, Some(device)),
            (Some(What::Export(_, word)), None, Some(uri)) if word == AUTO => by_uri(uri, None),
            _ => Err("csnap attach takes VOL, VOL DEVICE, --uri URI DEVICE, or --list"),
        }
    }
}

/// Sector of a device, unless given: what disks of guests have.
const BLOCK_BYTES: u32 = 512;

/// How a kernel device is set up.
#[derive(Clone, Copy, Debug, Args)]
struct Shape {
    /// The least logical block size of the device in bytes: 512, 1024, 2048 or 4096. A volume with larger sectors gets those.
    #[arg(long, default_value_t = BLOCK_BYTES, value_parser = parse_block)]
    block_size: u32,
    /// Number of NBD connections, 1 to 16. With more than one, the kernel resends a request that takes over
    /// 30 s, and the original may still complete later, over newer data.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=16))]
    connections: u8,
}

fn parse_block(text: &str) -> Result<u32, String> {
    let bytes = csnap_proto::quantity::size(text)
        .ok()
        .and_then(|bytes| u32::try_from(bytes).ok())
        .filter(|bytes| bytes.is_power_of_two() && (512..=4096).contains(bytes));
    bytes.ok_or_else(|| "the block size must be 512, 1024, 2048 or 4096".to_owned())
}
