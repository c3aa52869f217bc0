//! The half of the crate that uses sockets, files and a runtime.
#![allow(missing_docs, reason = "the modules describe their items")]

pub(crate) mod complaints;
pub mod descriptors;
pub(crate) mod explain;
pub mod file;
pub mod frames;
pub(crate) mod hall;
pub mod handshake;
pub mod listener;
pub(crate) mod metered;
pub mod netlink;
pub mod os;
pub(crate) mod pem;
pub(crate) mod port;
pub mod procfs;
pub mod relay;
pub mod rendezvous;
pub(crate) mod revocation;
pub mod runtime;
pub mod secret;
pub mod socket_table;
pub(crate) mod stream;
pub mod tcp;
pub(crate) mod tls;
pub(crate) mod trust;
pub mod unix;
pub mod users;
pub mod whole;

pub use complaints::Complaints;
pub use explain::explain;
pub use hall::{Hall, Place};
pub use pem::expiry;
pub use port::free_port;
pub use stream::{ReadHalf, Stream, WriteHalf};
pub use tls::{HANDSHAKE_BYTES_MAX, Tls, is_tls};
