//! Reads that this replica answers without the leader, for the clients on its own host.
//!
//! A client names an agreed entry that includes every change that the client must see. Any later state will do too, so no lease and no
//! clock is involved. A read that would take long ends in a redirect, and the client asks the leader.
//!
//! A permit for direct reads is granted under the same conditions.

use csnap_storage::replicated::protocol::{Answer, FileId, Permit, Query, Refusal};

use super::Serving;
use super::clients::Asker;
use crate::canary::Flaw;
use crate::core::{Applying, Consensus, Lower, Output, Turn};
use crate::disk::Job;

/// A read waits for its entry for at most this many ticks.
const WAIT_TICKS: u64 = 2;

/// A read that waits for its entry.
pub(super) struct Early {
    asker: Asker,
    wanted: Wanted,
    until: u64,
}

pub(super) enum Wanted {
    Read(Query),
    Permit { file: FileId, zone: u64 },
}

impl Serving {
    pub(super) fn on_local_read(&mut self, turn: &Turn, asker: Asker, wanted: Wanted) {
        self.early_reads.push(Early { asker, wanted, until: turn.ticks() + WAIT_TICKS });
    }

    /// Takes the positions of local reads as agreed, which a follower would otherwise learn only from the next heartbeat. If the follower's
    /// journal has the same term at that index, the journal equals the leader's up to there.
    pub(crate) fn learn_from_local_reads(&self, turn: &Turn, consensus: &mut Consensus) {
        if turn.takes_part() && consensus.is_follower() {
            let positions = self.early_reads.iter().filter_map(|read| read.asker.at_least);
            for at in positions.filter(|at| at.group == turn.state().group && at.term > 0) {
                consensus.learn_agreed(at.index, at.term);
            }
        }
    }

    pub(crate) fn begin_local_reads(&mut self, lower: &mut Lower) {
        for read in std::mem::take(&mut self.early_reads) {
            if self.can_answer(&lower.turn, &lower.applying, read.asker) {
                match read.wanted {
                    Wanted::Read(query) => self.on_query(lower, read.asker, query),
                    Wanted::Permit { file, zone } => {
                        self.last_permit += 1;
                        self.permits.insert(self.last_permit, (read.asker, file));
                        lower.turn.output(Output::Start(Job::Permit { id: self.last_permit, file, zone }));
                    }
                }
            } else if lower.turn.ticks() < read.until && has_whole_state(&lower.turn, &lower.applying) {
                self.early_reads.push(read);
            } else {
                self.give_up_if_local(&mut lower.turn, &lower.consensus, read.asker);
            }
        }
    }

    /// Whatever has happened since the disk prepared the permit has either revoked it, or ends in a redirect here.
    pub(crate) fn on_permit(&mut self, lower: &mut Lower, id: u64, permit: Option<Permit>) {
        let Lower { turn, consensus, applying } = lower;
        let (asker, file) = self.permits.remove(&id).expect("it was asked for");
        if !self.can_answer(turn, applying, asker) {
            return self.give_up_if_local(turn, consensus, asker);
        }
        let floor = asker.at_least.expect("a permit is local").index.max(applying.replay_until());
        let outcome = turn.state().names.size(file).and_then(|size_bytes| {
            Ok(Answer::Permit(Box::new(Permit { floor, size_bytes, ..permit.ok_or(Refusal::NotFound)? })))
        });
        self.answer(turn, asker, outcome);
    }

    /// Checked again when the disk has answered, because a read returns the state of that moment.
    pub(super) fn can_answer(&self, turn: &Turn, applying: &Applying, asker: Asker) -> bool {
        let Some(at) = asker.at_least else { return true };
        let has_entry = turn.state().index >= at.index || Flaw::ReadBeforeIndex.is_on();
        at.group == turn.state().group
            && has_entry
            && has_whole_state(turn, applying)
            && !self.is_fenced(turn, asker)
    }

    pub(super) fn give_up_if_local(&mut self, turn: &mut Turn, consensus: &Consensus, asker: Asker) {
        if asker.at_least.is_some() && self.is_connected(asker) {
            self.redirect(turn, consensus, asker.conn);
        }
    }
}

/// During a replay or a resync, the data files are a mixture of several states.
fn has_whole_state(turn: &Turn, applying: &Applying) -> bool {
    turn.takes_part() && !turn.is_resyncing() && turn.state().index >= applying.replay_until()
}
