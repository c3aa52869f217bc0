//! Follows the server's merges of layers. Cached locations are corrected, not dropped, so a merge costs a guest no message.
//!
//! Invariant: a merge is confirmed only after every read that was located before it has returned.

use std::collections::BTreeMap;

use csnap_proto::message::merge::Merge;
use csnap_proto::message::volume::{Place, ToServer};
use csnap_proto::{Layer, VolumeId};

use super::{ClientCore, IoFor, IoId, Output};

#[derive(Debug, Default)]
pub(super) struct Merges {
    /// For each merge that this connection has yet to confirm: the last I/O that began before it.
    unconfirmed: BTreeMap<VolumeId, IoId>,
    sources: Vec<Layer>,
}

impl Merges {
    /// The server repeats an unconfirmed merge on the next connection.
    pub(super) fn on_broken(&mut self) {
        self.unconfirmed.clear();
    }
}

impl ClientCore {
    /// The layers that chunks have left since the last call. After each step, and before its outputs are carried out, pass them to
    /// [`Files::on_merged`](crate::files::Files::on_merged).
    pub fn take_merged_layers(&mut self) -> Vec<Layer> {
        std::mem::take(&mut self.merges.sources)
    }

    pub(super) fn on_merged(&mut self, merge: &Merge) {
        for (source, range) in merge.moves() {
            let (from, to) = (Place::Layer(source), Place::Layer(merge.target));
            match &mut self.layers {
                Some(layers) => layers.relocate(range, from, to),
                None => self.relocate_known(range, from, to),
            }
        }
        self.merges.sources.extend(merge.sources());
        self.merges.unconfirmed.insert(merge.target.volume, self.last_io);
    }

    pub(super) fn confirm_merges(&mut self, out: &mut Vec<Output>) {
        if self.merges.unconfirmed.is_empty() {
            return;
        }
        let reads = |whose: &IoFor| matches!(whose, IoFor::Located(..) | IoFor::Raise(..) | IoFor::Piece(_));
        let oldest = self.ios.iter().find(|(_, whose)| reads(whose)).map(|(io, _)| *io);
        let drained = self.merges.unconfirmed.extract_if(.., |_, last| oldest.is_none_or(|io| io > *last));
        for (volume, _) in Vec::from_iter(drained) {
            self.send(ToServer::MergeFollowed(volume), out);
        }
    }
}
