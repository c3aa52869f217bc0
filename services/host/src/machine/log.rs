//! Bounds a daemon's log. Several processes append to it through descriptors that outlive any restart, so it is copied and truncated
//! instead of renamed. A line that is written between the two steps is lost.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A longer log is emptied. Its last so many bytes are kept in `LOG.1`.
const LOG_BYTES_MAX: u64 = 10 << 20;

const CHECK_EVERY: Duration = Duration::from_secs(1);

pub(crate) async fn keep_bounded(log: PathBuf) {
    loop {
        if log.metadata().is_ok_and(|found| found.len() > LOG_BYTES_MAX) {
            let log = log.clone();
            // A failure is retried at the next check.
            let _ = tokio::task::spawn_blocking(move || rotate(&log)).await;
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

fn rotate(log: &Path) -> io::Result<()> {
    let mut file = File::options().read(true).write(true).open(log)?;
    file.seek(SeekFrom::End(-LOG_BYTES_MAX.cast_signed()))?;
    let copied = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(log.with_added_extension("1"))
        .and_then(|mut older| io::copy(&mut (&file).take(LOG_BYTES_MAX), &mut older));
    // Also if the copy failed: on a full disk, the space matters more than the old lines.
    file.set_len(0).and(copied.map(drop))
}
