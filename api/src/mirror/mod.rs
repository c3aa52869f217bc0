//! Mirrors volumes to a second site.
//!
//! The server keeps the roles, and the crate `csnap-mirror` decides what to send. Here are the operator's commands (`pairing`, `roles`,
//! `status`), and the [`runner`], which pulls from the other site and serves it.

mod pairing;
mod pull;
mod roles;
pub mod runner;
mod serve;
mod site;
mod status;
mod transfer;

pub use self::pairing::{MirrorOptions, TokenOptions};
pub(crate) use self::site::not_primary;
pub(crate) use self::status::list;
pub use self::status::{Mirror, MirrorRole, MirrorState, MirroredVolume};
