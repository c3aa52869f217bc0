//! The protocol of a repository. Backups, restores and prunes run at once, without locks.
//!
//! - `repository`: objects in and out; `registers`: those that change; `cached`: local copies; `catalog`: which backups exist;
//! - `job`: a backup, from its announcement to its record; `builder`: one snapshot of it; `plan`: which blocks that stores; `packer`:
//!   the uploads;
//! - `reader`: a backup's content; `pins`: who reads it; `verify` and `stock`: whether it is whole;
//! - `history`: the order of backups; `inventory`: a cluster's volumes; `policy`, `retention` and `expiry`: which backups stay;
//! - `forget`; `prune`, with `needed`.
//!
//! Invariant: while a backup is listed, or can still come to be, each pack that it needs is named by an index that exists, or belongs
//! to a backup whose announcement exists. A prune deletes no such pack.

mod builder;
mod cached;
mod catalog;
#[doc(hidden)]
pub mod expiry;
mod forget;
#[doc(hidden)]
pub mod history;
#[doc(hidden)]
pub mod inventory;
mod job;
mod needed;
mod packer;
mod pins;
mod plan;
mod policy;
mod prune;
mod reader;
mod registers;
mod repository;
mod retention;
mod slab;
mod source;
mod stock;
mod verify;

pub use self::catalog::Catalog;
pub use self::job::Stored;
pub use self::policy::RepositoryPolicy;
pub use self::prune::Pruned;
pub use self::reader::{Cache, Piece, Reader};
pub use self::repository::{Canary, Repository, Tuning};
pub use self::retention::Retention;
pub use self::source::{Changes, Content, Source};
pub use self::verify::{Findings, Share};
