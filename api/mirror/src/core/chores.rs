//! What follows from comparing the two sites, apart from moving data.

use std::collections::{BTreeMap, BTreeSet};

use csnap_backup::core::Retention;
use csnap_proto::message::label::{Labels, ObjectId};
use csnap_proto::message::mirror::{Change, Kind, MirrorRequest, Partner, Role, Settings, SnapshotRow};
use csnap_proto::message::operate::OperatorRequest;
use csnap_proto::message::policy::{Limit, PolicyRequest};
use csnap_proto::{Epoch, Name, Target, VolumeId, WallMillis};

use super::source::Confirmation;
use super::{Site, Volume, portable};

const DAY_MS: u64 = 86_400_000;

/// Each copy with its primary.
fn pairs<'a>(own: &'a Site, other: &'a Site) -> impl Iterator<Item = (&'a Volume, &'a Volume)> {
    let sources = other.by_id();
    let copies = own.by_id().into_values().filter(|it| it.role().is_copy());
    copies.filter_map(move |copy| Some((copy, *sources.get(&copy.id()).filter(|it| it.role().is_source())?)))
}

/// The changes of this site's roles. None of them loses a write.
pub fn roles(mirror: &Name, own: &Site, other: &Site, is_other_ending: bool) -> Option<OperatorRequest> {
    let (partners, counting) = (other.by_id(), own.by_id());
    let change = |volume: &Volume| {
        let partner = partners.get(&volume.id());
        let is_handed_over = |it: &&SnapshotRow| {
            volume.role().is_final(it.epoch)
                && it.kind.is_of_run()
                && partner.is_some_and(|other| other.find(it.token).is_some())
        };
        let seen = match partner.map(|it| it.role()) {
            _ if volume.role() == Role::Excluded => return None,
            // It came back from the trash, and the mirror has made another copy meanwhile.
            _ if !std::ptr::eq(volume, counting[&volume.id()]) => return Some(Change::Exclude),
            // Its last writes are with the other site, which has been promoted.
            Some(role)
                if role.is_source()
                    && let Some(last) = volume.snapshots.iter().rfind(is_handed_over) =>
            {
                return Some(Change::Follow(last.epoch));
            }
            role if is_other_ending || role == Some(Role::Excluded) => return Some(Change::Exclude),
            Some(Role::Primary) => Partner::Primary,
            Some(Role::Demoted { .. }) => Partner::Demoted,
            Some(_) => Partner::Copy,
            None => Partner::Gone,
        };
        let state = &volume.row.state;
        (state.after_seeing(seen, 0) != *state).then_some(Change::Saw(seen))
    };
    let changes = Vec::from_iter(own.0.iter().filter_map(|it| Some((it.row.volume, change(it)?))));
    (!changes.is_empty())
        .then(|| OperatorRequest::Mirror(MirrorRequest::Change { mirror: mirror.clone(), changes }))
}

/// The requests that give the copies the names, labels and limits of their primaries. One that fails does not concern the others.
pub fn properties(own: &Site, other: &Site, taken: &BTreeSet<Name>) -> Vec<OperatorRequest> {
    let mut requests = renames(own, other, taken);
    for (copy, primary) in pairs(own, other) {
        let (volume, name) = (copy.row.volume, &copy.row.name);
        let mut own = Vec::from_iter(relabel((volume, None), &copy.row.labels, &primary.row.labels));
        if copy.row.limit != primary.row.limit {
            let Limit { iops, bytes_per_second } = primary.row.limit;
            let limit = PolicyRequest::Limit {
                volume: name.clone(),
                iops: Some(iops),
                bytes_per_second: Some(bytes_per_second),
            };
            own.push(OperatorRequest::Policy(limit));
        }
        for snapshot in copy.snapshots.iter().filter(|it| it.kind == Kind::Carried) {
            let Some(original) = primary.find(snapshot.token) else { continue };
            own.extend(relabel((volume, Some(snapshot.epoch)), &snapshot.labels, &original.labels));
            if copy.snapshots.iter().all(|it| it.name != original.name) {
                let target = Target { volume: name.clone(), snapshot: Some(snapshot.name.clone()) };
                own.push(OperatorRequest::SnapshotRename { target, to: original.name.clone() });
            }
        }
        // These name the volume as it is called before the renames.
        requests.splice(0..0, own);
    }
    requests
}

fn relabel(of: ObjectId, present: &Labels, wanted: &Labels) -> Option<OperatorRequest> {
    let (present, wanted) = (portable(present), portable(wanted));
    let keys = BTreeSet::from_iter(present.keys().chain(wanted.keys())).into_iter();
    let changes = Vec::from_iter(
        keys.filter(|key| present.get(*key) != wanted.get(*key))
            .map(|key| (key.clone(), wanted.get(key).cloned())),
    );
    (!changes.is_empty()).then_some(OperatorRequest::Policy(PolicyRequest::Label {
        of,
        changes,
        only_if: None,
    }))
}

