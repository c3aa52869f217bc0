//! Streams between csnap's processes, and who is at the other end of them.
//!
//! A daemon listens on TCP, with TLS or on this machine alone without, and on unix sockets. Whatever it is, whoever comes
//! through is a [`Caller`](csnap_proto::Caller) before a byte of the conversation is read: by certificate, or because this
//! machine's own sockets were open to them. What a caller may ask for is not decided here.
//!
//! - [`Address`]: where somebody listens;
//! - [`TlsConfig`]: the `[tls]` of a configuration file, and where it is required;
//! - [`Strangers`]: who may be half-way in, pure; `Hall`: their places; `Complaints`: how much is said of them;
//! - [`Unreached`]: why there is nobody, and whether to try again is of use;
//! - `Stream`, `Tls`, `unix` (feature `shell`): the streams; `free_port`: where a listener can come back to;
//! - `handshake`: how a connection to a server is authenticated; `users`: who is at the other end of loopback TCP;
//! - `listener`: a client's check of the user who listens on a loopback port;
//! - `relay`: connections through a third host; `rendezvous`: a unix socket in place of TCP within a host;
//! - `frames`: messages on a stream; `file`: replaces a daemon's small files;
//! - `issue` (feature `issue`): makes certificates; `certificate`: reads them from text.
//!
//! *Architecture Invariant*: bytes leave the machine encrypted or not at all. Both ways onto a network, [`check_listen`]
//! and `dial`, refuse an address that other machines reach while there is no certificate.
//!
//! This is an inner crate of csnap. Programs should use the crate `csnap` instead.

mod address;
#[cfg(feature = "issue")]
pub mod certificate;
#[cfg(feature = "shell")]
mod complaints;
mod config;
pub mod config_file;
#[cfg(feature = "shell")]
pub mod descriptors;
#[cfg(feature = "shell")]
mod explain;
#[cfg(feature = "shell")]
pub mod file;
#[cfg(feature = "shell")]
pub mod frames;
#[cfg(feature = "shell")]
mod hall;
#[cfg(feature = "shell")]
pub mod handshake;
#[cfg(feature = "issue")]
pub mod issue;
#[cfg(feature = "shell")]
pub mod listener;
#[cfg(feature = "shell")]
mod metered;
#[cfg(feature = "shell")]
#[doc(hidden)]
pub mod netlink;
#[cfg(feature = "shell")]
mod pem;
#[cfg(feature = "shell")]
mod port;
#[cfg(feature = "shell")]
pub mod procfs;
#[cfg(feature = "shell")]
pub mod relay;
#[cfg(feature = "shell")]
#[doc(hidden)]
pub mod rendezvous;
#[cfg(feature = "shell")]
mod revocation;
#[cfg(feature = "shell")]
pub mod runtime;
#[cfg(feature = "shell")]
pub mod secret;
#[cfg(feature = "shell")]
#[doc(hidden)]
pub mod socket_table;
mod strangers;
#[cfg(feature = "shell")]
mod stream;
#[cfg(feature = "shell")]
#[doc(hidden)]
pub mod tcp;
#[cfg(feature = "shell")]
mod tls;
#[cfg(feature = "shell")]
mod trust;
#[cfg(feature = "shell")]
pub mod unix;
mod unreached;
#[cfg(feature = "shell")]
pub mod users;

pub use address::{Address, AddressError, SOCKET_PATH_BYTES_MAX};
#[cfg(feature = "shell")]
pub use complaints::Complaints;
pub use config::{Account, TlsConfig, check_listen};
#[cfg(feature = "shell")]
pub use explain::explain;
#[cfg(feature = "shell")]
pub use hall::{Hall, Place};
#[cfg(feature = "shell")]
pub use pem::expiry;
#[cfg(feature = "shell")]
pub use port::free_port;
pub use strangers::{HANDSHAKES_MAX, Source, Strangers, Ticket};
#[cfg(feature = "shell")]
pub use stream::{ReadHalf, Stream, WriteHalf};
#[cfg(feature = "shell")]
pub use tls::{HANDSHAKE_BYTES_MAX, Tls, is_tls};
pub use unreached::Unreached;
