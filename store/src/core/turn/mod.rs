//! What every part needs: the agreed state, the settings, the time, and the outputs of the present turn.
//!
//! Invariants:
//! - The state advances by one entry at a time, or forward to the state of a resync. Its term never decreases.
//! - A store that has begun to stop never runs again, and a store fails at most once.

use core::net::SocketAddr;

use csnap_storage::replicated::protocol::FileId;

use super::{Output, Settings};
use crate::ReplicaId;
use crate::message::{Body, Condition, Entry, Envelope};
use crate::state::{Named, State};

/// The index of changed regions has at most one range for this many bytes of a segment.
const BYTES_FOR_A_RANGE: u64 = 64;

/// The stages of a shutdown, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Life {
    Running,
    /// Until this tick, the replica stays in the group, so that the other replicas can learn what was agreed.
    Parting {
        until: u64,
    },
    /// The replica applies and syncs its agreed entries.
    Closing,
    Showing,
}

/// How far a resync has come. The repair part sets the stage, and the parts below it read the stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResyncStage {
    None,
    Copying,
    /// The checkpoint with the source's state is being written.
    Installing,
}

pub(super) struct Turn {
    settings: Settings,
    id: ReplicaId,
    state: State,
    ticks: u64,
    life: Life,
    resync: ResyncStage,
    failure: Option<String>,
    /// The next checkpoint is due now, even if no entry has been agreed.
    wants_checkpoint: bool,
    out: Vec<Output>,
}

impl Turn {
    pub(super) fn new(settings: Settings, id: ReplicaId, state: State) -> Self {
        let (life, resync) = (Life::Running, ResyncStage::None);
        // The other replicas may remember this run only once a checkpoint has stored it.
        Self {
            settings,
            id,
            state,
            ticks: 0,
            life,
            resync,
            failure: None,
            wants_checkpoint: true,
            out: Vec::new(),
        }
    }

    pub(super) fn is_installing(&self) -> bool {
        self.resync == ResyncStage::Installing
    }

    /// Whether the replica listens to Raft. A replica without a copy does not, so it neither votes nor counts for a quorum.
    pub(super) fn takes_part(&self) -> bool {
        self.state.group != 0
            && self.failure.is_none()
            && *self.condition() == Condition::Complete
            && matches!(self.life, Life::Running | Life::Parting { .. })
            && !self.is_installing()
    }

    pub(super) fn note(&mut self, text: impl Into<String>) {
        self.out.push(Output::Note(text.into()));
    }

    pub(super) fn send_to(&mut self, to: SocketAddr, body: Body) {
        self.out
            .push(Output::Send { to, envelope: Envelope { group: self.state.group, from: self.id, body } });
    }

    /// The size of `count` journal segments, in bytes.
    pub(super) fn segments(&self, count: u64) -> u64 {
        count * self.settings.sizes.segment_bytes
    }

    /// The size at which the index of changed regions is coarsened.
    pub(super) fn ranges_max(&self) -> u64 {
        self.segments(1) / BYTES_FOR_A_RANGE
    }

    pub(super) fn name_of(&self, file: FileId) -> String {
        let found = self.state.names.paths().find(|(_, named)| *named == Named::File(file));
        found.map_or_else(|| format!("file {file}"), |(path, _)| path.to_owned())
    }

    pub(super) fn condition(&self) -> &Condition {
        &self.state.local.condition
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(super) fn set_witness(&mut self, has_witness: bool) {
        self.settings.has_witness = has_witness;
    }

    pub(super) fn id(&self) -> ReplicaId {
        self.id
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    pub(super) fn state_mut(&mut self) -> &mut State {
        &mut self.state
    }

    pub(super) fn advance(&mut self, entry: &Entry) {
        assert_eq!(entry.index, self.state.index + 1, "entries are agreed in order");
        assert!(entry.term >= self.state.term, "terms never decrease");
        (self.state.index, self.state.term) = (entry.index, entry.term);
    }

    pub(super) fn ticks(&self) -> u64 {
        self.ticks
    }

    pub(super) fn tick(&mut self) {
        self.ticks += 1;
    }

    pub(super) fn life(&self) -> Life {
        self.life
    }

    pub(super) fn set_life(&mut self, life: Life) {
        assert!(life > self.life, "a shutdown only moves forward");
        self.life = life;
    }

    pub(super) fn resync_stage(&self) -> ResyncStage {
        self.resync
    }

    pub(super) fn is_resyncing(&self) -> bool {
        self.resync != ResyncStage::None
    }

    pub(super) fn set_resync_stage(&mut self, stage: ResyncStage) {
        if std::mem::replace(&mut self.resync, stage) != stage {
            self.out.push(Output::Revoke);
        }
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    pub(super) fn set_failure(&mut self, why: String) {
        assert!(self.failure.is_none(), "a store fails once");
        self.failure = Some(why);
        self.out.push(Output::Revoke);
    }

    pub(super) fn wants_checkpoint(&self) -> bool {
        self.wants_checkpoint
    }

    pub(super) fn set_wants_checkpoint(&mut self, is_wanted: bool) {
        self.wants_checkpoint = is_wanted;
    }

    pub(super) fn output(&mut self, output: Output) {
        self.out.push(output);
    }

    pub(super) fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.out)
    }
}
