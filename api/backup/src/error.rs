//! The error type.

/// The result of every operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// What a caller may branch on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A setting is wrong, or the repository is not the expected one.
    Invalid,
    /// The bucket, the repository or the backup does not exist.
    NotFound,
    /// The location is in use.
    Exists,
    /// The keys or the passphrase are wrong, or lack a right.
    Denied,
    /// The target is full.
    NoSpace,
    /// The server does not answer, or keeps failing.
    Unavailable,
    /// An object is missing or corrupt.
    Damaged,
    /// A prune has overtaken the backup. It can be repeated.
    Overtaken,
    /// The snapshot cannot be read.
    Source,
    /// A directory cannot be read or written.
    Io,
}

/// A failure, with one line for people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// See [`ErrorKind`].
    pub kind: ErrorKind,
    message: String,
}

impl ErrorKind {
    /// An error of this kind.
    pub fn because(self, message: impl Into<String>) -> Error {
        Error { kind: self, message: message.into() }
    }
}

/// Separates damage, which a caller may work around, from failures that say nothing about the data.
pub(crate) fn damage_apart<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if error.kind != ErrorKind::Damaged => Err(error),
        result => Ok(result),
    }
}

/// `None` if the repository is full.
pub fn unless_full<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind == ErrorKind::NoSpace => Ok(None),
        result => result.map(Some),
    }
}
