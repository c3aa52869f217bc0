//! The server's part in a mirror: the roles of volumes, and the copies' snapshots. The crate `csnap-mirror` decides what is sent.
//!
//! Nobody but the mirror's runner can open the live volume of a copy, so a snapshot is staged right there. What users see of a copy are its
//! snapshots, and the *base* is the one that a promotion continues from.
//!
//! Invariants:
//! - A copy's base changes only in the batch that changes the bases of all volumes of the run.
//! - A volume stops being a copy only in the batch that rolls it back to its base. It becomes one only while a snapshot has all its writes.
//! - A demoted volume does not change.

mod copies;
mod roles;
mod rows;

use std::collections::BTreeSet;

use csnap_proto::message::mirror::{
    Change, Kind, MIRRORS_MAX, Mirror, MirrorReply, MirrorRequest, Mirrored, Partner, RUN_VOLUMES_MAX, Role,
    VOLUMES_MAX,
};
use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::{Epoch, Name, RequestToken, Target, VolumeId};
use wildmatch::WildMatch;

use super::{Policy, is_transit};
use crate::core::turn::{RequestKey, Turn};
use crate::core::{Lower, Operations, Outcome};
use crate::state::{PolicyRecord, Record, Volume};

/// What a request does. It is worked out before anything changes, so that a request is carried out whole, and can be rehearsed.
#[derive(Default)]
struct Effects {
    records: Vec<Record>,
    reply: Option<MirrorReply>,
}

/// What the decisions look at.
#[derive(Clone, Copy)]
struct View<'a> {
    lower: &'a Lower,
    operations: &'a Operations,
    turn: &'a Turn,
    key: RequestKey,
    served_ms: u64,
}

impl Policy {
    fn view<'a>(&self, lower: &'a Lower, operations: &'a Operations, key: RequestKey) -> View<'a> {
        View { lower, operations, turn: &lower.turn, key, served_ms: self.clock(&lower.turn).served_ms }
    }

    pub(crate) fn on_mirror(
        &mut self,
        lower: &mut Lower,
        operations: &mut Operations,
        key: RequestKey,
        request: &MirrorRequest,
    ) -> Outcome {
        if let MirrorRequest::Prune(snapshots) = request {
            let targets = self.view(lower, operations, key).prunable(snapshots);
            return operations.delete_snapshots(lower, key, &targets, true);
        }
        self.make_runner_yield(lower, request)?;
        let Effects { records, reply } = self.view(lower, operations, key).effects_of(request)?;
        for record in records {
            if let Record::Policy(PolicyRecord::Mirrored(volume, Some(after))) = &record
                && after.role.is_copy()
                && lower.turn.role(*volume).is_some_and(Role::is_source)
            {
                lower.access.on_content_replaced(&mut lower.turn, *volume);
            }
            lower.turn.record(record);
        }
        Ok(reply.map_or(OperatorReply::Done, OperatorReply::Mirror))
    }

    pub(crate) fn rehearse_mirror(
        &self,
        lower: &Lower,
        operations: &Operations,
        key: RequestKey,
        request: &MirrorRequest,
    ) {
        let view = self.view(lower, operations, key);
        match request {
            MirrorRequest::Prune(snapshots) => {
                operations.rehearse_deletes(view.turn, &view.prunable(snapshots))
            }
            _ => view.turn.state().rehearse(&view.effects_of(request).unwrap_or_default().records),
        }
    }
}

