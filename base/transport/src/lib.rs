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
//! - `frames`: messages on a stream; `file`: replaces a daemon's small files; `whole`: reads with a limit;
//! - `issue` (feature `issue`): makes certificates; `certificate`: reads them from text.
//!
//! *Architecture Invariant*: bytes leave the machine encrypted or not at all. Both ways onto a network, [`check_listen`]
//! and `dial`, refuse an address that other machines reach while there is no certificate.

mod address;
#[cfg(feature = "issue")]
pub mod certificate;
mod config;
pub mod config_file;
#[cfg(feature = "issue")]
pub mod issue;
#[cfg(feature = "shell")]
mod shell;
mod strangers;
mod unreached;

pub use address::{Address, AddressError, SOCKET_PATH_BYTES_MAX};
pub use config::{Account, TlsConfig, check_listen};
#[cfg(feature = "shell")]
pub use shell::*;
pub use strangers::{HANDSHAKES_MAX, Source, Strangers, Ticket};
pub use unreached::Unreached;
