//! Asks lockds about their group, and sends administrative requests to its leader.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail};
use csnap_control::lockd::Lockds;
use csnap_proto::frame::FrameDecoder;
use csnap_proto::message::lock::{
    FromLockd, GroupReply, GroupRequest, GroupView, ReplicaNumber, ReplicaView, SpaceReply, SpaceRequest,
    ToLockd,
};
use csnap_proto::{Frame, RequestId, Term};
use csnap_transport::{Address, Unreached, frames};

use super::lockds;

/// A running lockd answers within a millisecond; one that takes this long is frozen or cut off.
const SHOW_WITHIN: Duration = Duration::from_millis(500);

/// The longest request, which fills a new replica, is answered within 60 s.
const DONE_WITHIN: Duration = Duration::from_secs(75);

/// A request about lockspaces takes at most one commit.
const SPACE_WITHIN: Duration = Duration::from_secs(2);

/// Without a leader, one is waited for this long: a few elections.
const LEADER_WITHIN: Duration = Duration::from_secs(5);

/// Between two looks for a leader.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// Hints followed in a row before the addresses are asked anew.
const HINTS_MAX: u32 = 3;

/// The combined view of the lockds that answered.
#[derive(Clone, Debug, Default)]
pub struct Gathered {
    /// Each answer, with the address that it was asked at.
    views: Vec<(Address, GroupView)>,
    /// The lockds that did not answer, and why.
    silent: Vec<(Address, Unreached)>,
}

/// Asks all given lockds at once, and then the other members, except those that the leader cannot reach.
pub async fn gather(lockds: &Lockds) -> Gathered {
    let mut gathered = Gathered::default();
    gathered.ask(lockds, lockds.addresses()).await;
    // A lockd that has answered is not asked again at another address.
    let answered: BTreeSet<_> = gathered.views().map(|view| view.own).collect();
    let others =
        gathered.views().flat_map(|view| &view.replicas).filter(|one| !answered.contains(&one.replica));
    let has_leader = gathered.leader_view().is_some();
    let known = others.filter(|one| one.reached || !has_leader).flat_map(|one| one.listens.clone());
    let more: BTreeSet<Address> =
        known.map(Address::Tcp).filter(|address| !lockds.addresses().contains(address)).collect();
    gathered.ask(lockds, &more.into_iter().collect::<Vec<_>>()).await;
    gathered
}

/// `None` if no lockd answers.
pub async fn gather_any(lockds: &Lockds) -> Option<Gathered> {
    Some(gather(lockds).await).filter(|gathered| !gathered.views.is_empty())
}

/// The replica's node, or else its number.
pub fn name(replica: &ReplicaView) -> String {
    replica.node.as_ref().map_or_else(|| replica.replica.to_string(), ToString::to_string)
}

impl Gathered {
    async fn ask(&mut self, lockds: &Lockds, addresses: &[Address]) {
        let start = |address: &Address| {
            let (lockds, address) = (lockds.clone(), address.clone());
            tokio::spawn(async move { (ask_to_show(&lockds, &address).await, address) })
        };
        let asked: Vec<_> = addresses.iter().map(start).collect();
        for answer in asked {
            match answer.await {
                Ok((Ok(view), address)) => self.views.push((address, view)),
                Ok((Err(why), address)) => self.silent.push((address, why)),
                Err(_) => {}
            }
        }
    }

    /// An error if nobody answered, with the reasons.
    pub fn check(&self, lockds: &Lockds) -> anyhow::Result<()> {
        if !self.views.is_empty() {
            return Ok(());
        }
        let reasons: Vec<_> = self.silent.iter().map(|(at, why)| format!("lockd at {at}: {why}")).collect();
        let reasons = reasons.join("; ");
        let refused = self.is_refused();
        Err(lockds::unreachable(
            lockds,
            &if refused { Unreached::Refused(reasons) } else { Unreached::Away(reasons) },
        ))
    }

    /// Every lockd refused this client, so a retry is useless.
    fn is_refused(&self) -> bool {
        let refused = |(_, why): &(_, Unreached)| matches!(why, Unreached::Refused(_));
        self.views.is_empty() && self.silent.iter().all(refused)
    }

    /// Each answer.
    pub fn views(&self) -> impl Iterator<Item = &GroupView> {
        self.views.iter().map(|(_, view)| view)
    }

    /// The address and the answer of each lockd that matches.
    pub fn find(&self, is: impl Fn(&ReplicaView) -> bool) -> Vec<(&Address, &GroupView)> {
        let own = |view: &GroupView| view.replicas.iter().find(|one| one.replica == view.own).cloned();
        let found = self.views.iter().filter(|(_, view)| own(view).is_some_and(|own| is(&own)));
        found.map(|(address, view)| (address, view)).collect()
    }

