//! Between the agent and its lockd session: what the session tells, and what is published in it.

use csnap_lockd::client::{ClientEvent, ClientOutput, Identity, LockClient};
use csnap_proto::limits::MEMBER_INFO_BYTES_MAX;
use csnap_proto::message::local::{LockdInfo, NodeDetails, NodeFeatures, NodeInfo};
use csnap_proto::message::lock::{LockEvent, LockOp, LockReply, LockView, Watched};
use csnap_proto::{Features, Term, Time};

use super::anointing::Anointed;
use super::members::Description;
use super::{AgentCore, Output};

/// How far a look at something that lockd keeps is. An event says when a look is out of date; one that is asked for and
/// not answered yet never is, for its answer comes after every event before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Look {
    /// No session to look in.
    #[default]
    Idle,
    /// To be asked for.
    Due,
    /// Asked for.
    Asked,
    /// Answered: what events told since then is all there is.
    Done,
}

impl Look {
    /// News was lost: what was seen may not be so any more.
    pub(super) fn again(&mut self) {
        if *self == Self::Done {
            *self = Self::Due;
        }
    }

    /// True once for each time that it is due.
    pub(super) fn take_on(&mut self) -> bool {
        let due = *self == Self::Due;
        if due {
            *self = Self::Asked;
        }
        due
    }
}

impl AgentCore {
    /// Lets the client act, and takes in what it tells.
    pub(super) fn feed_client(
        &mut self,
        now: Time,
        act: impl FnOnce(&mut LockClient, &mut Vec<ClientOutput>),
        out: &mut Vec<Output>,
    ) {
        let mut outputs = Vec::new();
        act(&mut self.client, &mut outputs);
        for output in outputs {
            match output {
                ClientOutput::Event(event) => self.on_client(now, event, out),
                output => out.push(Output::Lockd(output)),
            }
        }
    }

    /// Asks for a lock operation. Callers see first that lockd's client has room; what finds none stays due, and is asked
    /// for when answers have made some. So whatever lockd does or leaves undone, what waits for it is bounded.
    pub(super) fn operate(&mut self, now: Time, op: LockOp, out: &mut Vec<Output>) {
        self.feed_client(
            now,
            |client, out| {
                let ticket = client.operate(now, op, out);
                assert!(ticket.is_some(), "the caller saw that there is room");
            },
            out,
        );
    }

    fn on_client(&mut self, now: Time, event: ClientEvent, out: &mut Vec<Output>) {
        match event {
            ClientEvent::Opened { locks, resumed, .. } => {
                out.push(Output::Note(format!("connected to lockd (resumed: {resumed})")));
                if self.anointing.is_away() && self.stopping.is_none() {
                    self.begin(&locks);
                }
                let ask = csnap_lockd::client::ClientInput::Status;
                self.feed_client(now, |client, out| client.step(now, ask, out), out);
            }
            ClientEvent::Answer { op, reply, .. } => self.on_answer(now, &op, reply, out),
            ClientEvent::Event(event) => self.on_lock_event(now, event, out),
            ClientEvent::Jeopardy => {
                out.push(Output::Note("lockd is not answering lease renewals".to_owned()))
            }
            ClientEvent::Disconnected => {
                self.lockd = None;
                out.push(Output::Note("lost the connection to lockd; reconnecting".to_owned()));
            }
            ClientEvent::SessionLost { reason } => self.on_session_lost(&reason, out),
            ClientEvent::Closed => {}
            ClientEvent::Status(status) => {
                let members = vec![(status.node.clone(), status.pid)];
                self.lockd = Some(LockdInfo { leader: status.node, members });
            }
        }
    }

    fn begin(&mut self, locks: &[LockView]) {
        self.members.begin();
        (self.published, self.publishing) = (None, false);
        self.anointing.begin(locks);
    }

    /// Everything that the session held is gone, and someone else may have it: our server must not go on under it.
    fn on_session_lost(&mut self, reason: &str, out: &mut Vec<Output>) {
        out.push(Output::Note(format!("lost the lockd session: {reason}")));
        self.lockd = None;
        if self.anointing.reign().is_some() {
            self.end_deposed(out);
        }
        self.anointing.lose();
        self.members.forget();
        if self.stopping.is_none() {
            out.push(Output::DrawIdentity);
        }
    }

    /// Our server's lock is another's, or nobody's: it goes, through no fault of its own.
    fn end_deposed(&mut self, out: &mut Vec<Output>) {
        self.child.excuse();
        self.child.kill(out);
    }

    pub(super) fn on_identity(&mut self, now: Time, identity: Identity, out: &mut Vec<Output>) {
        if self.client.is_over() && self.stopping.is_none() {
            let info = encode(self.description());
            self.feed_client(now, |client, out| client.restart(now, identity, info, out), out);
        }
    }

    fn on_answer(&mut self, now: Time, op: &LockOp, reply: LockReply, out: &mut Vec<Output>) {
        let is_denied = reply.denial().is_some();
        match (op, reply) {
            (LockOp::Watch { what: Watched::Members, .. }, LockReply::Members(members)) => {
                self.members.reset(now, &self.config.node, members);
            }
            (LockOp::SetInfo { .. }, _) => self.publishing = false,
            (op, LockReply::Invalid(why)) if is_denied => {
                let trouble = format!(
                    "{why}; to join as a node, run the agent as root, as lockd's user or in its group, or with a node certificate"
                );
                if self.lockd_trouble.replace(trouble.clone()).as_ref() != Some(&trouble) {
                    out.push(Output::Note(trouble));
                }
                self.anointing.on_denied(now, &self.config.node, op, why);
            }
            (op, LockReply::Invalid(why)) => {
                // Only a lockd that we do not understand says so; starting over is the one thing left.
                out.push(Output::Note(format!("lockd rejected a request from this agent: {why}")));
                let anointed = self.anointing.on_answer(now, &self.config.node, op, LockReply::Invalid(why));
                assert!(anointed.is_none(), "a refusal grants nothing");
            }
            (op, reply) => {
                let anointed = self.anointing.on_answer(now, &self.config.node, op, reply);
                self.on_anointed(now, anointed, out);
            }
        }
    }

