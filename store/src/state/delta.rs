//! What has changed in the state between two checkpoints. Small parts are repeated whole.

use csnap_storage::replicated::protocol::{FileId, SessionId};
use serde::{Deserialize, Serialize};

use super::names::File;
use super::sessions::Session;
use super::{Changed, Local, Members, Named, Names, ScrubProgress, State, Unfinished};
use crate::tracked::Delta;

/// See the module.
#[derive(Serialize, Deserialize)]
pub(crate) struct StateDelta {
    /// The group, the index, the term, and the entry after which the index of changed regions begins.
    numbers: [u64; 4],
    members: Members,
    paths: Delta<String, Named>,
    files: Delta<FileId, File>,
    sessions: Delta<SessionId, Session>,
    ranges: Delta<(FileId, u64), (u64, u64)>,
    local: Local,
    scrub: ScrubProgress,
    /// `None` if it is unchanged.
    unfinished: Option<Option<Unfinished>>,
}

impl State {
    /// The changes since the last call, at which the local knowledge was `saved`. The first call only begins the tracking.
    pub(crate) fn take_delta(&mut self, saved: &Local) -> StateDelta {
        let Self { group, index, term, members, names, sessions, changed, local, notes: _, era: _ } = self;
        let (Names { paths, files }, Changed { since, ranges }) = (names, changed);
        StateDelta {
            numbers: [*group, *index, *term, *since],
            members: members.clone(),
            paths: paths.take_delta(),
            files: files.take_delta(),
            sessions: sessions.0.take_delta(),
            ranges: ranges.take_delta(),
            local: local.clone(),
            scrub: local.scrub,
            unfinished: (local.unfinished != saved.unfinished).then(|| local.unfinished.clone()),
        }
    }

    pub(crate) fn apply_delta(&mut self, delta: StateDelta) {
        [self.group, self.index, self.term, self.changed.since] = delta.numbers;
        self.members = delta.members;
        self.names.paths.apply_delta(delta.paths);
        self.names.files.apply_delta(delta.files);
        self.sessions.0.apply_delta(delta.sessions);
        self.changed.ranges.apply_delta(delta.ranges);
        let unfinished = delta.unfinished.unwrap_or(self.local.unfinished.take());
        self.local = Local { scrub: delta.scrub, unfinished, ..delta.local };
    }
}
