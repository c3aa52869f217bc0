//! The exporter's vhost-user-blk front end. The crate `csnap-vhost` has the protocol.
//!
//! - `sockets`: one for each export that was asked for; `devices`: their connections; `disk`: an export as a device's disk.

mod devices;
mod disk;
mod sockets;

pub(super) use self::devices::Devices;
pub use self::disk::serial_number;
pub(super) use self::sockets::DeviceSockets;
