//! Holds, which protect volumes and snapshots from every kind of deletion. The default owner's hold on a snapshot is stored as one
//! of its marks.

use std::ops::Bound;

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::policy::{DEFAULT_OWNER, Held, Marks, OWNERS_MAX};
use csnap_proto::{Epoch, Name, Target, VolumeId};

use super::Policy;
use crate::core::{Outcome, Turn};
use crate::state::{PolicyRecord, Record};

impl Policy {
    pub(super) fn hold_as(
        &self,
        turn: &mut Turn,
        target: &Target,
        owner: Name,
        is_held: bool,
    ) -> Outcome<()> {
        let (volume, epoch) = match target.snapshot {
            Some(_) => holdable_snapshot(turn, target).map(|(volume, epoch)| (volume, Some(epoch)))?,
            None => (self.settable_volume(turn, &target.volume)?, None),
        };
        let mut owners = turn.state().policies().holds().get(&(volume, epoch)).cloned().unwrap_or_default();
        let marked = epoch.filter(|_| owner.as_str() == DEFAULT_OWNER);
        if let Some(epoch) = marked {
            self.mark(turn, volume, epoch, |marks| Marks { is_held, ..marks });
        }
        // A server of 0.5 may have stored the default owner like any other.
        let is_changed =
            if is_held && marked.is_none() { owners.insert(owner) } else { owners.remove(&owner) };
        if owners.len() > OWNERS_MAX {
            return Err(Refusal::new(
                RefusalKind::Invalid,
                format!("{target} has {OWNERS_MAX} holds, which is the limit"),
            ));
        }
        if is_changed {
            turn.record(Record::Policy(PolicyRecord::Held(volume, epoch, owners)));
        }
        Ok(())
    }

    pub(super) fn holds_after(
        &self,
        turn: &Turn,
        after: Option<(VolumeId, Option<Epoch>)>,
    ) -> impl Iterator<Item = Held> {
        let rest = turn
            .state()
            .policies()
            .holds()
            .range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        rest.map(|(&id, owners)| Held {
            id,
            target: turn.held_target(id.0, id.1),
            owners: owners.iter().cloned().collect(),
        })
    }
}

fn holdable_snapshot(turn: &Turn, target: &Target) -> Outcome<(VolumeId, Epoch)> {
    let (volume, epoch) = turn.snapshot_id(target)?;
    if turn.state().is_doomed(volume, epoch) {
        return Err(turn.goes_with_clones(target, volume, epoch));
    }
    turn.check_not_trashed(volume).map(|()| (volume, epoch))
}