impl<'a> View<'a> {
    fn effects_of(self, request: &MirrorRequest) -> Outcome<Effects> {
        let answer = |reply| Effects { records: Vec::new(), reply: Some(reply) };
        let records = match request {
            MirrorRequest::List => {
                return Ok(answer(MirrorReply::Mirrors(Vec::from_iter(
                    self.turn.state().policies().mirrors().clone(),
                ))));
            }
            MirrorRequest::Rows { mirror, with_snapshots, after } => {
                return self.mirror(mirror).map(|_| answer(self.rows(mirror, *with_snapshots, *after)));
            }
            &MirrorRequest::Stage { volume, snapshot, since } => return self.stage(volume, snapshot, since),
            MirrorRequest::Set { name, replaces, mirror } => self.set(name, *replaces, mirror.as_deref())?,
            MirrorRequest::PickUp(name) => self.pick_up(name)?,
            MirrorRequest::Adopt { mirror, volume, id } => self.adopt(mirror, *volume, *id)?,
            MirrorRequest::Progress(volume, progress) => self.note_progress(*volume, *progress)?,
            MirrorRequest::Publish(arrivals) => each_once(arrivals, |it| it.volume, |it| self.publish(it))?,
            MirrorRequest::Change { mirror, changes } => self.change_all(mirror, changes)?,
            MirrorRequest::Prune(_) => unreachable!("it is a delete"),
        };
        Ok(Effects { records, reply: None })
    }

