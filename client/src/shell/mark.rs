//! Marks of writes that the server has not recorded. [`csnap_proto::redo`] says what they are for.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use csnap_proto::redo::{MARK_EXTENSION, lost_name, marked_time};
use csnap_proto::{Time, VolumeId};
use csnap_storage::posix::boot_id;
use csnap_transport::os;
use csnap_transport::whole;

use super::ClientConfig;
use super::redo::{create, remove_if_same};

/// The kernel reports the start of a process no more exactly.
const RESOLUTION_MICROS: u64 = 10_000;

/// The mark of one attachment.
#[derive(Debug)]
pub(super) struct Mark {
    path: PathBuf,
    file: File,
    micros: u64,
}

impl Mark {
    pub(super) fn create(redo: &Path) -> io::Result<Self> {
        let path = redo.with_extension(MARK_EXTENSION);
        if let Some(Time(micros)) = whole::file(&path).ok().and_then(|mark| marked_time(&mark)) {
            // An earlier attachment of this process lost writes.
            let name = path.file_name().expect("it has an extension").display();
            std::fs::rename(&path, path.with_file_name(format!("{micros}-{name}")))?;
        }
        let file = create(&path)?;
        // Later updates then need no space.
        file.write_all_at(&0_u64.to_le_bytes(), 0)?;
        Ok(Self { path, file, micros: 0 })
    }

    /// Must be called before a write is acknowledged.
    pub(super) fn update(&mut self, has_uncommitted: bool, is_acknowledging: bool) {
        if has_uncommitted && !is_acknowledging {
            return;
        }
        let micros = if has_uncommitted { os::now().0.next_multiple_of(RESOLUTION_MICROS) } else { 0 };
        if micros != self.micros && self.file.write_all_at(&micros.to_le_bytes(), 0).is_ok() {
            self.micros = micros;
        }
    }

    /// The attachment is over. The mark stays if it has lost writes.
    pub(super) fn close(self) {
        if self.micros == 0 {
            let _ = remove_if_same(&self.path, &self.file); // A mark without a time affects nobody.
        }
    }
}

impl ClientConfig {
    /// If the agent could not recover a dead writer's writes to `volume`, calls `record` and then removes the agent's report. No flush
    /// fails for that loss afterwards.
    #[doc(hidden)]
    pub fn take_report_of_loss(&self, volume: VolumeId, record: impl FnOnce()) {
        let report =
            self.redo.as_ref().zip(boot_id().ok()).map(|(dir, boot)| dir.join(boot).join(lost_name(volume)));
        if let Some(report) = report.filter(|report| report.exists()) {
            record();
            let _ = std::fs::remove_file(report);
        }
    }

    /// The mark of an earlier attachment on this node that lost acknowledged writes to `volume`, made at `since` (after boot) or later. Ask
    /// while the volume is attached: until then, the agent may still recover the writes.
    #[must_use]
    pub fn mark_of_lost_writes(&self, volume: VolumeId, since: Time) -> Option<PathBuf> {
        let (ours, end) = (self.instance.to_string(), format!("-{}.{MARK_EXTENSION}", volume.file_name()));
        let files = std::fs::read_dir(self.redo.as_ref()?.join(boot_id().ok()?)).ok()?;
        files
            .flatten()
            .filter(|file| {
                file.file_name().to_string_lossy().strip_suffix(&end).is_some_and(|writer| writer != ours)
            })
            .map(|file| file.path())
            .find(|path| whole::file(path).is_ok_and(|mark| marked_time(&mark) >= Some(since)))
    }
}
