//! The half of the driver that uses sockets and threads.

mod address;
mod carrier;
mod connection;
mod horizon;
mod link;
mod session;
mod shortcut;
mod storage;
pub mod wire;

use super::{frame, protocol};

pub use self::address::Address;
pub use self::connection::{tls, use_locator, use_tls};
pub use self::link::{Action, Link};
pub use self::session::Session;
pub use self::shortcut::take_shortcuts;
pub use self::storage::{ReplicatedFile, ReplicatedStorage};
