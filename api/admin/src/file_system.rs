//! What keeps the file system of a directory pool from taking writes, although it has free space.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csnap_storage::posix::mounts;
use parking_lot::Mutex;

use crate::process::on_thread;

const ANSWERS_WITHIN: Duration = Duration::from_secs(1);

/// The options by which Linux shows that it has stopped writing a file system. A single mount may be read-only for this process alone.
const READ_ONLY_OPTIONS: [&str; 3] = ["ro", "emergency_ro", "shutdown"];

pub struct FileSystem {
    pub mount_point: PathBuf,
    pub is_read_only: bool,
    /// The free inodes, and all of them. `None` if the file system has no limit.
    pub inodes: Option<(u64, u64)>,
}

impl FileSystem {
    /// `None` if the pool is no directory of this host, or does not answer.
    pub async fn of(pool: &Path) -> Option<Self> {
        /// A mount that hangs keeps one thread, however often it is asked.
        static ASKED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
        let (asked, pool) = (|| ASKED.lock(), pool.to_owned());
        if !asked().insert(pool.clone()) {
            return None;
        }
        let found = on_thread(move || (Self::read(&pool), asked().remove(&pool)).0);
        tokio::time::timeout(ANSWERS_WITHIN, found).await.ok()?.ok()?
    }

    fn read(pool: &Path) -> Option<Self> {
        let (pool, mounts) = (pool.canonicalize().ok()?, mounts::of("/proc/self").ok()?);
        let mount = mounts
            .into_iter()
            .filter(|mount| pool.starts_with(&mount.point))
            .max_by_key(|mount| mount.point.as_os_str().len())?;
        let counts = rustix::fs::statvfs(&pool).ok()?;
        Some(Self {
            is_read_only: mount
                .shared_options
                .iter()
                .any(|option| READ_ONLY_OPTIONS.contains(&option.as_str())),
            mount_point: mount.point,
            inodes: (counts.f_files > 0).then_some((counts.f_favail, counts.f_files)),
        })
    }
}
