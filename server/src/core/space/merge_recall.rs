//! Tells clients that chunks have moved, and waits until none of them reads the old locations.
//!
//! The journal says only that a recall is unfinished. A successor asks every client again.

use std::collections::BTreeSet;

use csnap_proto::message::volume::FromServer;
use csnap_proto::{RequestId, SessionId, Time, VolumeId};

use super::Space;
use crate::core::{Access, ByVolume, Canary, ConnId, Turn};
use crate::state::{Record, Volume};

pub(super) type Recalls = ByVolume<Recall>;

#[derive(Debug)]
pub(super) struct Recall {
    pub(super) since: Time,
    pub(super) waiting: BTreeSet<SessionId>,
}

impl Space {
    pub(super) fn begin_recall(&mut self, turn: &mut Turn, access: &Access, volume: VolumeId) {
        if turn.state().volume(volume).and_then(Volume::recall).is_some() {
            let waiting =
                BTreeSet::from_iter(turn.state().sessions_through(volume).iter().map(|session| session.id));
            waiting.iter().for_each(|session| send_recall(turn, access, *session, volume));
            let earlier = self.merging.recalls.insert(volume, Recall { since: turn.now(), waiting });
            assert!(earlier.is_none(), "a volume has one recall at a time");
        }
    }

    /// A session has a new connection.
    pub(crate) fn repeat_recalls(&self, turn: &mut Turn, access: &Access, session: SessionId) {
        let unconfirmed = self.merging.recalls.iter().filter(|(_, recall)| recall.waiting.contains(&session));
        for volume in Vec::from_iter(unconfirmed.map(|(volume, _)| *volume)) {
            send_recall(turn, access, session, volume);
        }
    }

    /// A volume has one recall at a time, and a connection hears of it once. So the confirmation needs no number.
    pub(crate) fn on_merge_followed(&mut self, access: &Access, conn: ConnId, volume: VolumeId) {
        if let Some((peer, recall)) = access.peer(conn).zip(self.merging.recalls.get_mut(&volume)) {
            recall.waiting.remove(&peer.session);
        }
    }

    pub(super) fn end_recalls(&mut self, turn: &mut Turn) {
        let skips = turn.breaks(Canary::RemoveBeforeRecall);
        let ended = self.merging.recalls.extract_if(.., |_, recall| recall.waiting.is_empty() || skips);
        for (volume, _) in Vec::from_iter(ended) {
            turn.record(Record::MergeRecalled { volume });
            self.reclaim.pause_layer_search(turn.now());
        }
    }

    /// The session has ended, and reads no old location any more.
    pub(crate) fn excuse_from_recalls(&mut self, session: SessionId) {
        for recall in self.merging.recalls.values_mut() {
            recall.waiting.remove(&session);
        }
    }
}

fn send_recall(turn: &mut Turn, access: &Access, session: SessionId, volume: VolumeId) {
    if let Some(conn) = access.connection_of(session)
        && let Some(merge) = turn.state().volume(volume).and_then(Volume::recall)
    {
        turn.send(conn, RequestId(0), FromServer::Merged(merge.clone()));
    }
}
