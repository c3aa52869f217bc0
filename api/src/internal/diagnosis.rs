//! Why a replica or the whole group is not well, and the cure that fits.

use csnap_store::message::{Condition, MemberView, OF_ANOTHER_POOL, Role};

use super::stores::{Contact, Survey};
use super::text;

const WIPE: &str = "stop its store, remove everything in its directory, including .replica, and start it";

/// What is wrong with one replica.
pub(crate) struct Diagnosis {
    /// What there is to say besides its state.
    pub(crate) detail: Option<String>,
    pub(crate) cure: String,
}

/// Why a replica takes no part.
#[derive(PartialEq)]
enum Failure {
    OtherPool,
    Full,
    Other,
}

impl Failure {
    /// Released stores send only the text.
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

    fn is_new(&self) -> bool {
        let is_in_doubt = |member| matches!(self.condition(member), Some(Condition::Incomplete(_)));
        self.0.as_ref().is_ok_and(|view| view.term == 0 && !view.members.iter().any(is_in_doubt))
    }

    /// What ends an outage. `recover` is the command of last resort.
    pub(crate) fn outage_cure(&self, recover: &str) -> String {
        let down = self.names_where(|member| matches!(self.contact(member), Contact::Down));
        let is_lacking = |member| {
            self.is_incomplete(member) || self.condition(member).is_some_and(|own| own.reason().is_some())
        };
        let may_need_recovery = self.leader().is_none() && !self.is_new();
        match (self.0.is_ok(), down.is_empty()) {
            (false, _) if self.1.is_empty() => {
                "see `pool` in agent.toml, and `replicas` in store.toml".to_owned()
            }
            (false, _) if self.1.values().all(|contact| matches!(contact, Contact::Down)) => {
                "start the stores".to_owned()
            }
            (false, _) => "check the stores' hosts and logs".to_owned(),
            (true, true) if self.unreachable_leader().is_some() => {
                "repair the network; until then, run csnap store move NODE on a host that reaches the leader"
                    .to_owned()
            }
            (true, false) if may_need_recovery => {
                format!(
                    "start the store on {down}; if those replicas are lost for good, see csnap {recover} --help"
                )
            }
            (true, false) => format!("start the store on {down}; see csnap store show"),
            (true, true) if may_need_recovery && self.members().iter().any(is_lacking) => {
                format!(
                    "see csnap store show; if no majority can be complete again, see csnap {recover} --help"
                )
            }
            (true, true) if may_need_recovery => format!(
                "check the stores' hosts and the network between them; see csnap store show, and if they are lost for good, csnap {recover} --help"
            ),
            (true, true) => {
                "check the stores' hosts and the network between them; see csnap store show".to_owned()
            }
        }
    }

    /// `None` for a replica that is well.
    pub(crate) fn diagnose(&self, member: &MemberView) -> Option<Diagnosis> {
        let replica = member.replica.as_ref();
        let failure = replica.and_then(|replica| replica.failure.as_deref());
        let or_remove = if self.leader().is_some() { ", or run csnap store remove NODE" } else { "" };
        let found =
            |detail: &str, cure: &str| Diagnosis { detail: Some(detail.to_owned()), cure: cure.to_owned() };
        Some(match (member.role, self.contact(member)) {
            (Role::Leader | Role::Follower, _) => return None,
            (_, Contact::Down) => Diagnosis { detail: None, cure: format!("start its store{or_remove}") },
            (_, Contact::Silent) => found(
                "its store does not answer",
                &format!("check its host, and restart its store if it hangs{or_remove}"),
            ),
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
                Some((_, why)) => found(why, "free space on its disk, or replace the disk"),
                None => found(
                    "its store runs, but the others do not hear it",
                    "check the network between the stores, and their logs",
                ),
            },
            (Role::Resyncing, _)
                if replica.is_some_and(|replica| replica.resync.is_some() || replica.agreed == 0) =>
            {
                let cure = if self.leader().is_some() {
                    "wait; csnap store show has the progress"
                } else {
                    "it goes on once there is a leader"
                };
                Diagnosis { detail: progress(member), cure: cure.to_owned() }
            }
            (Role::Resyncing, _) => found(
                "it lags behind the leader",
                "if the lag in csnap store show does not fall, check its disk and its network to the leader",
            ),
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
