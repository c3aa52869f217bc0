//! The link between two sites. One of them listens on one TCP port, and the other makes all connections.

mod link;
mod tls;
mod token;
pub mod wire;

pub use self::link::{Broken, Link};
pub use self::tls::{new_key, public_hash};
pub use self::token::Token;
