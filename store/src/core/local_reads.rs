//! Reads that this replica answers without the leader, for the clients on its own host.
//!
//! A client names an agreed entry that includes every change that it must see. Any later state will do too, so no lease and no clock
//! is involved. Whatever would take long ends in a redirect, and the client asks the leader.

use csnap_storage::replicated::protocol::Query;
use raft::StateRole;

use super::Store;
use super::clients::Asker;
use crate::canary::Flaw;

/// A read waits for its entry for at most so many ticks.
const WAIT_TICKS: u64 = 2;

/// A read that waits for its entry.
pub(super) struct Early {
    asker: Asker,
    query: Query,
    until: u64,
}

impl Store {
    pub(super) fn on_local_read(&mut self, asker: Asker, query: Query) {
        self.early_reads.push(Early { asker, query, until: self.ticks + WAIT_TICKS });
    }

    /// A follower would otherwise learn only from the next heartbeat that the client's last write is agreed. If its journal has the
    /// same term at that index, it equals the leader's up to there.
    pub(super) fn learn_from_local_reads(&mut self) {
        if self.takes_part() && self.raft.raft.state == StateRole::Follower {
            let positions = self.early_reads.iter().filter_map(|read| read.asker.at_least);
            for at in positions.filter(|at| at.group == self.state.group && at.term > 0) {
                self.raft.raft.raft_log.maybe_commit(at.index, at.term);
            }
        }
    }

    pub(super) fn begin_local_reads(&mut self) {
        for read in std::mem::take(&mut self.early_reads) {
            if self.can_answer(read.asker) {
                self.on_query(read.asker, read.query);
            } else if self.ticks < read.until && self.has_whole_state() {
                self.early_reads.push(read);
            } else {
                self.give_up_if_local(read.asker);
            }
        }
    }

    /// Asked again when the disk has answered, because the result is the state of that moment.
    pub(super) fn can_answer(&self, asker: Asker) -> bool {
        let Some(at) = asker.at_least else { return true };
        let has_entry = self.state.index >= at.index || Flaw::ReadBeforeIndex.is_on();
        at.group == self.state.group && has_entry && self.has_whole_state() && !self.is_fenced(asker)
    }

    /// During a replay or a resync, the main store is a mixture of several states.
    fn has_whole_state(&self) -> bool {
        self.takes_part() && self.resync.is_none() && self.state.index >= self.applier.replay_until()
    }

    pub(super) fn give_up_if_local(&mut self, asker: Asker) {
        if asker.at_least.is_some() && self.is_connected(asker) {
            self.redirect(asker.conn);
        }
    }
}
