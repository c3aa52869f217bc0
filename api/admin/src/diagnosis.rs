//! Why a replica or the whole group is not well, and the cure that fits.

use csnap_control::store::{Condition, MemberView, OF_ANOTHER_POOL, Role, Tiebreak};

use super::stores::{Contact, Survey};
use super::{Cure, text};

const WIPE: &str = "stop its store, remove everything in its directory, including .replica, and start it";

const SLOW_ALONE_MICROS: u64 = 250_000;
const SLOWER_TIMES: u64 = 5;
const HUNG_MICROS: u64 = 5_000_000;

/// What is wrong with one replica.
pub struct Diagnosis {
    /// What there is to say besides its state.
    pub detail: Option<String>,
    pub cure: Cure,
}

/// Why a replica takes no part.
#[derive(PartialEq)]
enum Failure {
    OtherPool,
    Full,
    Other,
}

impl Failure {
    /// A store sends only the text.
    fn of(text: &str) -> Self {
        match text {
            OF_ANOTHER_POOL => Self::OtherPool,
            _ if text.contains("no space left") => Self::Full,
            _ => Self::Other,
        }
    }
}

impl Survey {
    fn contact(&self, member: &MemberView) -> &Contact {
        self.1.get(&member.address).unwrap_or(&Contact::Down)
    }

    /// `None` unless its store answers.
    fn condition(&self, member: &MemberView) -> Option<&Condition> {
        if let Contact::Answers(condition) = self.contact(member) { Some(condition) } else { None }
    }

    pub fn answers(&self, member: &MemberView) -> bool {
        matches!(self.contact(member), Contact::Answers(_) | Contact::Refuses(_))
    }

    /// Whether nothing listens at the store's address.
    pub fn is_stopped_or_hung(&self, member: &MemberView) -> bool {
        matches!(self.contact(member), Contact::Down | Contact::Silent)
    }

    fn names_where(&self, holds: impl Fn(&MemberView) -> bool) -> String {
        let names = self.members().iter().filter(|member| holds(member)).map(|member| member.node.as_str());
        names.collect::<Vec<_>>().join(", ")
    }

    /// Without a leader, a replica that has no copy cannot get one.
    fn is_incomplete(&self, member: &MemberView) -> bool {
        let is_empty = member.replica.as_ref().is_some_and(|replica| replica.agreed == 0);
        member.role == Role::Resyncing
            && (is_empty || matches!(self.condition(member), Some(Condition::Incomplete(_))))
    }

    /// The leader, if other stores follow it but it does not answer this host.
    fn unreachable_leader(&self) -> Option<&MemberView> {
        let followed = self.member(self.2.as_ref()?)?;
        Some(followed).filter(|leader| matches!(self.contact(leader), Contact::Silent))
    }

    /// Why guests wait, if they do.
    pub fn outage(&self) -> Option<String> {
        let view = match &self.0 {
            Ok(view) => view,
            Err(why) => return Some(why.clone()),
        };
        let away = self.names_where(|member| member.role == Role::Away);
        let incomplete = self.names_where(|member| self.is_incomplete(member));
        let resyncing =
            self.names_where(|member| member.role == Role::Resyncing && !self.is_incomplete(member));
        let lacking = [(&away, "away"), (&incomplete, "incomplete"), (&resyncing, "resyncing")];
        let lacking = lacking
            .iter()
            .filter(|(names, _)| !names.is_empty())
            .map(|(names, word)| format!("{names} {word}"));
        let lacking = lacking.collect::<Vec<_>>().join("; ");
        let current =
            view.members.iter().filter(|member| matches!(member.role, Role::Leader | Role::Follower)).count();
        if self.is_new() {
            let away = if away.is_empty() { String::new() } else { format!(" ({away} away)") };
            Some(format!("a new pool starts once all its stores run{away}"))
        } else if let Some(why) = self.why_none_goes_on_alone() {
            Some(why)
        } else if current < view.quorum && view.leader.is_none() && !incomplete.is_empty() {
            Some(format!("no quorum: no majority of the replicas is running and complete ({lacking})"))
        } else if current < view.quorum {
            Some(format!(
                "no quorum: writes need {} of {} replicas ({lacking})",
                view.quorum,
                view.members.len()
            ))
        } else if let Some(leader) = self.unreachable_leader() {
            Some(format!("this host cannot reach the stores' leader {}", leader.node))
        } else {
            view.leader.is_none().then(|| "the stores have no leader".to_owned())
        }
    }

