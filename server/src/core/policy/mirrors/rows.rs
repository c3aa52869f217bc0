//! Lists a mirror's volumes with their snapshots.

use std::iter::successors;

use csnap_proto::message::label::{Labels, ObjectId};
use csnap_proto::message::mirror::{Kind, MirrorReply, Mirrored, Role, Row, SnapshotRow, VolumeRow};
use csnap_proto::{Epoch, Name};

use super::View;
use crate::core::turn::page_of;
use crate::state::{Snapshot, Volume};

impl<'a> View<'a> {
    pub(super) fn rows(self, mirror: &'a Name, with_snapshots: bool, after: Option<ObjectId>) -> MirrorReply {
        let state = self.turn.state();
        let rest = self.members(mirror).filter(|(volume, _)| after.is_none_or(|(last, _)| *volume >= last));
        let rest = rest.filter(|(volume, _)| self.turn.check_not_deleted(*volume).is_ok());
        let rows =
            rest.filter_map(|(volume, part)| Some((state.volume(volume)?, part))).flat_map(|(of, part)| {
                let is_new = move |epoch| Some((of.id, epoch)) > after;
                let own = is_new(None).then(|| Row::Volume(Box::new(self.volume_row(of, part))));
                let snapshots = state.snapshots(of.id).take_while(move |_| with_snapshots);
                let snapshots =
                    snapshots.filter(move |it| is_new(Some(it.epoch)) && self.is_listed(of, part, it.epoch));
                own.into_iter().chain(snapshots.map(move |it| Row::Snapshot(self.snapshot_row(of, part, it))))
            });
        MirrorReply::Rows(page_of(rows))
    }

    fn is_listed(self, of: &Volume, part: &Mirrored, epoch: Epoch) -> bool {
        let state = self.turn.state();
        let is_scheduled =
            state.policies().scheduled(of.id).is_some_and(|(_, stamps)| stamps.contains_key(&epoch));
        state.snapshot(of.id, epoch).is_some_and(|it| !it.is_partial())
            && !state.is_doomed(of.id, epoch)
            && (!is_scheduled || part.base == Some(epoch) || state.clones_of(of.id, epoch).next().is_some())
    }

    fn labels(self, id: ObjectId) -> Labels {
        self.turn.state().policies().labels().get(&id).map(|labels| Labels::clone(labels)).unwrap_or_default()
    }

    fn volume_row(self, of: &Volume, part: &Mirrored) -> VolumeRow {
        let state = self.turn.state();
        let gone_at_ms = if let Role::Copy { gone_at_ms, .. } = part.role { gone_at_ms } else { None };
        VolumeRow {
            volume: of.id,
            name: of.name.clone(),
            state: part.clone(),
            chunk: of.chunk,
            labels: self.labels((of.id, None)),
            limit: state.policies().limit(of.id),
            origin: of.parent().and_then(|(parent, epoch)| Some(state.snapshot(parent, epoch)?.token)),
            base: part
                .base
                .and_then(|base| state.snapshot(of.id, base))
                .map(|it| (it.name.clone(), it.created)),
            gone_ms: gone_at_ms.map(|at_ms| self.served_ms.saturating_sub(at_ms)),
            is_lost: state
                .writers_of(of.id)
                .any(|writer| self.lower.access.connection_of(writer.id).is_none()),
            is_thin: of.layers_from().is_some(),
        }
    }

    fn snapshot_row(self, of: &Volume, part: &Mirrored, snapshot: &Snapshot) -> SnapshotRow {
        let &Snapshot { epoch, token, size_bytes, created, .. } = snapshot;
        let (kind, before) =
            (self.kind(of.id, epoch), |epoch: &Epoch| self.turn.state().last_before(of.id, *epoch));
        let base = part.base.filter(|base| matches!(kind, Kind::Sent(_)) && *base < epoch);
        SnapshotRow {
            epoch,
            name: snapshot.name.clone(),
            token,
            size_bytes,
            created,
            kind,
            labels: if kind.is_of_run() { Labels::new() } else { self.labels((of.id, Some(epoch))) },
            parent: successors(before(&epoch), before).find(|older| self.is_listed(of, part, *older)),
            is_like_base: base.is_some_and(|base| of.is_like(base, (epoch, size_bytes))),
            is_settled: of.is_settled(epoch),
            is_free: self.is_free(of.id, epoch),
        }
    }
}
