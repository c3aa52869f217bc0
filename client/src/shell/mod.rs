//! Sockets, tasks and files around the core, and the API.
//!
//! - [`Volume`]: what exporters and the command line use;
//! - `shared`: the core behind its mutex, and carrying out what it says; `fast`: what goes around it, as `gate` allows;
//!   `threads`: what waits for the disk, and `io` how; `room`: how much may be under way;
//! - [`SpareHead`]: what operators' commands do to a head beside its writer;
//! - `heads`: the files; `base`: the in-place snapshot below a clone; `redo`: what somebody must know if this process dies;
//! - `driver`: the task that owns the connection; `link`: connected sockets from the agent; `access`: their authentication;
//! - [`Operator`]: an operator's requests to the server; [`Loan`]: a writer's hold on a volume that it gives to one.

mod access;
mod base;
pub(crate) mod clock;
mod driver;
mod fast;
mod gate;
mod heads;
mod io;
mod link;
mod loan;
mod moment;
mod operator;
mod redo;
mod room;
mod shared;
mod spare;
mod threads;
mod volume;

pub use link::{LinkError, ServerSource};
pub use loan::Loan;
pub use moment::Moment;
pub use operator::{Operator, OperatorError};
pub use room::HELD_BYTES_MAX;
pub use spare::SpareHead;
pub use threads::DISK_THREADS_MAX;
pub use volume::{Attempt, ClientConfig, Sharing, Volume};
