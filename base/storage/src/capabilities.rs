//! What a storage can do beyond reading, writing, naming and syncing files.

/// What [`Storage::free_bytes`](crate::Storage::free_bytes) returns when the storage does not report free space. It compares as
/// plenty, so that nothing is skipped or deleted for lack of a figure.
pub const FREE_BYTES_UNKNOWN: u64 = u64::MAX;

/// The optional properties of a storage. Callers branch on these, never on the kind of storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// [`Storage::reserve`](crate::Storage::reserve) allocates space. Otherwise it does nothing, and any write may find the pool full.
    pub reserve: bool,
    /// [`Storage::punch`](crate::Storage::punch) frees a range, which then reads as zeros. Otherwise it does nothing, and only
    /// removing a file frees space.
    pub punch: bool,
    /// A range can be zeroed in place without writing to it.
    pub zero: bool,
    /// [`Storage::next_data`](crate::Storage::next_data) skips holes. Otherwise all of a file counts as data.
    pub holes: bool,
    /// [`Stat::allocated_bytes`](crate::Stat::allocated_bytes) leaves out holes. Otherwise it is only an upper bound, such as the size of the file.
    pub allocation: bool,
    /// [`Storage::free_bytes`](crate::Storage::free_bytes) is a real figure. Otherwise it is [`FREE_BYTES_UNKNOWN`].
    pub free_space: bool,
    /// [`Storage::fence`](crate::Storage::fence) works, and takes the place of file locks, which then exclude only within a process.
    pub fence: bool,
}

impl Capabilities {
    /// Whether every answered change is durable, and a write can carry a [note](crate::VolumeStorage::write_noted). Notes are of use
    /// only after a fence, and every storage that can fence has them.
    #[must_use]
    pub fn keeps_notes(self) -> bool {
        self.fence
    }

    /// A local file system such as ext4 or XFS.
    pub const ALL: Self = Self {
        reserve: true,
        punch: true,
        zero: true,
        holes: true,
        allocation: true,
        free_space: true,
        fence: false,
    };

    /// The least that a pool can run on.
    pub const NONE: Self = Self {
        reserve: false,
        punch: false,
        zero: false,
        holes: false,
        allocation: false,
        free_space: false,
        fence: false,
    };

    /// What is safe to assume of a storage that could not be probed, for instance because it is full: operations that do no harm
    /// when they fail are attempted, and nothing is believed that could return wrong data.
    pub const UNVERIFIED: Self = Self { zero: false, holes: false, ..Self::ALL };
}
