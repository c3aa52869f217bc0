//! Tells the server of copy-ups, and completes the requests that wait for its answer.

use csnap_proto::RequestId;
use csnap_proto::message::volume::ToServer;

use super::Layers;
use crate::core::{Canary, ClientCore, Output, QUERIES_IN_FLIGHT_MAX, RequestKey};

impl ClientCore {
    /// A write that was just looked at may wait for a commit.
    pub(in crate::core) fn say_if_due(&mut self, out: &mut Vec<Output>) {
        if self.keeps_notes() && self.end.is_none() && self.link.ready().is_some() {
            self.say(out);
        }
    }

    /// Tells the server which chunks were raised and are durable.
    pub(super) fn say(&mut self, out: &mut Vec<Output>) {
        let epoch = self.epoch().expect("the link is ready");
        let early = self.config.canaries.breaks(Canary::SayBeforeSync);
        let heedless = self.config.canaries.breaks(Canary::SayDuringReads);
        loop {
            let layers = self.layers();
            if layers.unsaid.messages() == QUERIES_IN_FLIGHT_MAX {
                return;
            }
            let read_since = layers.reading.keys().next().copied().filter(|_| !heedless).unwrap_or(u64::MAX);
            if early {
                layers.unsaid.made_durable(layers.unsaid.last());
            }
            let said = layers.unsaid.next_message(read_since);
            if said.is_empty() {
                return;
            }
            let raised = layers.unsaid.ranges(&said);
            let id = self.send(ToServer::Commit { epoch, raised }, out).expect("the caller saw a connection");
            self.layers().unsaid.on_said(id, said);
        }
    }

    pub(in crate::core) fn on_committed(&mut self, id: RequestId, out: &mut Vec<Output>) {
        let Some(layers) = &mut self.layers else { return };
        if !layers.unsaid.on_heard(id) {
            return;
        }
        layers.look_again |=
            std::mem::take(&mut layers.is_full) || layers.claims.is_some() || layers.notes.is_some();
        let (over, unheard) =
            layers.unheard.drain(..).partition(|(number, _)| layers.unsaid.is_heard(*number));
        layers.unheard = unheard;
        let over: Vec<(u64, RequestKey)> = over;
        over.into_iter().for_each(|(_, key)| self.complete(key, Ok(()), out));
    }

    /// The sync of a flush is done; the server may have to hear of what it made durable.
    pub(in crate::core) fn on_flush_synced(&mut self, key: RequestKey, out: &mut Vec<Output>) {
        if let Some(layers) = self.layers.as_mut().filter(|layers| layers.notes.is_none()) {
            let number = layers.unsaid.durable();
            if !layers.unsaid.is_heard(number) {
                return layers.unheard.push((number, key));
            }
        }
        self.complete(key, Ok(()), out);
    }

    /// Whether the server has heard of everything that was raised.
    pub(in crate::core) fn is_all_said(&self) -> bool {
        self.layers.as_ref().is_none_or(Layers::is_settled)
    }
}
