//! The values of reserved labels that have several fields. Pools store these texts, so their form must not change.

use csnap_proto::Name;

/// The value of the label `csnap/backup-run`.
pub(super) struct LastRun {
    pub(super) repository: Name,
    pub(super) at_ms: u64,
}

impl LastRun {
    pub(super) fn encode(&self) -> String {
        format!("{} {}", self.repository, self.at_ms)
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let [repository, at_ms] = Vec::from_iter(text.split(' '))[..] else { return None };
        Some(Self { repository: repository.parse().ok()?, at_ms: at_ms.parse().ok()? })
    }
}

/// The value of the label `csnap/backup-progress`.
pub(super) struct Progress {
    pub(super) node: Name,
    pub(super) done_bytes: u64,
    pub(super) total_bytes: u64,
    pub(super) at_ms: u64,
}

impl Progress {
    pub(super) fn encode(&self) -> String {
        format!("{} {} {} {}", self.node, self.done_bytes, self.total_bytes, self.at_ms)
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let [node, done_bytes, total_bytes, at_ms] = Vec::from_iter(text.split(' '))[..] else { return None };
        Some(Self {
            node: node.parse().ok()?,
            done_bytes: done_bytes.parse().ok()?,
            total_bytes: total_bytes.parse().ok()?,
            at_ms: at_ms.parse().ok()?,
        })
    }
}

/// The value of the label `csnap/restored-up-to`.
pub(super) struct RestoredUpTo {
    pub(super) snapshot: Name,
    pub(super) offset: u64,
}

impl RestoredUpTo {
    pub(super) fn encode(&self) -> String {
        format!("{} {}", self.snapshot, self.offset)
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let [snapshot, offset] = Vec::from_iter(text.split(' '))[..] else { return None };
        Some(Self { snapshot: snapshot.parse().ok()?, offset: offset.parse().ok()? })
    }
}

/// The value of the label `csnap/backup-wanted`.
pub(super) struct Wanted {
    /// The name that the volume had.
    pub(super) original: Name,
    /// The volume is the copy of one that a schedule named. A pattern is then no substitute.
    pub(super) needs_own_schedule: bool,
}

impl Wanted {
    pub(super) fn encode(&self) -> String {
        format!("{}{}", self.original, if self.needs_own_schedule { " own" } else { "" })
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let name = text.strip_suffix(" own");
        Some(Self { original: name.unwrap_or(text).parse().ok()?, needs_own_schedule: name.is_some() })
    }
}