    /// The leader's answer.
    pub fn leader_view(&self) -> Option<&GroupView> {
        self.views().filter(|view| view.leads).max_by_key(|view| view.replica_term)
    }

    /// The leader, if there is one that answers.
    pub fn leader(&self) -> Option<ReplicaView> {
        let view = self.leader_view()?;
        view.replicas.iter().find(|one| one.replica == view.own).cloned()
    }

    /// The members by the newest view, and any other lockd that answered. A lockd's report on itself overrides the others'.
    pub fn replicas(&self) -> Vec<ReplicaView> {
        let in_group = self.views().filter(|view| view.has_group);
        let best = self.leader_view().or_else(|| in_group.max_by_key(|view| view.replica_term));
        let mut replicas = best.map(|view| view.replicas.clone()).unwrap_or_default();
        let answered = |number: ReplicaNumber| {
            let view = self.views().find(|view| view.own == number)?;
            view.replicas.iter().find(|one| one.replica == number)
        };
        for one in &mut replicas {
            if let Some(own) = answered(one.replica) {
                (one.pid, one.reached) = (own.pid, true);
                (one.listens, one.node) = (own.listens.clone(), own.node.clone());
            } else {
                // Another member may still have a connection to a frozen process.
                one.reached = false;
            }
        }
        // Lockds that answer, but belong to no group or were removed from this one.
        let known: BTreeSet<_> = replicas.iter().map(|one| one.replica).collect();
        for view in self.views().filter(|view| !known.contains(&view.own)) {
            let own = view.replicas.iter().find(|one| one.replica == view.own);
            replicas.extend(own.map(|own| ReplicaView { voter: false, ..own.clone() }));
        }
        replicas.sort_by_key(|one| {
            let node = one.node.as_ref().map(|node| node.to_string()).unwrap_or_default();
            (node.len(), node, one.replica)
        });
        replicas
    }

    /// Whether a replica that is shown belongs to the group.
    pub fn is_member(&self, number: ReplicaNumber) -> bool {
        let apart = self.views().any(|view| view.own == number && !view.has_group);
        let member =
            |view: &GroupView| view.has_group && view.replicas.iter().any(|one| one.replica == number);
        self.leader_view().map_or(!apart, member)
    }

    /// The replicas that belong to the group.
    pub fn members(&self) -> Vec<ReplicaView> {
        self.replicas().into_iter().filter(|one| self.is_member(one.replica)).collect()
    }

    /// What a replica does, in a word.
    pub fn state(&self, one: &ReplicaView) -> &'static str {
        let leads = self.leader().is_some_and(|leader| leader.replica == one.replica);
        match (self.is_member(one.replica), one.reached) {
            (false, _) => "no member",
            (true, false) => "away",
            (true, true) if leads => "leads",
            (true, true) if !one.voter => "learns",
            (true, true) => "follows",
        }
    }

    /// One line: the leader, how many voters are up, and each replica that is not following.
    pub fn summary(&self) -> String {
        let replicas = self.replicas();
        let leader = self.leader().map_or("no leader".into(), |leader| format!("leader {}", name(&leader)));
        let others = replicas.iter().filter(|one| !matches!(self.state(one), "leads" | "follows"));
        let others: String = others.map(|one| format!(", {} {}", name(one), self.state(one))).collect();
        let (up, all) = self.voters();
        format!("{leader}, {up} of {all} voters up{others}")
    }

    /// How many voters are up, and how many there are.
    pub fn voters(&self) -> (usize, usize) {
        let replicas = self.replicas();
        let voters = replicas.iter().filter(|one| one.voter && self.is_member(one.replica));
        (voters.clone().filter(|one| one.reached).count(), voters.count())
    }
}

/// What one lockd knows.
pub async fn show(lockds: &Lockds, address: &Address) -> anyhow::Result<GroupView> {
    ask_to_show(lockds, address).await.with_context(|| format!("lockd at {address}"))
}

async fn ask_to_show(lockds: &Lockds, address: &Address) -> Result<GroupView, Unreached> {
    match ask(lockds, address, ToLockd::Group(GroupRequest::Show), SHOW_WITHIN).await? {
        FromLockd::Group(GroupReply::Group(view)) => Ok(view),
        FromLockd::Refused { reason } | FromLockd::Group(GroupReply::Refused { reason }) => {
            Err(Unreached::Refused(reason))
        }
        _ => Err(Unreached::Away("unexpected reply".to_owned())),
    }
}

/// Changes the group, and returns a description of the result.
pub async fn request(lockds: &Lockds, request: GroupRequest) -> anyhow::Result<String> {
    match lead(lockds, ToLockd::Group(request), DONE_WITHIN).await? {
        FromLockd::Group(GroupReply::Done { what }) => Ok(what),
        FromLockd::Group(GroupReply::Refused { reason }) | FromLockd::Refused { reason } => bail!("{reason}"),
        _ => bail!("unexpected reply from lockd; check that csnap and lockd are the same version"),
    }
}

