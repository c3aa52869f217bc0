//! What a site knows of its mirrors.

use std::time::Duration;

use csnap_backup::core::Retention;
use csnap_mirror::core::Volume;
use csnap_proto::message::mirror::{self as wire, End, Role};
use csnap_proto::{Name, Target, WallMillis};

use super::site;
use crate::cluster::Cluster;
use crate::error::Result;
use crate::session::Session;

/// A copy is late when it lags by two intervals and this.
const LATE_AFTER: Duration = Duration::from_secs(120);

/// This site's half of a mirror.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Mirror {
    /// Its name at this site.
    pub name: Name,
    /// The names and patterns of its volumes.
    pub patterns: Vec<String>,
    /// How often this site's copies are updated.
    pub every: Duration,
    /// Which runs this site's copies keep.
    pub retention: Retention,
    /// The limit on what this site receives.
    pub bytes_per_second: Option<u64>,
    /// The port on which this site listens, if it made the token.
    pub port: Option<u16>,
    /// Otherwise, where it finds the other site.
    pub addresses: Vec<String>,
    /// Whether the other site has used the token.
    pub is_paired: bool,
    /// Why the link is down, or why this site's copies are not all up to date.
    pub trouble: Option<String>,
    /// What the other site has last said of its copies.
    pub peer_trouble: Option<String>,
    /// Sorted by name.
    pub volumes: Vec<MirroredVolume>,
}

/// A volume of a [`Mirror`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MirroredVolume {
    /// Its name at this site.
    pub name: Name,
    /// Its role at this site.
    pub role: MirrorRole,
    /// How the two sites' volumes relate.
    pub state: MirrorState,
    /// The snapshot that the copy would be promoted from, whichever site has the copy.
    pub snapshot: Option<Target>,
    /// The age of that snapshot, or zero if it has the volume's last write.
    pub lag: Option<Duration>,
    /// The bytes that have arrived of a transfer to this site, and all its bytes.
    pub progress: Option<(u64, u64)>,
}

/// Who may write a volume of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[non_exhaustive]
#[strum(serialize_all = "kebab-case")]
pub enum MirrorRole {
    /// Guests.
    Primary,
    /// Nobody, until the other site is promoted.
    Demoted,
    /// Only the mirror.
    Copy,
}

/// How the two sites' volumes relate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[non_exhaustive]
#[strum(serialize_all = "kebab-case")]
pub enum MirrorState {
    /// The first copy is not complete.
    FirstCopy,
    /// The volume was a primary beside another, and has not had a run from that one yet.
    Resyncing,
    /// The copy follows its primary.
    Ok,
    /// The copy lags by more than two intervals and two minutes, or the first is not complete after that time.
    Late,
    /// The copy has the last write of its demoted primary, and can be promoted without a loss.
    HandedOver,
    /// Both sites may have written the volume.
    TwoPrimaries,
    /// The primary was deleted. The copy stays until its retention ends.
    SourceDeleted,
}

impl Cluster {
    /// The mirrors of this pool, sorted by name.
    pub async fn mirrors(&self) -> Result<Vec<Mirror>> {
        let mut session = self.session().await?;
        let all = list(&mut session).await;
        session.finish(all).await
    }
}

pub(crate) async fn list(session: &mut Session) -> anyhow::Result<Vec<Mirror>> {
    let mut all = Vec::new();
    for (name, mirror) in site::mirrors(session).await? {
        let site = site::volumes(session, &name, false).await?;
        let mut volumes = Vec::from_iter(site.0.iter().filter_map(|volume| describe(&mirror, volume)));
        volumes.sort_by(|one, other| one.name.cmp(&other.name));
        let wire::Mirror { patterns, settings, end, peer_key, trouble, peer_trouble, .. } = mirror;
        let (port, addresses) = match end {
            End::Listens { port, .. } => (Some(port), Vec::new()),
            End::Dials { addresses } => (None, addresses),
        };
        all.push(Mirror {
            name,
            patterns,
            every: Duration::from_millis(settings.every_ms),
            retention: Retention::new(settings.keep),
            bytes_per_second: Some(settings.bytes_per_second).filter(|rate| *rate > 0),
            port,
            addresses,
            is_paired: peer_key.is_some(),
            trouble,
            peer_trouble,
            volumes,
        });
    }
    Ok(all)
}

/// Whether the copy has the last write of its demoted primary.
pub(super) fn is_handed_over(volume: &Volume) -> bool {
    let state = &volume.row.state;
    matches!(state.role, Role::Copy { is_final: true, .. })
        || !state.is_seeded_only && state.base.is_some_and(|base| state.role.is_final(base))
}

/// As it would be promoted. A copy that is resyncing goes on from what this site wrote last, and lacks all that the other site has written
/// since their last run. `volume` has its snapshots.
pub(super) fn describe_promoted(mirror: &wire::Mirror, volume: &Volume) -> Option<MirroredVolume> {
    let mut volume = volume.clone();
    let (row, last_run) = (&mut volume.row, volume.snapshots.iter().rfind(|it| it.kind.is_of_run()));
    if row.state.role.is_copy() && std::mem::take(&mut row.state.is_seeded_only) {
        row.base.iter_mut().zip(last_run).for_each(|((_, taken), run)| *taken = run.created);
    }
    describe(mirror, &volume)
}

/// `None` for a volume that has left the mirror.
pub(super) fn describe(mirror: &wire::Mirror, volume: &Volume) -> Option<MirroredVolume> {
    let (row, age) =
        (&volume.row, |time: WallMillis| Duration::from_millis(site::now().0.saturating_sub(time.0)));
    let (role, every_ms) = match row.state.role {
        Role::Primary => (MirrorRole::Primary, mirror.peer_every_ms),
        Role::Demoted { .. } => (MirrorRole::Demoted, mirror.peer_every_ms),
        Role::Copy { .. } => (MirrorRole::Copy, mirror.settings.every_ms),
        Role::Excluded => return None,
    };
    let base = row.base.clone().filter(|_| !row.state.is_seeded_only);
    let lag =
        base.as_ref().map(|(_, taken)| if is_handed_over(volume) { Duration::ZERO } else { age(*taken) });
    let state = match lag {
        _ if row.state.is_contested => MirrorState::TwoPrimaries,
        _ if row.gone_ms.is_some() => MirrorState::SourceDeleted,
        _ if is_handed_over(volume) => MirrorState::HandedOver,
        _ if lag.unwrap_or(age(row.state.joined)) > 2 * Duration::from_millis(every_ms) + LATE_AFTER => {
            MirrorState::Late
        }
        None if role == MirrorRole::Copy && row.base.is_some() => MirrorState::Resyncing,
        None => MirrorState::FirstCopy,
        Some(_) => MirrorState::Ok,
    };
    Some(MirroredVolume {
        name: row.name.clone(),
        role,
        state,
        snapshot: base.map(|(name, _)| Target { volume: row.name.clone(), snapshot: Some(name) }),
        lag,
        progress: row
            .state
            .staged
            .map(|it| (it.progress.done_bytes, it.progress.total_bytes))
            .filter(|it| it.1 > 0),
    })
}
