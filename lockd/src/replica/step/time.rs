//! How time passes for a replica.

use std::time::Duration;

use csnap_proto::Time;
use raft::{INVALID_ID, SnapshotStatus};

use super::Replica;
use super::lead::WITNESS_PATIENCE;

/// While one leader follows another, the election timeout grows to at most this multiple.
pub(super) const ELECTION_FACTOR_MAX: u32 = 8;

impl Replica {
    /// When to step again at the latest, if nothing else happens.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        if !self.started {
            return Some(self.last_tick);
        }
        let raft = &self.raw.raft;
        let ticks = if self.is_leader() {
            if self.members.len() == 1 {
                return None;
            }
            let check = raft.election_timeout().saturating_sub(raft.election_elapsed);
            check.min(raft.heartbeat_timeout().saturating_sub(raft.heartbeat_elapsed()))
        } else if raft.promotable() && !self.waits_for_its_disk() {
            raft.randomized_election_timeout().saturating_sub(raft.election_elapsed)
        } else {
            return None;
        };
        Some(self.last_tick.after(self.config.timing.tick * u32::try_from(ticks.max(1)).unwrap_or(u32::MAX)))
    }

    /// Counts the ticks since the last step. A replica that overslept must not take that for the others' silence, at
    /// least not before it read what they said meanwhile: only `idle`, with nothing to read, it may campaign, and a
    /// leader that slept looks for its majority once, however long it slept.
    pub(super) fn pass_time(&mut self, now: Time, idle: bool) {
        let tick = self.config.timing.tick;
        let ticks =
            usize::try_from(now.since(self.last_tick).as_nanos() / tick.as_nanos()).unwrap_or(usize::MAX);
        if ticks == 0 {
            return;
        }
        let rest = Duration::from_nanos(
            u64::try_from(now.since(self.last_tick).as_nanos() % tick.as_nanos()).expect("less than a tick"),
        );
        self.last_tick = Time(now.0 - u64::try_from(rest.as_micros()).expect("less than a tick"));
        self.watch_churn(now);
        if self.is_leader() {
            self.pass_as_leader(ticks);
            self.look_after_lead(now);
        } else {
            self.pass_as_follower(ticks, idle && !self.waits_for_its_disk());
        }
        self.draw_wait();
    }

    /// A silence that only the longer timeout has tolerated shows that the group is still slow.
    fn watch_churn(&mut self, now: Time) {
        let raft = &self.raw.raft;
        if raft.leader_id != INVALID_ID && std::mem::replace(&mut self.counted_term, raft.term) < raft.term {
            self.churn.strike(now);
        } else if !self.is_leader() && raft.election_elapsed >= self.config.timing.election_ticks_min {
            self.churn.hold(now);
        }
    }

    fn election_factor(&self) -> usize {
        self.churn.factor(self.last_tick) as usize
    }

    fn pass_as_leader(&mut self, ticks: usize) {
        let raft = &self.raw.raft;
        let to_check = raft.election_timeout().saturating_sub(raft.election_elapsed).max(1);
        let counted = ticks.min(to_check);
        for _ in 0..counted {
            // The library's check for a majority has a fixed timeout, so it is made to miss ticks.
            self.leader_ticks += 1;
            if !self.leader_ticks.is_multiple_of(self.election_factor()) {
                self.raw.raft.election_elapsed = self.raw.raft.election_elapsed.saturating_sub(1);
            }
            self.raw.tick();
        }
        self.give_up_states(ticks as u64);
        self.give_up_on_a_stuck_disk(counted as u64);
    }

    /// Nothing is committed before it is on the leader's own disk, and its heartbeats keep the others from leading: one whose disk
    /// hangs must not stay. It cannot lead again before that disk goes on, for its next vote waits for it.
    fn give_up_on_a_stuck_disk(&mut self, ticks: u64) {
        let most = self.config.timing.disk_ticks();
        let Some(oldest) = self.outstanding.front_mut() else { return };
        oldest.age += ticks;
        if oldest.age > most && self.is_leader() && self.members.len() > 1 {
            self.lead.ends_because = Some("its disk has not finished a write for 5 s");
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, INVALID_ID);
        }
    }

    /// Also one that never campaigns counts: it must not take a leader that fell silent for one that leads.
    fn pass_as_follower(&mut self, ticks: usize, may_campaign: bool) {
        if !may_campaign || !self.raw.raft.promotable() {
            let election = self.raw.raft.randomized_election_timeout();
            let most = if self.raw.raft.promotable() { election - 1 } else { election };
            let elapsed = self.raw.raft.election_elapsed.saturating_add(ticks);
            self.raw.raft.election_elapsed = elapsed.min(most);
            return;
        }
        for _ in 0..ticks.min(self.raw.raft.randomized_election_timeout()) {
            self.raw.tick();
            if self.raw.raft.election_elapsed == 0 {
                self.campaigns += 1;
                return;
            }
        }
    }

    /// The library draws waits from the thread's random numbers; ours come from the seed, whenever it drew.
    pub(super) fn draw_wait(&mut self) {
        let (seed, id, term) = (self.config.seed, self.id, self.raw.raft.term);
        let wait = self.config.timing.election_ticks(seed, id, term, self.campaigns) * self.election_factor();
        self.raw.raft.set_randomized_election_timeout(if self.lead.is_witness {
            wait * WITNESS_PATIENCE
        } else {
            wait
        });
    }

    /// It must not campaign now: it lacks what it would lead with, a state that is not durable; or its own vote is a
    /// majority, so that it would lead within the call, before what it wrote earlier is durable.
    pub(super) fn waits_for_its_disk(&self) -> bool {
        self.installing.is_some() || (self.is_alone() && !self.outstanding.is_empty())
    }

    /// A state that got lost is not asked for again; so it is sent again.
    fn give_up_states(&mut self, ticks: u64) {
        let most = self.config.timing.snapshot_ticks();
        let mut lost = Vec::new();
        for (to, age) in &mut self.sent_states {
            *age = age.saturating_add(ticks);
            if *age > most {
                lost.push(*to);
            }
        }
        for to in lost {
            self.sent_states.remove(&to);
            self.raw.report_snapshot(to, SnapshotStatus::Failure);
        }
    }
}