    /// Why the running one of two replicas waits for the other, although there is a witness.
    fn why_none_goes_on_alone(&self) -> Option<String> {
        let away = self.names_where(|member| member.role == Role::Away);
        let why = |member: &MemberView| {
            let why = match self.tiebreak(member) {
                Tiebreak::Behind => "it has missed writes",
                Tiebreak::NoClaim => "lockd does not know it to have every write",
                Tiebreak::NoLockd => "it reaches no majority of the lockds",
                Tiebreak::Off | Tiebreak::Ready | Tiebreak::NotReady => return None,
            };
            Some(format!("no quorum: the replica of {} waits for {away}, because {why}", member.node))
        };
        self.members().iter().filter(|_| self.leader().is_none() && !away.is_empty()).find_map(why)
    }

    /// The recent mean time of a write, if the replica's disk is slow by any standard, or much slower than another replica's.
    pub fn slow_disk_micros(&self, member: &MemberView) -> Option<u64> {
        let (disk, own) = (self.vitals(member)?.disk, self.disk_micros(member)?);
        let fastest = self.members().iter().filter_map(|other| self.disk_micros(other)).min()?;
        let is_slow = disk.is_mostly_slow() && (own >= SLOW_ALONE_MICROS || own >= SLOWER_TIMES * fastest);
        (is_slow || disk.waiting_micros >= HUNG_MICROS).then_some(own)
    }

    fn is_new(&self) -> bool {
        let is_in_doubt = |member| matches!(self.condition(member), Some(Condition::Incomplete(_)));
        self.0.as_ref().is_ok_and(|view| view.term == 0 && !view.members.iter().any(is_in_doubt))
    }

    /// What ends an outage. `recover` is the command of last resort.
    pub fn outage_cure(&self, recover: &str) -> Cure {
        let down = self.names_where(|member| matches!(self.contact(member), Contact::Down));
        let is_lacking = |member| {
            self.is_incomplete(member) || self.condition(member).is_some_and(|own| own.reason().is_some())
        };
        let may_need_recovery = self.leader().is_none() && !self.is_new();
        let or_recover = |advice: String| Cure::csnap(advice + ", see", format!("{recover} --help"));
        let network = "check the stores' hosts and the network between them";
        match (self.0.is_ok(), down.is_empty()) {
            (false, _) if self.1.is_empty() => {
                "see `pool` in agent.toml, and `replicas` in store.toml".into()
            }
            (false, _) if self.1.values().all(|contact| matches!(contact, Contact::Down)) => {
                "start the stores".into()
            }
            (false, _) => "check the stores' hosts and logs".into(),
            (true, true)
                if self.unreachable_leader().is_some()
                    && self.members().iter().filter(|member| !self.answers(member)).count() == 1
                    && let Some(near) = self.members().iter().find(|member| self.answers(member)) =>
            {
                let advice = "repair the network; until then, on a host that reaches the leader, run";
                Cure::csnap(advice, format!("store move {}", near.node))
            }
            (true, _) if self.why_none_goes_on_alone().is_some() => {
                let away = self.names_where(|member| member.role == Role::Away);
                or_recover(format!(
                    "start {away} and its store, and check the witness; if {away} is lost for good"
                ))
            }
            (true, false) if may_need_recovery => {
                or_recover(format!("start the store on {down}; if those replicas are lost for good"))
            }
            (true, false) => Cure::csnap(format!("start the store on {down}; see"), "store show"),
            (true, true) if may_need_recovery && self.members().iter().any(is_lacking) => or_recover(
                "start or repair the other replicas; if no majority can be complete again".to_owned(),
            ),
            (true, true) if self.members().iter().all(|member| self.answers(member)) => Cure::csnap(
                "wait for the stores' election; if it lasts, check the network between them, and see",
                "store show",
            ),
            (true, true) if may_need_recovery => or_recover(format!("{network}; if they are lost for good")),
            (true, true) => Cure::csnap(format!("{network}; see"), "store show"),
        }
    }

