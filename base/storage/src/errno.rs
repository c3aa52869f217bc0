//! The one place where an errno becomes a [`StorageError`].

use rustix::io::Errno;

use crate::StorageError;

/// What `errno` of the system call `what` on `path` means to a caller.
pub(crate) fn storage_error(path: &str, what: &'static str, errno: Errno) -> StorageError {
    let path = path.to_owned();
    match errno {
        Errno::NOENT => StorageError::NotFound { path },
        // The name was cached for a file that another host has removed.
        Errno::STALE if matches!(what, "open" | "unlink" | "link" | "rename") => {
            StorageError::NotFound { path }
        }
        Errno::EXIST => StorageError::Exists { path },
        Errno::NOSPC | Errno::DQUOT => StorageError::NoSpace { path },
        _ => {
            let text = errno.to_string();
            let reason = text.split(" (os error").next().unwrap_or_default().to_owned();
            StorageError::Io { path, what, errno: errno.raw_os_error(), reason }
        }
    }
}

/// The reason of the error that a fenced process gets.
pub(crate) const FENCED: &str =
    "this process was fenced, because its node was lost; stop its guests, and restart it";

/// The error for a process that the storage will never serve again.
pub(crate) fn fenced(path: &str, what: &'static str, reason: &str) -> StorageError {
    crate::fenced::on_refused_by_storage();
    explained(path, what, Errno::SHUTDOWN, reason)
}

/// An error with a better reason than the text of its errno.
pub(crate) fn explained(
    path: &str,
    what: &'static str,
    errno: Errno,
    reason: impl Into<String>,
) -> StorageError {
    StorageError::Io { path: path.to_owned(), what, errno: errno.raw_os_error(), reason: reason.into() }
}

pub(crate) fn errno_of(error: &std::io::Error) -> Errno {
    Errno::from_io_error(error).unwrap_or(Errno::IO)
}

/// The error for an origin that is a directory, a FIFO or the like.
pub(crate) fn not_storage(path: &str) -> StorageError {
    let reason = "it is neither a regular file nor a block device".to_owned();
    StorageError::Io { path: path.to_owned(), what: "open", errno: Errno::INVAL.raw_os_error(), reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_can_tell_what_they_branch_on() {
        let of = |errno| storage_error("f", "write", errno);
        assert_eq!(of(Errno::NOENT), StorageError::NotFound { path: "f".into() });
        assert_eq!(of(Errno::EXIST), StorageError::Exists { path: "f".into() });
        assert_eq!(of(Errno::NOSPC), StorageError::NoSpace { path: "f".into() });
        assert_eq!(of(Errno::DQUOT), StorageError::NoSpace { path: "f".into() });
        assert_eq!(of(Errno::IO).to_string(), "f: write failed: Input/output error (errno 5)");
    }
}
