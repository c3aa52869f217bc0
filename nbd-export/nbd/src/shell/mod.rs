//! Sockets and tasks around the core.
//!
//! - [`listen`]: unix and TCP listeners with their options;
//! - [`mod@serve`]: accepts connections, pauses them, ends them in order; `door`: who is let in, and how many; `client`, [`age`]: who has connected;
//! - [`negotiate`]: one connection until it has its export; `attend` and [`connection`]: from then on; `dead_disk`: a guest that has lost its disk;
//! - `unix`, `moderated`, `polling`: fewer wake-ups on a unix socket; [`Guard`]: what a network is let in by;
//! - [`work`]: the requests of a connection that wait; `space`: writes that wait in a full pool.
//!
//! One task a connection reads *everything that has arrived*, does each request at once where the export can, and sends
//! *all replies with one write*: that, and not handing a cache hit to another thread, is where the speed comes from.

pub mod age;
pub mod attend;
pub mod client;
pub mod connection;
pub mod dead_disk;
pub mod door;
pub mod listen;
mod moderated;
pub mod negotiate;
mod polling;
mod seats;
mod secure;
pub mod serve;
pub mod space;
mod unix;
pub mod work;

pub use listen::Listener;
pub use secure::Guard;
pub use serve::serve;

/// How an exporter ends. Either way it finishes what it has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Connections are closed without an error, so that clients send the rest to the next exporter.
    Restart,
    /// The protocol's soft disconnect: new requests get ESHUTDOWN until the client says DISC. Guests see I/O errors.
    Soft,
}

/// Tells a connection that the exporter ends.
pub type Stopped = tokio::sync::watch::Receiver<Option<Stop>>;