/// Adds the lockd at this address, which says itself who it is. `new` names it in errors.
pub async fn add(lockds: &Lockds, address: &Address, new: impl std::fmt::Display) -> anyhow::Result<String> {
    let view = show(lockds, address)
        .await
        .with_context(|| format!("cannot add {new}: that lockd must be running"))?;
    let own = view.replicas.iter().find(|one| one.replica == view.own);
    let own = own.with_context(|| format!("lockd at {address} did not report its replica number"))?;
    let node =
        own.node.clone().with_context(|| format!("lockd at {address} did not report its node name"))?;
    let peer = own.peer.with_context(|| {
        format!(
            "lockd on {node} has no `peer_listen`, so the other replicas cannot reach it; set `peer_listen` \
             and `peers`, then restart it"
        )
    })?;
    let others: Vec<_> = lockds.addresses().iter().filter(|known| *known != address).cloned().collect();
    let others = if others.is_empty() { lockds.clone() } else { lockds.at(others) };
    request(&others, GroupRequest::Add { replica: own.replica, node, address: peer }).await
}

/// A request about lockspaces.
pub async fn request_space(lockds: &Lockds, request: SpaceRequest) -> anyhow::Result<SpaceReply> {
    match lead(lockds, ToLockd::Space(request), SPACE_WITHIN).await? {
        FromLockd::Space(SpaceReply::Refused { reason }) | FromLockd::Refused { reason } => bail!("{reason}"),
        FromLockd::Space(reply) => Ok(reply),
        _ => bail!("unexpected reply from lockd; check that csnap and lockd are the same version"),
    }
}

/// Asks the current leader. Requests are idempotent, so an unanswered one is repeated.
async fn lead(lockds: &Lockds, question: ToLockd, within: Duration) -> anyhow::Result<FromLockd> {
    let mut until = tokio::time::Instant::now() + LEADER_WITHIN;
    loop {
        let why = match ask_leader(lockds, &question, within).await {
            Ok(answer) => return Ok(answer),
            Err(NoAnswer::Refused(why)) => return Err(why),
            Err(NoAnswer::NoLeader(why)) => why,
            Err(NoAnswer::Leader(why)) => {
                // An election may have begun only now.
                until = until.max(tokio::time::Instant::now() + LEADER_WITHIN);
                why
            }
        };
        if tokio::time::Instant::now() >= until {
            return Err(
                why.context("lockd has no leader: a majority of the replicas must be running and reachable")
            );
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

enum NoAnswer {
    /// Every lockd refuses this client.
    Refused(anyhow::Error),
    /// No leader was found.
    NoLeader(anyhow::Error),
    /// A current or former leader was asked.
    Leader(anyhow::Error),
}

async fn ask_leader(lockds: &Lockds, question: &ToLockd, within: Duration) -> Result<FromLockd, NoAnswer> {
    let gathered = gather(lockds).await;
    if let Err(why) = gathered.check(lockds) {
        return Err(if gathered.is_refused() { NoAnswer::Refused(why) } else { NoAnswer::NoLeader(why) });
    }
    let leads = |one: &ReplicaView| gathered.leader().is_some_and(|leader| leader.replica == one.replica);
    let Some(mut address) = gathered.find(leads).first().map(|(address, _)| (*address).clone()) else {
        let why = anyhow::anyhow!("{} lockds responded, but none is the leader", gathered.views.len());
        return Err(NoAnswer::NoLeader(why));
    };
    for _ in 0..HINTS_MAX {
        match ask(lockds, &address, question.clone(), within).await {
            Ok(FromLockd::NotLeader { leader }) => match leader.first() {
                Some(leader) => address = (*leader).into(),
                None => break,
            },
            Ok(answer) => return Ok(answer),
            Err(why) => return Err(NoAnswer::Leader(anyhow::anyhow!("lockd at {address}: {why}"))),
        }
    }
    Err(NoAnswer::Leader(anyhow::anyhow!("the leader changed")))
}

/// One question to one lockd, one answer.
async fn ask(
    lockds: &Lockds,
    address: &Address,
    question: ToLockd,
    within: Duration,
) -> Result<FromLockd, Unreached> {
    let conversation = async {
        let mut stream = lockds.connect_to(address).await?;
        let id = RequestId(1);
        frames::send(&mut stream, &Frame { id, term: Term(0), message: question }).await?;
        let mut decoder = FrameDecoder::default();
        loop {
            let frame = frames::expect(&mut stream, &mut decoder).await?;
            if frame.id == id || matches!(frame.message, FromLockd::NotLeader { .. }) {
                return Ok(frame.message);
            }
        }
    };
    let answer = tokio::time::timeout(within, conversation).await;
    answer.unwrap_or_else(|_| Err(Unreached::Away("timed out".to_owned())))
}
