//! Keeps each binding in a file, so that it outlives the exporter. A file is the BLAKE3 hash of a record in hexadecimal, a newline,
//! and that record in JSON.
//!
//! Local guests end with their host, so their files are in the run directory. A remote client may outlive a
//! reboot, so its file is in the state directory, and synced.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use csnap_storage::posix::boot_id;
use csnap_transport::whole;
use serde::Serialize;

use crate::guests::{Key, Record, is_durable};

#[derive(Debug)]
pub(in crate::exporter) struct Files {
    run: PathBuf,
    state: PathBuf,
    boot: String,
}

impl Files {
    pub(in crate::exporter) fn new(agent_sock: &Path, state: Option<PathBuf>) -> Self {
        let run = agent_sock.with_extension("guests");
        Self { state: state.unwrap_or_else(|| run.clone()), run, boot: boot_id().unwrap_or_default() }
    }

    pub(super) fn path(&self, key: &Key) -> PathBuf {
        let (directory, boot) = if is_durable(key) { (&self.state, "") } else { (&self.run, &*self.boot) };
        directory.join(&blake3::hash(&json(&(boot, key))).to_hex()[..32])
    }

    /// Leaves a damaged file where it is, so that its guest is refused.
    pub(super) fn load(&self) -> Vec<Record> {
        let files = [&self.run, &self.state].into_iter().flat_map(fs::read_dir).flatten().flatten();
        let load = |path: PathBuf| {
            let (boot, mut record) = decode(&whole::text(&path).ok()?)?;
            // It is of an earlier boot, or its writer died before the rename.
            if path != self.path(&record.key()) {
                let _ = fs::remove_file(path);
                return None;
            }
            if boot != self.boot {
                record.on_reboot();
            }
            Some(record)
        };
        files.map(|file| file.path()).filter_map(load).collect()
    }

    pub(super) fn save(&self, record: &Record) -> io::Result<()> {
        let (path, body) = (self.path(&record.key()), json(&(&self.boot, record)));
        let (draft, directory) = (path.with_extension("new"), path.parent().expect("it was joined"));
        let sync =
            |path: &Path| if is_durable(&record.key()) { File::open(path)?.sync_all() } else { Ok(()) };
        fs::create_dir_all(directory)?;
        fs::write(&draft, [blake3::hash(&body).to_hex().as_bytes(), b"\n", &body].concat())?;
        sync(&draft)?;
        fs::rename(draft, &path)?;
        directory.ancestors().take(2).try_for_each(sync)
    }

    pub(super) fn remove(&self, key: &Key) {
        let _ = fs::remove_file(self.path(key)); // A file that stays refuses only this one consumer.
    }

    /// Makes the guest's file unreadable, which needs no space.
    pub(super) fn invalidate(&self, key: &Key) {
        let _ = File::create(self.path(key));
    }

    pub(super) fn exists(&self, key: &Key) -> bool {
        self.path(key).exists()
    }
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("it has no map")
}

fn decode(text: &str) -> Option<(String, Record)> {
    let (hash, body) = text.split_once('\n')?;
    (*blake3::hash(body.as_bytes()).to_hex() == *hash).then(|| serde_json::from_str(body).ok())?
}
