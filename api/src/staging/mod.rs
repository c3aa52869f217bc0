//! Brings data into a pool so that it arrives whole, for `receive`, `volume move`, `restore` and mirrors.
//!
//! A new volume is filled as a [`Draft`], which gets its name last. An existing volume takes an [increment](increment::receive). Both are
//! written through a [`Writer`], which stops before the pool is full.

mod delta;
mod draft;
mod incoming;
pub(crate) mod increment;
mod writer;

pub(crate) use self::delta::Delta;
pub(crate) use self::draft::{Draft, Shape};
pub(crate) use self::incoming::Incoming;
pub(crate) use self::writer::{Room, Writer};
