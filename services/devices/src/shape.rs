//! The options of a kernel device.

/// How a kernel device is set up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DeviceShape {
    /// The logical block size, in bytes.
    pub block_size: u32,
    pub connections: u8,
}
