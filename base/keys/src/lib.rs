//! The cipher of encrypted volumes, their keys, and the keyring in which a host keeps all secrets of the cluster.
//!
//! ```text
//! master key   in each host's Keyring, and in the operator's copy; never in a pool
//!   wraps
//! Root         a few small files in each pool
//!   derives, with the random salt of a volume's KeyLabel
//! data key     in memory only, as a Cipher
//! ```
//!
//! Journals, checkpoints and the catalogue have only labels, which the master key does not open. So a new master key changes nothing but
//! the files of the roots, however many volumes and snapshots there are.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    reason = "this crate is no API"
)]

mod cipher;
mod home;
mod keyring;
mod migrate;
pub mod pool;
mod root;
mod seal;
mod succession;

use std::str::FromStr;

use csnap_storage::StorageError;
use serde::{Deserialize, Serialize};

pub use self::cipher::{Cipher, DataKey, SECTOR_BYTES};
pub use self::home::Home;
pub use self::keyring::{Keyring, RECEIVERS, REPOSITORY, Standing, Summary};
pub use self::root::{KeyLabel, Root, VolumeKey};
pub use self::seal::Seal;
pub use self::succession::{PoolRoots, Succession};

#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error(
        "it is encrypted, and this host lacks the master key {0}; give the copy of that key to csnap key add"
    )]
    Missing(KeyId),
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Damaged(String),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

pub type Result<T> = std::result::Result<T, KeyError>;

/// A master key, or a root.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("Secret({})", self.id())]
pub struct Secret(#[serde(with = "hex")] [u8; 32]);

/// Identifies a [`Secret`], and reveals nothing.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[display("{}", hex::encode(_0))]
pub struct KeyId(#[serde(with = "hex")] [u8; 8]);

impl Secret {
    pub fn new(bytes: [u8; 32]) -> Self {
        keep_out_of_core_dumps();
        Self(bytes)
    }

    pub fn random() -> Self {
        Self::new(random())
    }

    pub fn id(&self) -> KeyId {
        KeyId(self.derive("id", &[]))
    }

    pub fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    fn derive<const N: usize>(&self, purpose: &str, salt: &[u8]) -> [u8; N] {
        let mut derived = [0; N];
        blake3::Hasher::new_keyed(&self.0)
            .update(purpose.as_bytes())
            .update(salt)
            .finalize_xof()
            .fill(&mut derived);
        derived
    }
}

impl FromStr for KeyId {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        hex::FromHex::from_hex(text).map(Self).map_err(|_| "the id of a key has 16 hexadecimal digits")
    }
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut bytes)
        .expect("Linux has random numbers");
    bytes
}

/// Call this before a key enters the process. `PR_SET_DUMPABLE` would also hide the process from the agent that watches it.
pub fn keep_out_of_core_dumps() {
    use rustix::process::{Resource, Rlimit, setrlimit};
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        // A limit of one byte also stops a dump into a pipe. Where the limit is 0 already, the filter leaves such a dump without memory.
        let _ = setrlimit(Resource::Core, Rlimit { current: Some(1), maximum: Some(1) });
        let _ = std::fs::write("/proc/self/coredump_filter", "0");
    });
}
