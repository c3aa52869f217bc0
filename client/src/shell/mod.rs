//! Sockets, tasks and files around the core, and the API.
//!
//! - [`Volume`]: what exporters and the command line use; `config`, `attach`: how it is opened;
//! - `shared`: the core behind its mutex, and carrying out what it says; `fast`: what bypasses the core; `answer`: what a request
//!   found; `room`: how much may be under way; `status`: block status;
//! - [`SpareHead`]: what operators' commands do to a head beside its writer;
//! - `base`: the in-place snapshot below a clone; `redo`, `mark`: what the agent must know if this process dies;
//! - `driver`: the task that owns the connection; `link`: connected sockets from the agent; `access`: their authentication;
//! - [`Operator`]: an operator's requests to the server; [`Loan`]: a writer's hold on a volume that it gives to one.

mod access;
mod answer;
mod attach;
mod base;
mod config;
mod driver;
mod fast;
mod link;
mod loan;
mod mark;
mod moment;
mod operator;
mod plaintext;
mod redo;
mod room;
mod shared;
mod spare;
mod status;
mod volume;

pub use config::{ClientConfig, Reactor, Sharing};
pub use link::{LinkError, ServerSource};
pub use loan::Loan;
pub use moment::Moment;
pub use operator::{Operator, OperatorError, SessionTicket};
pub use room::HELD_BYTES_MAX;
pub use spare::SpareHead;
pub use volume::Volume;
