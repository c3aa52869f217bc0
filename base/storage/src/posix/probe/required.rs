//! The properties that the term protocol and the writer locks rest on.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use csnap_transport::whole;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::{Mount, Row, Verdict, temporary_name};
use crate::BLOCK_BYTES;
use crate::posix::{AlignedBuffer, writers};

pub(super) const DIRECT_IO: &str = "direct I/O";

/// A test in an empty directory of its own: whether the property holds.
type Test = fn(&Path) -> io::Result<bool>;

const OTHER_FILE_SYSTEM: &str = "put the pool on another file system";

const TESTS: [(&str, Test, &str); 6] = [
    ("exclusive create", creates_exclusively, OTHER_FILE_SYSTEM),
    ("hard links", links_exclusively, OTHER_FILE_SYSTEM),
    ("rename", renames_over, OTHER_FILE_SYSTEM),
    ("sync", syncs, OTHER_FILE_SYSTEM),
    (
        "file locks",
        locks,
        "enable locking (on NFS 3, run rpc.statd on both sides), or put the pool on another file system",
    ),
    (DIRECT_IO, does_direct_io, "a shared pool needs O_DIRECT; put the pool on another file system"),
];

pub(super) fn test(dir: &Path, mount: &Mount, shared: bool) -> io::Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (property, test, cure) in TESTS {
        let verdict = match run(dir, test)? {
            true => Verdict::Works,
            false if property == DIRECT_IO && !shared => {
                Verdict::Missing("only a pool without --shared works here".to_owned())
            }
            false => Verdict::Fatal(cure.to_owned()),
        };
        rows.push(Row { property, verdict });
    }
    rows.extend(mount.retries());
    Ok(rows)
}

fn run(dir: &Path, test: Test) -> io::Result<bool> {
    let scratch = dir.join(temporary_name());
    fs::create_dir(&scratch)?;
    let result = test(&scratch);
    let _ = fs::remove_dir_all(&scratch);
    match result.as_ref().map_err(Errno::from_io_error) {
        Err(Some(
            Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM | Errno::NOLCK | Errno::MLINK,
        )) => Ok(false),
        _ => result,
    }
}

fn is_refused_as_existing<T>(result: io::Result<T>) -> io::Result<bool> {
    match result {
        Ok(_) => Ok(false),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(true),
        Err(error) => Err(error),
    }
}

fn creates_exclusively(dir: &Path) -> io::Result<bool> {
    File::create_new(dir.join("a"))?;
    is_refused_as_existing(File::create_new(dir.join("a")))
}

fn links_exclusively(dir: &Path) -> io::Result<bool> {
    let [a, b, link] = ["a", "b", "link"].map(|name| dir.join(name));
    fs::write(&a, "a")?;
    fs::write(&b, "b")?;
    fs::hard_link(&a, &link)?;
    Ok(is_refused_as_existing(fs::hard_link(&b, &link))? && whole::file(&link)? == b"a")
}

fn renames_over(dir: &Path) -> io::Result<bool> {
    let [a, b] = ["a", "b"].map(|name| dir.join(name));
    fs::write(&a, "a")?;
    fs::write(&b, "b")?;
    fs::rename(&a, &b)?;
    Ok(whole::file(&b)? == b"a" && !a.try_exists()?)
}

fn syncs(dir: &Path) -> io::Result<bool> {
    File::create_new(dir.join("a"))?.sync_data()?;
    File::open(dir)?.sync_all().map(|()| true)
}

/// Both kinds of lock that writers take exclude a second writer.
fn locks(dir: &Path) -> io::Result<bool> {
    let open =
        |name| File::options().read(true).write(true).create(true).truncate(false).open(dir.join(name));
    let (alone, beside) = (open("alone")?, open("beside")?);
    Ok(writers::try_lock_alone(&alone)?
        && writers::is_had_alone(&open("alone")?)?
        && writers::try_lock_beside(&beside, [1; 16])?
        && writers::may_be_written_by(&open("beside")?, [1; 16])?)
}

fn does_direct_io(dir: &Path) -> io::Result<bool> {
    let mut options = File::options();
    options.read(true).write(true).create_new(true).custom_flags(OFlags::DIRECT.bits().cast_signed());
    let file = options.open(dir.join("a"))?;
    let (mut written, mut found) = (AlignedBuffer::new(BLOCK_BYTES), AlignedBuffer::new(BLOCK_BYTES));
    written.as_mut_slice().fill(0xa5);
    file.write_all_at(written.as_mut_slice(), 0)?;
    file.read_exact_at(found.as_mut_slice(), 0)?;
    Ok(found.as_mut_slice() == written.as_mut_slice())
}
