//! Tells clients that chunks have moved, and waits until none of them reads the old locations.
//!
//! The journal says only that a recall is unfinished. A successor asks every client again.

use std::collections::BTreeSet;

use csnap_proto::message::volume::FromServer;
use csnap_proto::{RequestId, SessionId, Time, VolumeId};

use crate::core::canary::Flaw;
use crate::core::{ByVolume, ConnId, ServerCore};
use crate::state::{Record, Volume};

pub(super) type Recalls = ByVolume<Recall>;

#[derive(Debug)]
pub(super) struct Recall {
    pub(super) since: Time,
    pub(super) waiting: BTreeSet<SessionId>,
}

impl ServerCore {
    /// The connection of a session, if the client understands merges.
    pub(super) fn follower(&self, session: SessionId) -> Option<ConnId> {
        let conn = self.connections.of_session(session)?;
        self.connections.get(conn)?.follows_merges.then_some(conn)
    }

    pub(super) fn begin_recall(&mut self, volume: VolumeId) {
        if self.state.volume(volume).and_then(Volume::recall).is_some() {
            let waiting =
                BTreeSet::from_iter(self.state.sessions_through(volume).iter().map(|session| session.id));
            waiting.iter().for_each(|session| self.send_recall(*session, volume));
            self.merging.recalls.insert(volume, Recall { since: self.now, waiting });
        }
    }

    /// A session has a new connection.
    pub(in crate::core) fn repeat_recalls(&mut self, session: SessionId) {
        let unconfirmed = self.merging.recalls.iter().filter(|(_, recall)| recall.waiting.contains(&session));
        for volume in Vec::from_iter(unconfirmed.map(|(volume, _)| *volume)) {
            self.send_recall(session, volume);
        }
    }

    fn send_recall(&mut self, session: SessionId, volume: VolumeId) {
        if let Some(conn) = self.follower(session)
            && let Some(merge) = self.state.volume(volume).and_then(Volume::recall)
        {
            self.send(conn, RequestId(0), FromServer::Merged(merge.clone()));
        }
    }

    /// A volume has one recall at a time, and a connection hears of it once. So the confirmation needs no number.
    pub(in crate::core) fn on_merge_followed(&mut self, conn: ConnId, volume: VolumeId) {
        if let Some((peer, recall)) = self.connections.peer(conn).zip(self.merging.recalls.get_mut(&volume)) {
            recall.waiting.remove(&peer.session);
        }
    }

    pub(super) fn end_recalls(&mut self) {
        let skips = self.config.broken.has(Flaw::RemoveBeforeRecall);
        let ended = self.merging.recalls.extract_if(.., |_, recall| recall.waiting.is_empty() || skips);
        for (volume, _) in Vec::from_iter(ended) {
            self.record(Record::MergeRecalled { volume });
            self.reclaim.pause_layer_search(self.now);
        }
    }
}
