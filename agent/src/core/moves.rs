//! What changes by plan: the server goes to a better node, or to where an operator or the end of this agent sends it;
//! priorities are set. The parent starts a move here; the anointing carries it out.

use csnap_proto::message::local::{PRIORITY_AUTO, Wish, WishKind};
use csnap_proto::{SessionId, Time};

use super::anointing::{Reign, Succession};
use super::{AgentCore, Failback, Output};

impl AgentCore {
    /// Starts a planned move when a better node waits, an operator wishes it, or this agent ends.
    pub(super) fn plan_moves(&mut self, now: Time, out: &mut Vec<Output>) {
        let wished = if self.client.is_open() { self.take_on_move() } else { None };
        let better =
            self.failback_at().filter(|at| *at <= now).and_then(|_| self.members.better_than(self.priority));
        let better = better.map(|(_, node)| Succession::To { node: node.clone(), pinned: false });
        let stopping = self.stopping.map(|_| Succession::Open);
        let Some(reign) = self.anointing.reign_mut() else { return };
        if reign.succession.is_some() || self.child.serving_term() != Some(reign.term) {
            // A server that is still taking over has nothing to drain; one told to stop is simply ended.
            if self.stopping.is_some() && reign.succession.is_none() {
                self.child.stop(out);
            }
            return;
        }
        let moves = [
            (stopping, "this agent stops"),
            (wished, "an operator has asked for it"),
            (better, "that node has a higher priority"),
        ];
        if let Some((succession, why)) = moves.into_iter().find_map(|(it, why)| Some((it?, why))) {
            let successor = match &succession {
                Succession::Open => "any ready node",
                Succession::To { node, .. } => node.as_str(),
            };
            out.push(Output::Note(format!(
                "handing over the server of term {} to {successor}, because {why}",
                reign.term
            )));
            reign.succession = Some(succession);
            self.child.drain(now, out);
        }
    }

    /// Never while lockd is away: it could not give the lock to the next one, and nobody would serve.
    pub(super) fn failback_at(&self) -> Option<Time> {
        let (since, _) = self.members.better_than(self.priority)?;
        let may = self.config.failback == Failback::Auto && self.client.is_open();
        may.then(|| since.after(self.config.timing.failback_after))
    }

    /// Our reign, once our child serves under it.
    pub(super) fn reign_that_serves(&self) -> Option<&Reign> {
        self.anointing.reign().filter(|reign| self.child.serving_term() == Some(reign.term))
    }

    /// Every wish that is published, our own included.
    pub(super) fn all_wishes(&self) -> Vec<(SessionId, Wish)> {
        let own = self.client.identity().session;
        let mine = self.wishes.published().into_iter().map(|wish| (own, wish));
        mine.chain(self.members.wishes().map(|(session, wish)| (session, wish.clone()))).collect()
    }

    /// A wish to move the server that we did not act on yet, if the server is ours to move.
    fn take_on_move(&mut self) -> Option<Succession> {
        self.reign_that_serves().filter(|reign| reign.succession.is_none())?;
        for (session, wish) in self.all_wishes() {
            if let WishKind::MoveServer { node } = &wish.what
                && self.members.find(node).is_some_and(|peer| peer.info.standby_ready)
                && self.wishes.take_on(session, &wish)
            {
                return Some(Succession::To { node: node.clone(), pinned: true });
            }
        }
        None
    }

    /// The priority as an operator would set it.
    pub(super) fn chosen_priority(&self) -> u32 {
        if self.load.is_some() { PRIORITY_AUTO } else { self.priority }
    }

    fn outcome_of(&self, wish: &Wish) -> Option<Result<(), String>> {
        let is_done = match &wish.what {
            WishKind::MoveServer { node } => self.known.as_ref().is_some_and(|known| known.node == *node),
            WishKind::SetPriority { node, priority } if *node == self.config.node => {
                self.chosen_priority() == *priority
            }
            WishKind::SetPriority { node, priority } => {
                let peer = self.members.find(node)?;
                *priority == if peer.details.is_priority_auto { PRIORITY_AUTO } else { peer.info.priority }
            }
            WishKind::RestartExporter { node } => {
                let last = if *node == self.config.node {
                    &self.replacement.outcome
                } else {
                    &self.members.find(node)?.details.restart
                };
                let (_, result) = last.clone().filter(|(request, _)| *request == wish.number)?;
                return Some(
                    result.map_err(|why| format!("cannot restart the exporter of node {node}: {why}")),
                );
            }
        };
        is_done.then_some(Ok(()))
    }

    pub(super) fn settle_wishes(&mut self, now: Time, out: &mut Vec<Output>) {
        self.act_on_priority_wishes(out);
        let mut wishes = std::mem::take(&mut self.wishes);
        wishes.settle(now, |wish| self.outcome_of(wish), |what| self.why_not(what), out);
        self.wishes = wishes;
    }

    fn act_on_priority_wishes(&mut self, out: &mut Vec<Output>) {
        let published = self.all_wishes();
        self.wishes.forget_but(&published);
        for (session, wish) in published {
            if let WishKind::SetPriority { node, priority } = wish.what.clone()
                && node == self.config.node
                && self.wishes.take_on(session, &wish)
            {
                self.load = (priority == PRIORITY_AUTO).then(Default::default);
                self.priority = if self.load.is_some() { self.config.priority } else { priority };
                out.push(Output::Note(format!("node priority is now {}", self.priority)));
            }
        }
    }
}
