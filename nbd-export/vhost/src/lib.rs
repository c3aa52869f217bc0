//! Serves a [`Disk`] to a hypervisor as a vhost-user-blk device. `docs/internals/vhost.md` has the design.
//!
//! - `connection`: the one task that serves a device; `message`: its socket; `setup`: what the hypervisor has configured;
//! - `queues`: requests from all rings to the disk and back; `ring`: one virtqueue; `inflight`: what survives a crash; `block`: virtio-blk;
//! - `memory`: the guest's address space and the dirty log; `mapping`: shared memory that may shrink;
//! - `hypervisor`: a workaround for older QEMUs.
//!
//! Invariant: a guest can change its memory at any time. So each descriptor is read once, and the disk sees only private copies.

mod block;
mod connection;
mod disk;
mod hypervisor;
mod inflight;
mod mapping;
mod memory;
mod message;
mod queues;
mod ring;
mod setup;
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;

pub use self::connection::{Connection, serve};
pub use self::disk::{Disk, Error, Operation, Properties};
pub use self::message::Message;
