//! The options of a kernel device.

use clap::Args;

/// Sector of a device, unless given: what disks of guests have.
const BLOCK_BYTES: u32 = 512;

/// How a kernel device is set up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Args, serde::Serialize, serde::Deserialize)]
pub(crate) struct DeviceShape {
    /// Logical block size of the device in bytes: 512, 1024, 2048 or 4096. Always use the same value for a
    /// volume, or its partitions will not be found.
    #[arg(long, default_value_t = BLOCK_BYTES, value_parser = parse_block)]
    pub(crate) block_size: u32,
    /// Number of NBD connections, 1 to 16. With more than one, the kernel resends a request that takes over
    /// 30 s, and the original may still complete later, over newer data.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub(crate) connections: u8,
}

fn parse_block(text: &str) -> Result<u32, String> {
    let bytes = csnap_proto::quantity::size(text)
        .ok()
        .and_then(|bytes| u32::try_from(bytes).ok())
        .filter(|bytes| bytes.is_power_of_two() && (512..=4096).contains(bytes));
    bytes.ok_or_else(|| "the block size must be 512, 1024, 2048 or 4096".to_owned())
}
