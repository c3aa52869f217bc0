//! Deletes: acknowledged as soon as their record is durable. What they free comes back in the background.
//!
//! What clones need is *doomed* instead: its name is free at once, and it goes with the last of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use csnap_proto::limits::NAME_BYTES_MAX;
use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::volume::FromServer;
use csnap_proto::{Epoch, Name, RequestId, Target, VolumeId};

use super::operate::RequestKey;
use super::owners::Act;
use super::paging::Work;
use super::{ByVolume, ConnId, ServerCore};
use crate::state::{Origin, Record, Session, Volume};

/// Clones that a refusal names.
const CLONES_SHOWN: usize = 3;

/// Of [`State::cost_of_delete`], what one request may take: some milliseconds, of the server and of everybody who follows its
/// journal. Its first delete is done whatever that costs.
///
/// [`State::cost_of_delete`]: crate::state::State::cost_of_delete
const COST_PER_REQUEST_MAX: usize = 2048;

impl ServerCore {
    pub(super) fn delete_volume(&mut self, name: &Name) -> Result<OperatorReply, Refusal> {
        let id = self.volume_id(name)?;
        self.check_deletable(id, false)?;
        Ok(self.remove_or_defer_volume(name, id))
    }

    /// The volume is renamed, and removed with its last snapshot.
    pub(super) fn delete_keeping_snapshots(&mut self, name: &Name) -> Result<OperatorReply, Refusal> {
        let id = self.volume_id(name)?;
        if self.kept_snapshots(id).next().is_none() {
            return self.delete_volume(name);
        }
        if self.check_unused(id)?.origin != Origin::Pool {
            let reason =
                format!("the snapshots of {name} need its adopted origin, so they cannot outlive it");
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        Ok(self.remove_or_defer_volume(name, id))
    }

    /// Refuses to delete a volume for any reason but the snapshots that it has.
    fn check_unused(&self, id: VolumeId) -> Result<&Volume, Refusal> {
        let volume = self.state.volume(id).expect("the caller looked it up");
        if let Some(holder) = self.state.holder_of(id) {
            return Err(self.held_by(volume.name.as_str(), holder));
        }
        self.check_owners((id, None), Act::Replace)?;
        self.check_free(id)?;
        self.check_not_doomed(id)?;
        self.check_not_held(id, None)?;
        if volume.restoring.is_some() && !self.is_interrupted(volume) {
            return Err(self.restoring(volume));
        }
        if self.creates.are_wanted(id) {
            let reason =
                format!("a snapshot of {} is being created; delete that snapshot first", volume.name);
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        Ok(volume)
    }

    /// Refuses unless the volume can be deleted; with `recursive`, together with all its snapshots.
    pub(super) fn check_deletable(&self, id: VolumeId, recursive: bool) -> Result<(), Refusal> {
        let volume = self.check_unused(id)?;
        let (name, busy) = (&volume.name, |reason| Err(Refusal::new(RefusalKind::Busy, reason)));
        match self.kept_snapshots(id).count() {
            1 if !recursive => {
                return busy(format!(
                    "{name} has a snapshot; delete it first, or add --recursive or --keep-snapshots"
                ));
            }
            count @ 2.. if !recursive => {
                return busy(format!(
                    "{name} has {count} snapshots; delete them first, or add --recursive or --keep-snapshots"
                ));
            }
            _ => {}
        }
        for epoch in self.kept_snapshots(id) {
            self.check_not_held(id, Some(epoch))?;
            self.check_unread(id, epoch)?;
        }
        if let Some(Session { node, pid, .. }) = self.reader_of_adopted(id) {
            return busy(format!(
                "a deleted snapshot of {name} is still attached on node {node} (pid {pid}); detach it"
            ));
        }
        let stays = |epoch| self.state.is_doomed(id, epoch) || self.state.is_needed(id, epoch);
        if volume.origin != Origin::Pool && self.state.snapshots(id).any(|snapshot| stays(snapshot.epoch)) {
            // Its owner would take the origin for free.
            return busy(format!(
                "clones still read the origin of {name}; delete or flatten them first, and empty them from the trash"
            ));
        }
        Ok(())
    }

    /// The snapshots that are not marked for deletion, oldest first.
    pub(super) fn kept_snapshots(&self, volume: VolumeId) -> impl Iterator<Item = Epoch> {
        self.state
            .snapshots(volume)
            .filter(|snapshot| !snapshot.is_partial())
            .map(|snapshot| snapshot.epoch)
            .filter(move |epoch| !self.state.is_doomed(volume, *epoch))
    }

    /// A volume that has snapshots is removed with the last of them.
    pub(super) fn remove_or_defer_volume(&mut self, name: &Name, id: VolumeId) -> OperatorReply {
        self.unblock_for_delete(id);
        if self.state.snapshot_count(id) == 0 {
            self.record(Record::VolumeDelete { volume: id });
            return OperatorReply::Done;
        }
        self.record(Record::VolumeDoom { volume: id, name: self.name_of_deleted(name, id) });
        OperatorReply::Volume(self.volume_info(id))
    }

    pub(super) fn name_of_deleted(&self, name: &Name, id: VolumeId) -> Name {
        name_of_doomed(name, id.file_name(), |to| self.is_name_taken(to))
    }

    pub(super) fn is_name_taken(&self, name: &Name) -> bool {
        self.state.volume_by_name(name).is_some() || self.operations.will_take_name(name)
    }

    /// Who may be reading an adopted origin without asking afterwards whether somebody wrote there. When the volume is gone, its
    /// owner may do with it what he likes.
    fn reader_of_adopted(&self, volume: VolumeId) -> Option<&Session> {
        self.state.volume(volume).filter(|of| of.origin != Origin::Pool)?;
        self.state.sessions_of(volume).find(|session| session.attached.locks().is_some())
    }

    pub(super) fn delete_snapshot(&mut self, target: &Target, force: bool) -> Result<OperatorReply, Refusal> {
        let (volume, epoch) = self.any_snapshot_id(target)?;
        self.check_not_trashed(volume)?;
        self.check_not_held(volume, Some(epoch))?;
        if !force {
            self.check_unread(volume, epoch)
                .map_err(|refusal| Refusal::new(refusal.kind, refusal.reason + ", or use --force"))?;
        }
        if let Some(refusal) = self.refuse_restored_from(volume, epoch) {
            return Err(refusal);
        }
        if self.state.is_needed(volume, epoch) && self.state.is_doomed(volume, epoch) {
            return Err(self.goes_with_clones(target, volume, epoch));
        }
        Ok(self.remove_or_defer_snapshot(volume, epoch))
    }

    /// Refuses if a delete would take the snapshot from a reader. One that has clones stays for its readers too.
    pub(super) fn check_unread(&self, volume: VolumeId, epoch: Epoch) -> Result<(), Refusal> {
        let guests = &self.ownership((volume, Some(epoch))).owners;
        let guest = guests.iter().find(|guest| !self.leases.is_node_silent(&guest.node, self.now));
        let readers: Vec<String> = self
            .state
            .readers_of(volume, epoch)
            .map(|s| format!("node {} (pid {})", s.node, s.pid))
            .collect();
        if readers.is_empty() && guest.is_none() || self.state.clones_of(volume, epoch).next().is_some() {
            return Ok(());
        }
        let target = self.target(volume, epoch).expect("the caller looked it up");
        let reason = match guest {
            Some(guest) => format!("{target} is attached by {guest}; detach it"),
            None => format!("{target} is attached on {}; detach it", readers.join(", ")),
        };
        Err(Refusal::new(RefusalKind::Busy, reason))
    }

    pub(super) fn remove_or_defer_snapshot(&mut self, volume: VolumeId, epoch: Epoch) -> OperatorReply {
        if !self.state.is_needed(volume, epoch) {
            self.remove_snapshot(volume, epoch);
            return OperatorReply::Done;
        }
        let snapshot = &self.state.snapshot(volume, epoch).expect("the caller looked it up").name;
        let is_taken = |to: &Name| self.state.snapshot_by_name(volume, to).is_some();
        let name = name_of_doomed(snapshot, epoch, is_taken);
        self.record(Record::SnapshotDoom { volume, epoch, name });
        OperatorReply::Snapshot(self.snapshot_info(volume, epoch))
    }

    /// One after another, in one batch of the journal; as many as nobody has to wait long for.
    pub(super) fn delete_snapshots(
        &mut self,
        key: RequestKey,
        targets: &[Target],
        force: bool,
    ) -> Result<OperatorReply, Refusal> {
        let (mut done, mut cost, mut renamed) = (0, 0, Vec::new());
        let mut delete_some = || {
            for target in targets {
                let (volume, epoch) = self.any_snapshot_id(target)?;
                cost += self.state.cost_of_delete(volume, epoch);
                if done > 0 && cost > COST_PER_REQUEST_MAX {
                    break;
                }
                if let OperatorReply::Snapshot(doomed) = self.delete_snapshot(target, force)? {
                    renamed.push((target.clone(), doomed.target));
                }
                done += 1;
            }
            Ok(())
        };
        let result = delete_some();
        self.log_request(key, done as usize);
        result.map(|()| {
            if done as usize == targets.len() {
                OperatorReply::Renamed(renamed)
            } else {
                OperatorReply::Partly { done, renamed }
            }
        })
    }

    pub(super) fn rehearse_deletes(&self, targets: &[Target]) {
        let (mut rehearsal, mut cost) = (self.state.rehearsal(), 0);
        for (done, (volume, epoch)) in
            targets.iter().map_while(|target| self.any_snapshot_id(target).ok()).enumerate()
        {
            cost += rehearsal.of(volume).cost_of_delete(volume, epoch);
            if done > 0 && cost > COST_PER_REQUEST_MAX {
                return;
            }
            if self.state.is_needed(volume, epoch) {
                let _ = rehearsal.of(volume).own_bytes(volume, epoch);
            } else {
                rehearsal.apply(&Record::SnapshotDelete { volume, epoch });
            }
        }
    }

    /// A snapshot without clones goes; whoever still reads it is told.
    pub(super) fn remove_snapshot(&mut self, volume: VolumeId, epoch: Epoch) {
        self.break_all_marks(volume);
        self.record(Record::SnapshotDelete { volume, epoch });
        let gone = Some((volume, epoch));
        let readers = self.connections.readers().filter(|(_, attached)| attached.snapshot() == gone);
        let conns: Vec<ConnId> = readers.map(|(conn, _)| conn).collect();
        for conn in conns {
            self.send(conn, RequestId(0), FromServer::SnapshotGone);
        }
    }

    /// In the background: something doomed that nobody needs any more.
    pub(super) fn remove_doomed(&mut self) {
        let next = self.state.next_doomed();
        match next {
            Some(_) if !self.has_pages_for(Work::DeferredDelete, || self.state.rehearse(next.as_slice())) => {
            }
            Some(Record::SnapshotDelete { volume, epoch }) => self.remove_snapshot(volume, epoch),
            Some(Record::VolumeDelete { volume })
                if self.creates.are_wanted(volume) || self.reader_of_adopted(volume).is_some() => {}
            Some(record) => self.record(record),
            None => {}
        }
    }

    /// Refuses for a volume that goes with its last snapshot, or is in the trash.
    pub(super) fn check_not_doomed(&self, volume: VolumeId) -> Result<(), Refusal> {
        match self.state.volume(volume).filter(|volume| volume.is_doomed()) {
            Some(volume) => Err(Refusal::new(RefusalKind::Busy, self.why_doomed(volume))),
            None => self.check_not_trashed(volume),
        }
    }

    /// Refuses for a doomed snapshot.
    pub(super) fn goes_with_clones(&self, target: &Target, volume: VolumeId, epoch: Epoch) -> Refusal {
        Refusal::new(RefusalKind::Busy, format!("{target} {}", self.waits_for(volume, [epoch])))
    }

    /// Why a doomed volume is still there.
    pub(super) fn why_doomed(&self, volume: &Volume) -> String {
        if self.kept_snapshots(volume.id).next().is_some() {
            return format!(
                "{} was deleted, and will be removed with its last snapshot: use csnap snapshot delete",
                volume.name
            );
        }
        let snapshots = self.state.snapshots(volume.id).map(|snapshot| snapshot.epoch);
        format!("{} {}", volume.name, self.waits_for(volume.id, snapshots))
    }

    fn waits_for(&self, volume: VolumeId, epochs: impl IntoIterator<Item = Epoch>) -> String {
        let epochs: Vec<Epoch> = epochs.into_iter().collect();
        let clones = epochs.iter().flat_map(|epoch| self.state.clones_of(volume, *epoch));
        // A clone that is deleted counts as long as somebody reads a snapshot of it.
        let named = clones.filter(|clone| self.state.volume(clone.id).is_some());
        let shown = |clone: &Volume| match clone.importer {
            Some(_) => "a writable view (close its connections)".to_owned(),
            None => match self.state.policies().trash().get(&clone.id) {
                Some(trashed) => format!("{} (in the trash)", trashed.name),
                None => clone.name.to_string(),
            },
        };
        let names: Vec<String> = named.take(CLONES_SHOWN + 1).map(shown).collect();
        if names.is_empty() {
            let left = epochs.iter().flat_map(|epoch| self.state.left_after(volume, *epoch)).last();
            return left.map_or_else(
                || "is marked for deletion, and will be removed when its last reader detaches".to_owned(),
                |last| {
                    let reason = "is marked for deletion, but its volume was rolled back to it";
                    format!(
                        "{reason}: it will be removed with the snapshots taken before that rollback, up to \
                         {}",
                        last.name
                    )
                },
            );
        }
        let more = if names.len() > CLONES_SHOWN { " and others" } else { "" };
        let shown = names[..names.len().min(CLONES_SHOWN)].join(", ");
        format!(
            "is marked for deletion, and will be removed with its last clone: delete or flatten \
             {shown}{more}"
        )
    }

    /// What deleting these snapshots would free. Those with clones would stay.
    pub(super) fn weigh(&self, targets: &[Target]) -> Result<OperatorReply, Refusal> {
        let mut wanted: ByVolume<BTreeSet<Epoch>> = BTreeMap::new();
        for target in targets {
            let (volume, epoch) = self.snapshot_id(target)?;
            if !self.state.is_needed(volume, epoch) {
                wanted.entry(volume).or_default().insert(epoch);
            }
        }
        let freed = wanted.iter().map(|(volume, epochs)| self.freed_by(*volume, epochs));
        Ok(OperatorReply::Bytes(freed.sum()))
    }
}

/// What something doomed is called: tells what it was, and is free.
fn name_of_doomed(name: &Name, number: impl Display, is_taken: impl Fn(&Name) -> bool) -> Name {
    let nth_name = |nth: u32| {
        let end = if nth == 0 { format!(".deleted-{number}") } else { format!(".deleted-{number}-{nth}") };
        let kept = name.as_str().len().min(NAME_BYTES_MAX - end.len());
        Name::new(format!("{}{end}", &name.as_str()[..kept]))
            .expect("a name's start, and characters of names")
    };
    (0..).map(nth_name).find(|name| !is_taken(name)).expect("more names than there can be volumes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_doomed_have_names_of_their_own() {
        let name = |text: &str| Name::new(text).expect("a name");
        assert_eq!(name_of_doomed(&name("v1"), 7, |_| false), name("v1.deleted-7"));
        let taken = [name("v1.deleted-7"), name("v1.deleted-7-1")];
        assert_eq!(name_of_doomed(&name("v1"), 7, |name| taken.contains(name)), name("v1.deleted-7-2"));
        let long = name(&"x".repeat(NAME_BYTES_MAX));
        assert_eq!(name_of_doomed(&long, 7, |_| false).as_str().len(), NAME_BYTES_MAX);
    }
}
