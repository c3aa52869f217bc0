//! Reads a process's mount table, in the format of `proc_pid_mountinfo(5)`. Not part of the API.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use csnap_transport::whole;

/// One line of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The file system's device, as `MAJOR:MINOR`.
    pub number: String,
    /// The directory or file of that file system which is mounted.
    pub root: PathBuf,
    pub point: PathBuf,
    /// Those of this mount.
    pub options: Vec<String>,
    pub kind: String,
    pub source: PathBuf,
    /// Those of the file system.
    pub shared_options: Vec<String>,
}

/// The mounts of the process with this directory in `/proc`, oldest first.
pub fn of(process: impl AsRef<Path>) -> io::Result<Vec<Entry>> {
    whole::file(process.as_ref().join("mountinfo")).map(|table| parse(&table))
}

/// Leaves out a line that is malformed.
#[must_use]
pub fn parse(table: &[u8]) -> Vec<Entry> {
    let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
    let list = |field: &[u8]| field.split(|byte| *byte == b',').map(text).collect();
    let entry = |line: &[u8]| {
        let fields = Vec::from_iter(line.split(|byte| *byte == b' '));
        let (own, shared) = fields.split_at(fields.iter().position(|field| *field == b"-")?);
        let ([_, _, number, root, point, options, ..], [_, kind, source, shared_options, ..]) = (own, shared)
        else {
            return None;
        };
        Some(Entry {
            number: text(number),
            root: unescape(root),
            point: unescape(point),
            options: list(options),
            kind: text(kind),
            source: unescape(source),
            shared_options: list(shared_options),
        })
    };
    table.split(|byte| *byte == b'\n').filter_map(entry).collect()
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
#[must_use]
pub fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        path.extend(u8::from_str_radix(&String::from_utf8_lossy(digits), 8));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}