    /// `None` for a replica that is well.
    pub fn diagnose(&self, member: &MemberView) -> Option<Diagnosis> {
        let replica = member.replica.as_ref();
        let failure = replica.and_then(|replica| replica.failure.as_deref());
        let or_remove = |advice: &str| match self.leader() {
            Some(_) => Cure::last_resort(
                format!("{advice}; if it is lost for good, run"),
                format!("store remove {}", member.node),
            ),
            None => advice.into(),
        };
        let found =
            |detail: &str, cure: &str| Diagnosis { detail: Some(detail.to_owned()), cure: cure.into() };
        Some(match (member.role, self.contact(member)) {
            (Role::Leader | Role::Follower, _) => return None,
            (_, Contact::Down) => Diagnosis { detail: None, cure: or_remove("start its store") },
            (_, Contact::Silent) => Diagnosis {
                detail: Some("its store does not answer".to_owned()),
                cure: or_remove("check its host, and restart its store if it hangs"),
            },
            (_, Contact::Refuses(why)) if Failure::of(why) == Failure::OtherPool => {
                found(why, &format!("check `dir` in its store.toml; to replace that replica, {WIPE}"))
            }
            (_, Contact::Refuses(why)) => found(why, "check its store's certificate, user and version"),
            (_, Contact::Answers(Condition::Excluded(why))) => {
                found(why, &format!("copy its directory if you want its last writes; then {WIPE}"))
            }
            (_, Contact::Answers(Condition::Incomplete(why))) if progress(member).is_none() => {
                let cure = if self.leader().is_some() {
                    "wait for its full copy, and check its disk"
                } else {
                    "it gets a full copy once there is a leader"
                };
                found(why, cure)
            }
            (Role::Away, _) => match failure.map(|why| (Failure::of(why), why)) {
                Some((Failure::OtherPool, why)) => {
                    found(why, &format!("check `dir` in its store.toml; to replace that replica, {WIPE}"))
                }
                Some((Failure::Full, why)) if self.outage().is_none() => {
                    found(why, &format!("free space on its disk; or, if the pool has become smaller, {WIPE}"))
                }
                Some((_, why)) => found(
                    why,
                    "check its disk; replace it with csnap store move-disk, or free space if it is full",
                ),
                None => found(
                    "its store runs, but the others do not hear it",
                    "check the network between the stores, including its MTU, and their logs",
                ),
            },
            (Role::Resyncing, _)
                if replica.is_some_and(|replica| replica.resync.is_some() || replica.agreed == 0) =>
            {
                let cure = if self.leader().is_some() {
                    Cure::csnap("wait; for the progress, run", "store show")
                } else {
                    "it goes on once there is a leader".into()
                };
                Diagnosis { detail: progress(member), cure }
            }
            (Role::Resyncing, _) => Diagnosis {
                detail: Some("it lags behind the leader".to_owned()),
                cure: Cure::csnap(
                    "check its disk and its network to the leader, unless the lag falls in",
                    "store show",
                ),
            },
        })
    }

    /// What `csnap store show` says of a replica besides its state.
    pub fn detail(&self, member: &MemberView) -> Option<String> {
        match self.diagnose(member) {
            Some(diagnosis) => diagnosis.detail,
            None => {
                let repaired = member.replica.as_ref()?.repaired_blocks;
                (repaired > 0).then(|| format!("blocks repaired: {repaired}"))
            }
        }
    }
}

fn progress(member: &MemberView) -> Option<String> {
    let resync = member.replica.as_ref()?.resync.filter(|resync| resync.total_bytes > 0)?;
    let what = if resync.is_full { "full copy" } else { "changed regions" };
    Some(format!("{what}, {} of {}", text::size(resync.done_bytes), text::size(resync.total_bytes)))
}
