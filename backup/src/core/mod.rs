//! The protocol of a repository. It needs no locks and no conditional writes.
//!
//! - `repository`: objects in and out; `catalog`: which backups exist;
//! - `job`: a backup, from its announcement to its record; `builder`: one snapshot of it; `plan`: which blocks that stores; `packer`:
//!   the uploads;
//! - `reader`: a backup's content; `verify`; `prune`; `retention`: which backups a rule keeps.
//!
//! Invariant: while a backup is listed, or can still come to be, each pack that it needs is named by an index that exists, or belongs
//! to a backup whose announcement exists. A prune deletes no such pack.

mod builder;
mod catalog;
mod job;
mod packer;
mod plan;
mod prune;
mod reader;
mod repository;
mod retention;
mod slab;
mod source;
mod verify;

pub use self::catalog::Catalog;
pub use self::job::Stored;
pub use self::prune::Pruned;
pub use self::reader::{Cache, Piece, Reader};
pub use self::repository::{Canary, Repository, Tuning};
pub use self::retention::Retention;
pub use self::source::{Changes, Content, Source};
pub use self::verify::Findings;