    fn on_lock_event(&mut self, now: Time, event: LockEvent, out: &mut Vec<Output>) {
        match event {
            LockEvent::MemberUp(member) => self.members.up(now, &self.config.node, member),
            LockEvent::MemberDown { session, .. } => self.members.down(session),
            LockEvent::Overrun => {
                self.anointing.look_again();
                self.members.look.again();
            }
            event => {
                let reigned = self.anointing.reign().map(|reign| reign.term);
                let anointed = self.anointing.on_event(now, &self.config.node, event);
                if let Some(term) = reigned.filter(|_| self.anointing.reign().is_none()) {
                    out.push(Output::Note(format!("this node lost the server lock, term {term}")));
                    self.end_deposed(out);
                }
                self.on_anointed(now, anointed, out);
            }
        }
    }

    /// The lock is ours: so is the term. If the child cannot serve after all, the next settling gives it back.
    fn on_anointed(&mut self, now: Time, anointed: Option<Anointed>, out: &mut Vec<Output>) {
        let Some(Anointed { term, pinned }) = anointed else { return };
        if term <= self.floor {
            return self.pass_over(term, out);
        }
        if pinned {
            self.members.overrule_better(self.priority);
        }
        if self.child.is_ready_standby() {
            let why = if pinned {
                "an operator has chosen it"
            } else {
                "the former server has handed over or is lost"
            };
            out.push(Output::Note(format!("this node's server is elected, term {term}, because {why}")));
            let patience = self.attempts.patience(!self.members.any_ready_without_trouble());
            self.attempts.begin(now);
            self.child.anoint(now, term, patience, out);
        }
    }

    /// A lockd that began anew gives terms again that the pool has seen. The next settling gives the lock back, as for a
    /// child that cannot serve, and that of the next term: no server has to fail for each, and rest after it.
    fn pass_over(&self, term: Term, out: &mut Vec<Output>) {
        if term == Term(1) || term == self.floor {
            out.push(Output::Note(format!(
                "lockd issued term {term}, but the pool has already seen term {}: skipping terms up to that \
                 one",
                self.floor
            )));
        }
    }

    /// What the others see of this node.
    pub(super) fn node_info(&self) -> NodeInfo {
        NodeInfo {
            agent_pid: self.config.pid,
            server_pid: self.child.process().map(|(process, _)| process.pid),
            export_pid: self.exporter.process().map(|process| process.pid),
            priority: self.priority,
            standby_ready: self.could_serve(),
            trouble: self
                .admission
                .refusal()
                .or_else(|| self.server_refusal.clone())
                .or_else(|| self.lockd_trouble.clone())
                .or_else(|| self.attempts.trouble())
                .or_else(|| self.child.trouble()),
            nbd: self.exporter.nbd.clone(),
            wishes: self.wishes.published(),
        }
    }

    /// What this node's binaries understand. An exporter counts as understanding nothing until it has said more.
    pub(super) fn node_features(&self) -> NodeFeatures {
        let exporter = match (self.exporter.process(), self.exporter_supports) {
            (None, _) => Features::KNOWN,
            (Some(running), Some((process, features))) if process == running => features,
            (Some(_), _) => Features::NONE,
        };
        NodeFeatures { agent: Features::KNOWN, exporter }
    }

    pub(super) fn node_details(&self) -> NodeDetails {
        NodeDetails {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            is_priority_auto: self.load.is_some(),
            restart: self.replacement.outcome.clone(),
        }
    }

    fn description(&self) -> Description {
        (self.node_info(), self.node_features(), self.node_details(), self.watchdog.trouble())
    }

    /// Lists the members, if that is due.
    pub(super) fn list_members(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.client.has_room() && self.members.look.take_on() {
            self.operate(now, LockOp::watch(Watched::Members), out);
        }
    }

    /// Tells what changed of this node, one description at a time: while lockd is away only the last one waits.
    pub(super) fn publish_node(&mut self, now: Time, out: &mut Vec<Output>) {
        let info = self.description();
        let may = !self.anointing.is_away() && !self.publishing && self.client.has_room();
        if !may || self.published.as_ref() == Some(&info) {
            return;
        }
        (self.published, self.publishing) = (Some(info.clone()), true);
        let info = encode(info);
        self.operate(now, LockOp::SetInfo { info }, out);
    }
}

/// The description as bytes that lockd takes: addresses, and then a failure's reason, are cut to fit. Both are for people.
pub(super) fn encode(mut description: Description) -> Vec<u8> {
    loop {
        let bytes = postcard::to_stdvec(&description).expect("a description encodes");
        if bytes.len() <= MEMBER_INFO_BYTES_MAX {
            return bytes;
        }
        if description.0.nbd.pop().is_none() && description.3.take().is_none() {
            let reason = description.2.restart.as_mut().and_then(|(_, result)| result.as_mut().err());
            assert!(reason.and_then(String::pop).is_some(), "without these texts a description is short");
        }
    }
}
