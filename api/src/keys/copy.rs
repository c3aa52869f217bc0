//! The operator's copy of a master key: a title with the key's id, the key under a passphrase, and the keys that it replaces.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::Path;

use anyhow::Context;
use csnap_backup::format::{lock, unlock};
use csnap_backup::shell::System;
use csnap_keys::{KeyId, Secret};
use csnap_transport::whole;

use crate::error::fail;

/// The first line, before the key's id.
const TITLE: &str = "csnap master key ";

/// Comes before the id of each key that this one replaces. Those ids follow the title on its line, where 0.5 ignores them.
const REPLACES: &str = " replaces ";

const COPY_BYTES_MAX: u64 = 64 << 10;

pub(super) fn text_of(secret: &Secret, replaces: &BTreeSet<KeyId>, passphrase: &str) -> Vec<u8> {
    let replaces = String::from_iter(replaces.iter().map(|id| format!("{REPLACES}{id}")));
    [format!("{TITLE}{}{replaces}\n", secret.id()).into_bytes(), lock(*secret.bytes(), passphrase, &System)]
        .concat()
}

/// The key, and the keys that it replaces.
pub(super) fn open(file: &Path, passphrase: &str) -> anyhow::Result<(Secret, BTreeSet<KeyId>)> {
    let lines = lines_of(file)?;
    let [title, rest @ ..] = &lines[..] else { fail!(Invalid, "it is empty") };
    let Some(ids) = title.strip_prefix(TITLE) else {
        fail!(Invalid, "it is not a file that csnap key init or csnap key change has written")
    };
    let Ok(replaces) = ids.split(REPLACES).skip(1).map(str::parse).collect() else {
        fail!(Damaged, "its first line is damaged")
    };
    csnap_keys::keep_out_of_core_dumps();
    Ok((Secret::new(unlock((rest.join("\n") + "\n").as_bytes(), passphrase)?), replaces))
}

/// Without the byte order mark and the line ends of an editor or a password manager.
fn lines_of(file: &Path) -> std::io::Result<Vec<String>> {
    let bytes = whole::stream(File::open(file)?, COPY_BYTES_MAX)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.trim_start_matches('\u{feff}').lines().map(|line| line.trim().to_owned());
    Ok(lines.filter(|line| !line.is_empty()).collect())
}

/// The key that a file is a copy of. Refuses to look at a pipe or a device.
pub(super) fn id_in(file: &Path) -> anyhow::Result<Option<KeyId>> {
    match file.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Ok(found) if !found.is_file() => {
            fail!(Invalid, "{} is not a regular file; name a new file", file.display())
        }
        Ok(found) if found.len() > COPY_BYTES_MAX => Ok(None),
        _ => {
            let lines = lines_of(file).with_context(|| format!("cannot read {}", file.display()))?;
            Ok(lines.first().and_then(|title| title.strip_prefix(TITLE)?.split(' ').next()?.parse().ok()))
        }
    }
}

/// A private file that appears whole, and replaces none.
pub(super) fn write_new(file: &Path, content: &[u8]) -> std::io::Result<()> {
    let file = std::path::absolute(file)?;
    let dir = file.parent().ok_or(ErrorKind::IsADirectory)?;
    let mut draft = tempfile::NamedTempFile::new_in(dir)?;
    draft.write_all(content)?;
    draft.as_file().sync_all()?;
    draft.persist_noclobber(&file)?;
    File::open(dir)?.sync_all()
}