/// A copy steps aside if another primary has its name now. No other volume is ever renamed.
fn renames(own: &Site, other: &Site, taken: &BTreeSet<Name>) -> Vec<OperatorRequest> {
    let wanted = BTreeMap::from_iter(
        other.0.iter().filter(|it| it.role().is_source()).map(|it| (&it.row.name, it.id())),
    );
    let (mut taken, mut names, mut requests) = (taken.clone(), BTreeMap::new(), Vec::new());
    for copy in own.0.iter().filter(|it| it.role().is_copy()) {
        let (from, id) = (&copy.row.name, copy.id());
        let aside = Name::new(format!("{:.100}.former-{:.8}", from.as_str(), id.to_string()));
        if let Some(to) = aside.ok().filter(|_| wanted.get(from).is_some_and(|other| *other != id)) {
            taken.remove(from);
            names.insert(id, to.clone());
            requests.push(OperatorRequest::VolumeRename { from: from.clone(), to });
        }
    }
    for (copy, primary) in pairs(own, other).filter(|(_, primary)| !taken.contains(&primary.row.name)) {
        let from = names.remove(&copy.id()).unwrap_or_else(|| copy.row.name.clone());
        requests.push(OperatorRequest::VolumeRename { from, to: primary.row.name.clone() });
    }
    requests
}

/// What the other site does not know the copies to have.
pub fn confirmations(own: &Site, other: &Site) -> Vec<Confirmation> {
    let confirmation = |(copy, primary): (&Volume, &Volume)| {
        let common = primary.common_run(copy)?;
        let is_seeded_only = copy.row.state.base != copy.find(common.token).map(|it| it.epoch);
        let is_known = (primary.row.state.base, primary.row.state.is_seeded_only)
            == (Some(common.epoch), is_seeded_only);
        (!is_known).then_some(Confirmation { id: copy.id(), snapshot: common.token, is_seeded_only })
    };
    pairs(own, other).filter_map(confirmation).collect()
}

/// The copies' snapshots that the retention no longer keeps. A snapshot that the other site has deleted stays while an older run does.
pub fn expired(own: &Site, other: &Site, settings: &Settings) -> Vec<(VolumeId, Epoch)> {
    let of_pair = |(copy, primary): (&Volume, &Volume)| {
        let runs = Vec::from_iter(copy.snapshots.iter().filter(|it| it.kind.is_of_run()));
        let is_kept =
            Retention::new(settings.keep).keeps(&Vec::from_iter(runs.iter().map(|it| it.created.0)));
        let kept = BTreeSet::from_iter(
            runs.iter().zip(is_kept).filter(|(_, is_kept)| *is_kept).map(|(it, _)| it.epoch),
        );
        let expired = copy.snapshots.iter().filter(|it| match it.kind {
            _ if !it.is_free || primary.find(it.token).is_some() => false,
            Kind::Own => false,
            Kind::Carried => kept.first().is_some_and(|oldest| it.epoch < *oldest),
            Kind::Sent(_) | Kind::Received => !kept.contains(&it.epoch),
        });
        Vec::from_iter(expired.map(|it| (copy.row.volume, it.epoch)))
    };
    pairs(own, other).flat_map(of_pair).collect()
}

/// The runs that promoted volumes have received as copies, once the retention would have dropped them.
pub fn outlived(own: &Site, settings: &Settings, now: WallMillis) -> Vec<(VolumeId, Epoch)> {
    let is_old = |it: &&SnapshotRow| {
        it.kind == Kind::Received && it.is_free && now.0.saturating_sub(it.created.0) > outlives_ms(settings)
    };
    let of_volume = |volume: &Volume| {
        let old = volume.snapshots.iter().filter(is_old).filter(|it| Some(it.epoch) < volume.row.state.base);
        Vec::from_iter(old.map(|it| (volume.row.volume, it.epoch)))
    };
    own.0.iter().filter(|it| it.role().is_source()).flat_map(of_volume).collect()
}

/// The copies whose primary was deleted, and whose retention has ended. One with a snapshot of this site's own stays. So do all of them
/// if the other site has no volume left, because it may have lost its pool.
pub fn abandoned<'a>(own: &'a Site, other: &Site, settings: &Settings) -> Vec<&'a Volume> {
    let has_ended = |it: &&Volume| {
        it.row.gone_ms > Some(outlives_ms(settings)) && it.snapshots.iter().all(|it| it.kind != Kind::Own)
    };
    own.0.iter().filter(has_ended).filter(|_| !other.0.is_empty()).collect()
}

/// For how long a copy outlives its primary: as long as the retention would have kept its last run.
fn outlives_ms(&Settings { every_ms, keep, .. }: &Settings) -> u64 {
    let periods = [every_ms, DAY_MS, 7 * DAY_MS, 31 * DAY_MS];
    periods
        .into_iter()
        .zip(keep)
        .map(|(period, count)| period.saturating_mul(count.into()))
        .max()
        .unwrap_or(0)
}
