//! Adopts the notes of a fenced writer: the first writes that it has answered, and has not committed.
//!
//! The fence comes first, so no note arrives later. Then the server records the noted chunks, drops the notes once that is durable, and
//! only then ends the session. A successor that finds the session repeats all of it.
//!
//! Invariant: only the notes of a fenced process are adopted, so no chunk's old place is freed under a writer that still reads there.

use std::collections::BTreeSet;
use std::ops::Range;

use csnap_proto::{InstanceId, Layer};

use super::Access;
use crate::core::{Canary, TaskDone, TaskId, Turn};
use crate::state::{Attached, Record, Session, Volume};

/// The notes of some layers.
pub type LayerNotes = Vec<(Layer, Vec<Range<u64>>)>;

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
pub(super) fn adoptable(turn: &Turn, processes: &BTreeSet<InstanceId>, found: &LayerNotes) -> LayerNotes {
    let layers = layers_noted_by(turn, processes);
    found.iter().filter(|(layer, notes)| layers.contains(layer) && !notes.is_empty()).cloned().collect()
}

pub(super) fn records_of(turn: &Turn, adoptable: &LayerNotes) -> Vec<Record> {
    let volume = |layer: &Layer| turn.state().volume(layer.volume).expect("it has a writer");
    adoptable.iter().flat_map(|(layer, notes)| volume(layer).adoption_of(notes)).collect()
}

impl Access {
    /// Touches the pages of the map that the end of a fence's task will need.
    pub(crate) fn rehearse_fenced(&self, turn: &Turn, task: TaskId, done: &TaskDone) {
        if let TaskDone::Fenced(found) = done {
            turn.state().rehearse(&records_of(turn, &adoptable(turn, self.fences[&task].processes(), found)));
        }
    }
}
