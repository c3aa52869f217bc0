//! The half of the driver that uses sockets and threads.

mod address;
mod batch;
mod carrier;
mod connection;
mod direct;
mod horizon;
mod lent;
mod link;
mod recent;
mod session;
mod shortcut;
mod storage;
pub mod wire;

use super::{board, canary, frame, protocol, sums};

pub use self::address::Address;
pub use self::connection::{tls, use_locator, use_tls};
pub use self::direct::{Lent, LentFile};
pub use self::lent::{Lender, SharedBoard};
pub use self::link::{Action, Link};
pub use self::session::Session;
pub use self::shortcut::take_shortcuts;
pub use self::storage::{ReplicatedFile, ReplicatedStorage};
