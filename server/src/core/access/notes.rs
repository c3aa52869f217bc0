//! Adopts the notes of a fenced writer: the first writes that it has answered, and has not committed.
//!
//! The fence comes first, so no note arrives later. Then the server records the noted chunks, drops the notes once that is durable, and
//! only then ends the session. A successor that finds the session repeats all of it. The records go in slices, so the server answers pings
//! and clients meanwhile.
//!
//! Invariant: only the notes of a fenced process are adopted, so no chunk's old place is freed under a writer that still reads there.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use csnap_proto::{InstanceId, Layer};

use super::Access;
use crate::core::{Canary, TaskDone, TaskId, Turn};
use crate::state::{Attached, Record, Session, Volume};

/// The notes of some layers.
pub type LayerNotes = Vec<(Layer, Vec<Range<u64>>)>;

/// The records of one slice. Each is as large as a writer's largest commit.
const RECORDS_PER_SLICE: usize = 4;

/// The notes that a fence has found, and the records that are still to be made of them.
#[derive(Debug, Default)]
pub(super) struct Adoption {
    notes: LayerNotes,
    records: VecDeque<Record>,
}

impl Adoption {
    /// The next slice of an adoption that is under way. It skips the layers that the processes have stopped writing meanwhile.
    fn slice(&self, turn: &Turn, processes: &BTreeSet<InstanceId>) -> Vec<Record> {
        let layers = layers_noted_by(turn, processes);
        let is_current = |record: &&Record| matches!(record, Record::Raised { volume, birth, .. } if layers.contains(&Layer { volume: *volume, epoch: *birth }));
        self.records.iter().take(RECORDS_PER_SLICE).filter(is_current).cloned().collect()
    }

    fn of(turn: &Turn, processes: &BTreeSet<InstanceId>, found: &LayerNotes) -> Self {
        let notes = adoptable(turn, processes, found);
        Self { records: records_of(turn, &notes).into(), notes }
    }

    /// To be called when a task of the fence has ended. Returns the notes to drop once the slice is durable, which are none before the
    /// last slice. `None` if the adoption is over, or has failed.
    pub(super) fn record_slice(
        &mut self,
        turn: &mut Turn,
        processes: &BTreeSet<InstanceId>,
        done: &TaskDone,
    ) -> Option<LayerNotes> {
        match done {
            TaskDone::Fenced(found) if self.notes.is_empty() => *self = Self::of(turn, processes, found),
            TaskDone::Failed(_) => *self = Self::default(),
            _ => {}
        }
        if self.notes.is_empty() {
            return None;
        }
        for record in self.slice(turn, processes) {
            turn.split_batch();
            turn.record(record);
        }
        self.records.drain(..RECORDS_PER_SLICE.min(self.records.len()));
        Some(if self.records.is_empty() {
            adoptable(turn, processes, &std::mem::take(&mut self.notes))
        } else {
            Vec::new()
        })
    }
}

/// The layers in which these processes may have left notes.
pub(super) fn layers_noted_by(turn: &Turn, processes: &BTreeSet<InstanceId>) -> Vec<Layer> {
    let layer = |session: &Session| match session.attached {
        Attached::Writer(volume) => {
            turn.state().volume(volume).filter(|of| of.is_layered()).map(Volume::current_layer)
        }
        _ => None,
    };
    let sessions = turn.state().sessions().filter(|session| processes.contains(&session.instance));
    let adopts = turn.capabilities().keeps_notes() && !turn.breaks(Canary::IgnoreNotes);
    sessions.filter(|_| adopts).filter_map(layer).collect()
}

/// Those of the notes that a fence has found whose layer is still written by one of its processes.
fn adoptable(turn: &Turn, processes: &BTreeSet<InstanceId>, found: &LayerNotes) -> LayerNotes {
    let layers = layers_noted_by(turn, processes);
    found.iter().filter(|(layer, notes)| layers.contains(layer) && !notes.is_empty()).cloned().collect()
}

fn records_of(turn: &Turn, adoptable: &LayerNotes) -> Vec<Record> {
    let volume = |layer: &Layer| turn.state().volume(layer.volume).expect("it has a writer");
    adoptable.iter().flat_map(|(layer, notes)| volume(layer).adoption_of(notes)).collect()
}

impl Access {
    /// Touches the pages of the map that the end of a fence's task will need.
    pub(crate) fn rehearse_fenced(&self, turn: &Turn, task: TaskId, done: &TaskDone) {
        let fence = &self.fences[&task];
        let slice = match done {
            TaskDone::Fenced(found) if fence.adoption.notes.is_empty() => {
                Adoption::of(turn, fence.processes(), found).slice(turn, fence.processes())
            }
            _ => fence.adoption.slice(turn, fence.processes()),
        };
        turn.state().rehearse(&slice);
    }
}
