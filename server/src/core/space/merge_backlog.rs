//! Lists the layers that wait to be merged, for `du`, health and the metrics.

use csnap_proto::message::merge::{Backlog, Stall};
use csnap_proto::message::operate::OperatorReply;
use csnap_proto::{Epoch, Layer, VolumeId};

use super::Space;
use super::merge_queue::Entry;
use crate::core::{Access, Turn};

/// Look-ups for one page of the list: a few milliseconds.
const LAYERS_PER_PAGE: usize = 2048;

/// Each row may carry two sentences.
const ROWS_PER_PAGE: usize = 64;

impl Space {
    pub(crate) fn merge_backlog(&self, turn: &Turn, access: &Access, from: Layer) -> OperatorReply {
        let (mut rows, mut left) = (Vec::new(), LAYERS_PER_PAGE);
        for (&id, entry) in self.merging.queue.from(from.volume) {
            let Some(volume) = turn.state().volume(id) else { continue };
            if rows.len() == ROWS_PER_PAGE {
                return OperatorReply::MergeBacklog(rows, Some(Layer::head(id)));
            }
            let first = if id == from.volume { from.epoch } else { Epoch::BEFORE_ALL };
            let mut surplus = entry.groups().map(|epoch| volume.group_of(epoch)).flat_map(|group| {
                let stays = volume.layers_in(group.clone(), Epoch::BEFORE_ALL).next();
                volume.layers_in(group, first).filter(move |layer| Some(*layer) != stays)
            });
            let layers = surplus.by_ref().take(left).count();
            left -= layers;
            let stall = self.lasting_stall(turn, access, id, entry);
            rows.push(Backlog { volume: id, layers: layers as u64, stall });
            if let Some(next) = surplus.next() {
                return OperatorReply::MergeBacklog(rows, Some(next));
            }
        }
        OperatorReply::MergeBacklog(rows, None)
    }

    fn lasting_stall(&self, turn: &Turn, access: &Access, volume: VolumeId, entry: &Entry) -> Option<Stall> {
        let lease = turn.config().client_lease;
        let overdue =
            self.merging.recalls.get(&volume).filter(|recall| recall.since.after(lease) <= turn.now());
        match overdue.and_then(|recall| turn.state().session(*recall.waiting.first()?)) {
            Some(session) => {
                Some(self.stall_by(access, session, "has not finished its reads of the old layers"))
            }
            None => entry.trouble(turn.now(), lease).cloned(),
        }
    }
}
