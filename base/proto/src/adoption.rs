//! The file that ties an adopted origin to one copy of a pool.
//!
//! A copy of a pool names the same origins as the original. If it wrote to them, the original's snapshots would change. So for each
//! adopted volume the pool has a text file that states its own inode number. Copying the pool changes that number, and clients then
//! refuse the origin until `csnap volume readopt`. A volume without the file, adopted by an older release, gets one from the next server.
//!
//! Each term also overwrites the file's last block. A restore with rsync therefore cannot skip the file as unchanged, and keep its inode.

use crate::VolumeId;

/// The directory of these files in the pool.
pub const DIRECTORY: &str = "adopted";

/// Path in the pool of a volume's file.
#[must_use]
pub fn path(volume: VolumeId) -> String {
    format!("{DIRECTORY}/{}", volume.file_name())
}

/// What the file says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adoption {
    /// The inode of the file when it was written; 0 if the origin must not be used.
    pub inode: u64,
    /// The path of the pool on the node that wrote the file.
    pub pool: String,
}

impl Adoption {
    /// The text at the start of the file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        format!("inode {}\npool {}\n\n", self.inode, self.pool).into_bytes()
    }

    /// Reads the text of the file.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (inode, pool) = str::from_utf8(bytes).ok()?.strip_prefix("inode ")?.split_once("\npool ")?;
        Some(Self { inode: inode.parse().ok()?, pool: pool.split("\n\n").next()?.to_owned() })
    }
}
