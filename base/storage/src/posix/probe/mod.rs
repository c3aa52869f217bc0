//! Tests what csnap needs of a file system, on temporary files in the pool's directory. Everything here blocks.
//!
//! A system call that returns success proves nothing: GlusterFS accepts `FALLOC_FL_ZERO_RANGE` and keeps the old data. So each test
//! reads its result back. One host cannot test coherence; the agent does that with a second node.

mod mount;
mod optional;
mod required;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

pub use self::mount::Mount;
use parking_lot::Mutex;

use crate::Capabilities;

/// The result of testing one property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The file system has the property.
    Works,
    /// It does not. The text says what csnap does instead.
    Missing(String),
    /// It does not, and cannot hold this pool. The text names the cure.
    Fatal(String),
    /// One host cannot tell. The text says who tests the property, or what is known.
    Untested(String),
}

/// One line of a [`Report`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// What was tested, in a few words.
    pub property: &'static str,
    /// What the test found.
    pub verdict: Verdict,
}

/// Everything that one host can find out about a directory.
#[derive(Clone, Debug)]
pub struct Report {
    /// The file system that holds the directory.
    pub mount: Mount,
    /// Required properties first.
    pub rows: Vec<Row>,
    /// The optional ones, for code to branch on.
    pub capabilities: Capabilities,
}

impl Report {
    /// Of a storage that is no file system.
    #[must_use]
    pub fn of_driver(kind: &str, rows: Vec<Row>, capabilities: Capabilities) -> Self {
        Self { mount: Mount { kind: kind.to_owned(), options: Vec::new() }, rows, capabilities }
    }

    /// Why the file system cannot hold the pool, with the cure; `None` if it can.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        self.rows.iter().find_map(|row| match &row.verdict {
            Verdict::Fatal(cure) => {
                Some(format!("the {} file system lacks {}: {cure}", self.mount.kind, row.property))
            }
            _ => None,
        })
    }
}

/// Tests every property in `dir`, for a pool that several hosts use if `shared`.
///
/// # Errors
/// If the tests could not run, for instance in a full or read-only directory. That says nothing about the file system.
pub fn probe(dir: &Path, shared: bool) -> io::Result<Report> {
    let mount = Mount::of(dir)?;
    let mut rows = required::test(dir, &mount, shared)?;
    let has_direct =
        rows.iter().any(|row| row.property == required::DIRECT_IO && row.verdict == Verdict::Works);
    let capabilities = optional::test(std::fs::File::open(dir)?, shared && has_direct)?;
    rows.extend(optional::rows(capabilities));
    rows.extend(mount.rows());
    Ok(Report { mount, rows, capabilities })
}

/// The optional properties of the file system that holds the open directory `dir`, under direct I/O if `direct`. A process tests
/// each file system once.
///
/// # Errors
/// As [`probe`]. The next call tests again.
pub fn capabilities(dir: impl AsFd, direct: bool) -> io::Result<Capabilities> {
    /// By device number, type (a number is reused after an unmount) and kind of I/O.
    static KNOWN: Mutex<BTreeMap<(u64, i128, bool), Capabilities>> = Mutex::new(BTreeMap::new());
    let known = || KNOWN.lock();
    let key = (rustix::fs::fstat(&dir)?.st_dev, rustix::fs::fstatfs(&dir)?.f_type.into(), direct);
    if let Some(capabilities) = known().get(&key) {
        return Ok(*capabilities);
    }
    // Not under the lock: a file system that hangs must not hold up the probe of another.
    let capabilities = optional::test(dir, direct)?;
    known().insert(key, capabilities);
    Ok(capabilities)
}

/// The same for the directory at `path`.
///
/// # Errors
/// As [`probe`].
pub fn capabilities_at(path: &Path, direct: bool) -> io::Result<Capabilities> {
    capabilities(std::fs::File::open(path)?, direct)
}

/// A name that no other probe uses. A pool may be created in a directory that has hidden files.
fn temporary_name() -> String {
    format!(".csnap-probe-{:016x}", RandomState::new().hash_one(std::process::id()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_file_system_is_accepted_and_left_as_it_was() {
        let dir = tempfile::tempdir().expect("a directory");
        let report = probe(dir.path(), false).expect("the tests run");
        assert_eq!(report.refusal(), None);
        assert!(report.capabilities.punch && report.capabilities.holes, "{report:?}");
        assert_eq!(std::fs::read_dir(dir.path()).expect("it is there").count(), 0);
    }

    #[test]
    fn a_directory_that_takes_no_file_gets_no_verdict() {
        assert!(probe(Path::new("/proc"), false).is_err());
        assert!(capabilities(std::fs::File::open("/proc").expect("it is there"), false).is_err());
    }
}
