//! The age of a client that is no guest, and so has no binding. One that is older than a loss of writes may have made them.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;

use csnap_proto::Time;

/// Connects to an exporter on behalf of a client that has existed `since` then.
///
/// # Errors
/// Nobody listens at `path`.
pub fn connect(path: &Path, since: Time) -> io::Result<UnixStream> {
    super::client::connect(path, since, "")
}