    fn mirror(self, name: &Name) -> Outcome<&'a Mirror> {
        let missing = || {
            Refusal::new(RefusalKind::NotFound, format!("there is no mirror {name}; see csnap mirror list"))
        };
        self.turn.state().policies().mirrors().get(name).ok_or_else(missing)
    }

    fn members(self, mirror: &'a Name) -> impl Iterator<Item = (VolumeId, &'a Mirrored)> {
        let all = self.turn.state().policies().mirrored().iter();
        all.filter(move |(_, state)| state.mirror == *mirror).map(|(volume, state)| (*volume, &**state))
    }

    fn member(self, volume: VolumeId) -> Outcome<(&'a Volume, &'a Mirrored)> {
        let (of, state) =
            (self.turn.state().volume(volume), self.turn.state().policies().mirrored().get(&volume));
        let gone = || Refusal::new(RefusalKind::NotFound, "the volume was deleted, or has left the mirror");
        of.zip(state.map(|state| &**state)).ok_or_else(gone)
    }

    fn kind(self, volume: VolumeId, epoch: Epoch) -> Kind {
        Kind::of(self.turn.state().policies().labels().get(&(volume, Some(epoch))).map(|labels| &**labels))
    }

    fn set(self, name: &'a Name, replaces: Option<u64>, mirror: Option<&Mirror>) -> Outcome<Vec<Record>> {
        let mirrors = self.turn.state().policies().mirrors();
        if mirrors.get(name).map(|it| it.version) != replaces {
            return Err(Refusal::new(
                RefusalKind::Busy,
                format!("the mirror {name} has just changed; try again"),
            ));
        } else if replaces.is_none() && mirrors.len() >= MIRRORS_MAX {
            return Err(Refusal::new(
                RefusalKind::Invalid,
                format!("a pool has at most {MIRRORS_MAX} mirrors"),
            ));
        }
        let mut records = Vec::new();
        for (volume, _) in self.members(name).filter(|_| mirror.is_none()) {
            records.extend(self.change(volume, Change::Exclude)?);
            records.push(Record::Policy(PolicyRecord::Mirrored(volume, None)));
        }
        // A site that was rebuilt has none of the bases.
        let has_new_peer =
            mirror.zip(mirrors.get(name)).is_some_and(|(new, old)| new.peer_key != old.peer_key);
        for (volume, _) in self.members(name).filter(|(volume, it)| {
            has_new_peer && it.role.is_source() && self.turn.check_not_deleted(*volume).is_ok()
        }) {
            records.extend(self.change(volume, Change::Saw(Partner::Gone))?);
        }
        let version = replaces.map_or(0, |version| version.wrapping_add(1));
        let mirror = mirror.map(|it| Box::new(Mirror { version, ..it.clone() }));
        records.push(Record::Policy(PolicyRecord::Mirror(name.clone(), mirror)));
        Ok(records)
    }

    fn pick_up(self, name: &'a Name) -> Outcome<Vec<Record>> {
        let (turn, mirror) = (self.turn, self.mirror(name)?);
        let patterns = Vec::from_iter(mirror.patterns.iter().map(|text| WildMatch::new(text)));
        let joins = |of: &&Volume| {
            let is_named = mirror.patterns.iter().any(|text| text == of.name.as_str());
            mirror.picks_up_from.is_some_and(|from| is_named || of.created >= from)
                && !mirror.is_ending
                && patterns.iter().any(|pattern| pattern.matches(of.name.as_str()))
                && turn.role(of.id).is_none()
                && turn.check_not_deleted(of.id).is_ok()
                && of.importer.is_none()
                && turn.writer_of_draft(of.id).is_none()
                && !is_transit(&of.name)
        };
        let is_source = |(volume, state): &(VolumeId, &Mirrored)| {
            state.role.is_source() && turn.check_not_deleted(*volume).is_ok()
        };
        let room = (VOLUMES_MAX.saturating_sub(self.members(name).count()))
            .min(RUN_VOLUMES_MAX.saturating_sub(self.members(name).filter(is_source).count()));
        let mut new = turn.state().volumes().filter(joins).peekable();
        if let Some(Volume { name: volume, .. }) = new.peek().filter(|_| room == 0) {
            let reason = format!(
                "{volume} is not mirrored, because {name} has its limit of {RUN_VOLUMES_MAX} volumes"
            );
            return Err(Refusal::new(RefusalKind::NoSpace, reason));
        }
        let join = |of: &Volume| {
            let numbers = [of.id.0, of.created.0, turn.wall().0].map(u64::to_le_bytes);
            let hash = blake3::Hasher::new()
                .update(&turn.state().pool().0)
                .update(numbers.as_flattened())
                .finalize();
            let id = RequestToken(std::array::from_fn(|at| hash.as_bytes()[at]));
            record_of(of.id, Mirrored::new(name.clone(), id, Role::Primary, turn.wall()))
        };
        Ok(new.take(room).map(join).collect())
    }

    /// A reader on a lost node must not pin a snapshot for good. It gets errors if it returns.
    fn is_free(self, volume: VolumeId, epoch: Epoch) -> bool {
        let Lower { turn, access, .. } = self.lower;
        turn.may_delete_unasked(volume, epoch)
            && turn.state().readers_of(volume, epoch).all(|reader| access.connection_of(reader.id).is_none())
            && access.ownership(turn, (volume, Some(epoch))).owners.is_empty()
    }

    /// With those that were taken for a volume which is deleted, and stays only for its snapshots.
    fn prunable(self, snapshots: &[(VolumeId, Epoch)]) -> Vec<Target> {
        let (state, is_base) = (self.turn.state(), |volume, epoch| {
            self.member(volume).is_ok_and(|(_, it)| it.base == Some(epoch))
        });
        let asked = snapshots
            .iter()
            .copied()
            .filter(|&(volume, epoch)| self.kind(volume, epoch) != Kind::Own && !is_base(volume, epoch));
        let deleted = state
            .policies()
            .mirrored()
            .keys()
            .filter(|volume| state.volume(**volume).is_some_and(Volume::is_doomed));
        let left =
            deleted.flat_map(|&volume| self.turn.kept_snapshots(volume).map(move |epoch| (volume, epoch)));
        let left = left.filter(|&(volume, epoch)| matches!(self.kind(volume, epoch), Kind::Sent(_)));
        let free = BTreeSet::from_iter(asked.chain(left))
            .into_iter()
            .filter(|&(volume, epoch)| self.is_free(volume, epoch));
        free.filter_map(|(volume, epoch)| self.turn.target(volume, epoch)).collect()
    }
}

fn record_of(volume: VolumeId, state: Mirrored) -> Record {
    Record::Policy(PolicyRecord::Mirrored(volume, Some(Box::new(state))))
}

/// The records of each item are worked out from the present state, so no volume may appear twice.
fn each_once<T>(
    items: &[T],
    volume: impl Fn(&T) -> VolumeId,
    records: impl Fn(&T) -> Outcome<Vec<Record>>,
) -> Outcome<Vec<Record>> {
    if BTreeSet::from_iter(items.iter().map(volume)).len() != items.len() {
        return Err(Refusal::new(RefusalKind::Invalid, "a volume is named twice"));
    }
    Ok(items.iter().map(records).collect::<Outcome<Vec<_>>>()?.concat())
}
