//! What a site does for the other site's copies. It keeps at most two snapshots of runs for each volume: the base, and the newest.

use std::collections::BTreeSet;

use csnap_proto::message::label::Creation;
use csnap_proto::message::mirror::{Change, Kind, RUN_VOLUMES_MAX, Role};
use csnap_proto::message::operate::OperatorRequest;
use csnap_proto::{Epoch, Name, RequestToken, Target, VolumeId};
use serde::{Deserialize, Serialize};

use super::{Site, Volume};

/// The newest snapshot of a run that a copy has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmation {
    pub id: RequestToken,
    pub snapshot: RequestToken,
    pub is_seeded_only: bool,
}

type Snapshots = Vec<(VolumeId, Epoch)>;

/// The snapshots that this site has taken for runs, and that `stays` does not keep.
fn sent(volume: &Volume, stays: impl Fn(Epoch) -> bool) -> Snapshots {
    let sent = volume
        .snapshots
        .iter()
        .filter(|it| matches!(it.kind, Kind::Sent(_)) && it.is_free && !stays(it.epoch));
    sent.map(|it| (volume.row.volume, it.epoch)).collect()
}

/// The snapshots that a new run of these volumes replaces, and the request that takes it. Its name begins with `stem`.
pub fn take(
    own: &Site,
    ids: &[RequestToken],
    stem: &str,
    token: RequestToken,
) -> (Snapshots, Option<OperatorRequest>) {
    let (ids, by_id) = (BTreeSet::from_iter(ids), own.by_id());
    let wanted =
        ids.into_iter().filter_map(|id| by_id.get(id)).filter(|it| it.role().is_source() && !it.row.is_lost);
    let wanted = Vec::from_iter(wanted.take(RUN_VOLUMES_MAX));
    let taken = BTreeSet::from_iter(wanted.iter().flat_map(|it| &it.snapshots).map(|it| it.name.as_str()));
    let mut names = std::iter::once(stem.to_owned()).chain((2..u64::MAX).map(|nth| format!("{stem}-{nth}")));
    let snapshot = names.find(|name| !taken.contains(name.as_str())).and_then(|name| Name::new(name).ok());
    let targets = Vec::from_iter(
        wanted.iter().map(|it| Target { volume: it.row.name.clone(), snapshot: snapshot.clone() }),
    );
    let labels = Kind::Sent(own.newest_run().map_or(1, |last| last.wrapping_add(1))).labels();
    let create = Creation::Snapshots { targets, token, freeze: false }.labelled(labels);
    let replaced = wanted.iter().flat_map(|it| sent(it, |epoch| Some(epoch) == it.row.state.base));
    (replaced.collect(), (!wanted.is_empty()).then_some(create))
}

/// The new bases, and the snapshots that they replace. A base never goes back while the site has it, because a confirmation may be late.
pub fn confirm(own: &Site, confirmations: &[Confirmation]) -> (Vec<(VolumeId, Change)>, Snapshots) {
    let (mut by_id, mut changes, mut replaced) = (own.by_id(), Vec::new(), Vec::new());
    for &Confirmation { id, snapshot, is_seeded_only } in confirmations {
        let Some(volume) = by_id.remove(&id).filter(|it| it.role().is_source()) else { continue };
        if let Some(base) =
            volume.find(snapshot).map(|it| it.epoch).filter(|it| Some(*it) >= volume.row.state.base)
        {
            changes.push((volume.row.volume, Change::Confirm { base, is_seeded_only }));
            replaced.extend(sent(volume, |epoch| epoch >= base));
        }
    }
    (changes, replaced)
}

/// The snapshots that were kept for volumes which have left the mirror.
pub fn released(own: &Site) -> Snapshots {
    own.0.iter().filter(|it| it.role() == Role::Excluded).flat_map(|it| sent(it, |_| false)).collect()
}
