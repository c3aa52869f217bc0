//! Stages snapshots in the copies of a mirror, and publishes them.

use csnap_proto::message::mirror::{
    Arrival, Kind, MirrorReply, Mirrored, Progress, Purpose, Role, Since, Staged, VOLUMES_MAX,
};
use csnap_proto::{Epoch, InstanceId, Name, RequestToken, VolumeId};

use super::roles::invalid;
use super::{Effects, View, record_of};
use crate::core::operations::{check_rollbacks_left, records_to_branch};
use crate::core::turn::check_not_reserved;
use crate::core::{Canary, Outcome};
use crate::state::{PolicyRecord, Record, Snapshot, Volume};

impl<'a> View<'a> {
    fn asker(self) -> Option<InstanceId> {
        self.turn.state().session(self.key.session).map(|session| session.instance)
    }

    fn copy(self, volume: VolumeId) -> Outcome<(&'a Volume, &'a Mirrored)> {
        self.turn.check_not_deleted(volume)?;
        match self.member(volume)? {
            (of, state) if !state.role.is_copy() => Err(invalid(format!("{} is no longer a copy", of.name))),
            found => Ok(found),
        }
    }

    fn find(self, of: &Volume, token: RequestToken) -> Outcome<&'a Snapshot> {
        let (state, volume) = (self.turn.state(), of.id);
        let found = state
            .snapshots(volume)
            .filter(|it| it.token == token && !state.is_doomed(volume, it.epoch))
            .last();
        found.ok_or_else(|| invalid(format!("a snapshot of {} was deleted during the transfer", of.name)))
    }

    /// The records that give the live volume of a copy the content of one of its snapshots.
    pub(super) fn return_to(self, of: &Volume, state: &Mirrored, to: Epoch) -> Outcome<Vec<Record>> {
        self.check_is_unused(of)?;
        if state.staged.is_none() && of.has_content_of(to) {
            return Ok(Vec::new());
        } else if !of.is_settled(to) {
            return Err(invalid(format!("{} cannot continue from that snapshot", of.name)));
        }
        check_rollbacks_left(of, 1).map(|()| records_to_branch(self.turn, of, to, None))
    }

    pub(super) fn adopt(self, mirror: &'a Name, volume: VolumeId, id: RequestToken) -> Outcome<Vec<Record>> {
        let of = self.turn.state().volume(volume);
        if self.mirror(mirror)?.is_ending || of.is_none_or(|of| of.importer != Some(self.key.session)) {
            return Err(invalid("the new copy was given up".to_owned()));
        } else if self
            .members(mirror)
            .any(|(other, state)| state.id == id && self.turn.check_not_deleted(other).is_ok())
        {
            return Err(invalid("the volume has a copy already".to_owned()));
        } else if self.members(mirror).count() >= VOLUMES_MAX {
            return Err(invalid(format!(
                "{mirror} has its limit of {VOLUMES_MAX} volumes, with those that were deleted"
            )));
        }
        let state = Mirrored::new(mirror.clone(), id, Role::COPY, self.turn.wall());
        Ok(vec![Record::VolumePublish { volume }, record_of(volume, state)])
    }

    pub(super) fn stage(self, volume: VolumeId, snapshot: RequestToken, since: Since) -> Outcome<Effects> {
        let ((of, state), turn) = (self.copy(volume)?, self.turn);
        self.check_is_unused(of)?;
        let is_same = |it: &Staged| (it.snapshot, it.since) == (snapshot, since);
        let progress = state.staged.filter(is_same).map(|it| it.progress).unwrap_or_default();
        // A promotion must always find a rollback left.
        check_rollbacks_left(of, 2)?;
        let (mut records, must_copy) = match since {
            _ if of.layers_from().is_none() => {
                return Err(invalid(format!("{} has an adopted origin", of.name)));
            }
            _ if progress != Progress::default() || turn.breaks(Canary::StageOverLeftovers) => {
                (Vec::new(), false)
            }
            Since::Nothing => (Vec::new(), false),
            Since::Origin
                if turn.state().snapshot_count(volume) == 0 && state.staged.as_ref().is_none_or(is_same) =>
            {
                (Vec::new(), false)
            }
            Since::Origin => return Err(invalid(format!("{} is no longer a fresh clone", of.name))),
            Since::Snapshot(token) => match self.find(of, token)?.epoch {
                epoch if of.is_settled(epoch) => (self.return_to(of, state, epoch)?, false),
                epoch => (self.return_to(of, state, state.base.unwrap_or(epoch))?, true),
            },
        };
        let staged = self.asker().map(|writer| Staged { snapshot, since, writer, progress });
        records.push(record_of(volume, Mirrored { staged, ..state.clone() }));
        Ok(Effects { records, reply: Some(MirrorReply::Staged { progress, must_copy }) })
    }

    pub(super) fn note_progress(self, volume: VolumeId, progress: Progress) -> Outcome<Vec<Record>> {
        let (of, state) = self.copy(volume)?;
        let own = state.staged.filter(|it| Some(it.writer) == self.asker());
        let own = own
            .ok_or_else(|| invalid(format!("another process has taken over the transfer of {}", of.name)))?;
        Ok(vec![record_of(volume, Mirrored { staged: Some(Staged { progress, ..own }), ..state.clone() })])
    }

    pub(super) fn publish(self, arrival: &Arrival) -> Outcome<Vec<Record>> {
        let &Arrival { volume, token, created, purpose, ref name, .. } = arrival;
        let (of, state) = self.copy(volume)?;
        self.check_is_unused(of)?;
        check_not_reserved(name)?;
        let is_staged = state.staged.is_some_and(|it| it.snapshot == token && it.progress.is_complete);
        if state.base != arrival.base || arrival.like.is_none() && !is_staged {
            return Err(invalid(format!("another process has taken over the transfer of {}", of.name)));
        }
        let like = arrival.like.map(|like| self.find(of, like)).transpose()?;
        let mut records = like.map_or(Ok(Vec::new()), |like| self.return_to(of, state, like.epoch))?;
        // Going back to a snapshot takes an epoch.
        let mut epoch = if records.is_empty() { of.epoch } else { of.epoch.next() };
        match like.filter(|like| like.token == token) {
            Some(present) => epoch = present.epoch,
            None => {
                records.extend(self.make_way(of, name));
                let size_bytes = like.map_or(of.size_bytes, |like| like.size_bytes);
                records.push(Record::SnapshotCreate {
                    volume,
                    epoch,
                    name: name.clone(),
                    size_bytes,
                    created,
                    token,
                });
                let kind = if purpose == Purpose::Carried { Kind::Carried } else { Kind::Received };
                records.push(Record::Policy(PolicyRecord::Labelled((volume, Some(epoch)), kind.labels())));
            }
        }
        let (role, base) = match purpose {
            Purpose::Run { is_final } => (Role::Copy { is_final, gone_at_ms: None }, Some(epoch)),
            Purpose::Carried | Purpose::Seed => (state.role, state.base),
        };
        let is_seeded_only = state.is_seeded_only && !matches!(purpose, Purpose::Run { .. });
        records
            .push(record_of(volume, Mirrored { role, base, is_seeded_only, staged: None, ..state.clone() }));
        Ok(records)
    }

    /// The other site may have given the name of a deleted snapshot to a new one.
    fn make_way(self, of: &Volume, name: &Name) -> Option<Record> {
        let named = |name: &Name| self.turn.state().snapshot_by_name(of.id, name);
        let epoch = named(name)?.epoch;
        let mut names =
            (epoch.0..).flat_map(|number| Name::new(format!("{:.96}.replaced-{number}", name.as_str())));
        Some(Record::SnapshotRename { volume: of.id, epoch, name: names.find(|name| named(name).is_none())? })
    }
}
