//! The reasons for which the state alone forbids the use of a volume or snapshot, with their messages.

use csnap_proto::message::mirror::{Kind, Mirrored, Role};
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::staging::PARKED;
use csnap_proto::{Epoch, InstanceId, Name, Target, VolumeId};

use super::Turn;
use crate::core::{Canary, Outcome};
use crate::state::{Restoring, Trashed, Volume};

/// How many clones a refusal names.
const CLONES_SHOWN: usize = 3;

impl Turn {
    /// Refuses a volume that is marked for deletion, or is in the trash.
    pub(crate) fn check_not_deleted(&self, volume: VolumeId) -> Outcome<()> {
        match self.state.volume(volume).filter(|volume| volume.is_doomed()) {
            Some(volume) => Err(Refusal::new(RefusalKind::Busy, self.why_not_removed(volume))),
            None => self.check_not_trashed(volume),
        }
    }

    /// The refusal for a snapshot that is marked for deletion.
    pub(crate) fn goes_with_clones(&self, target: &Target, volume: VolumeId, epoch: Epoch) -> Refusal {
        Refusal::new(RefusalKind::Busy, format!("{target} {}", self.waits_for(volume, [epoch])))
    }

    /// Explains why a volume that is marked for deletion still exists.
    fn why_not_removed(&self, volume: &Volume) -> String {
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
        // A deleted clone still counts while a client reads one of its snapshots.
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

    pub(crate) fn check_not_trashed(&self, volume: VolumeId) -> Outcome<()> {
        match self.state.policies().trash().get(&volume) {
            Some(Trashed { name, .. }) => {
                Err(Refusal::new(RefusalKind::Busy, format!("{name} was deleted; see csnap trash list")))
            }
            None => Ok(()),
        }
    }

    /// Refuses to delete a held volume or snapshot.
    pub(crate) fn check_not_held(&self, volume: VolumeId, epoch: Option<Epoch>) -> Outcome<()> {
        let owner = self.state.policies().holds().get(&(volume, epoch)).and_then(|owners| owners.first());
        if owner.is_none() && !epoch.is_some_and(|epoch| self.is_held(volume, epoch)) {
            return Ok(());
        }
        let (target, kind) =
            (self.held_target(volume, epoch), if epoch.is_some() { "snapshot" } else { "volume" });
        let flag = owner.map(|owner| format!(" --owner {owner}")).unwrap_or_default();
        Err(Refusal::new(
            RefusalKind::Busy,
            format!("{target} is held; run csnap {kind} release {target}{flag} first"),
        ))
    }

    pub(crate) fn check_draft(&self, volume: VolumeId, writer: InstanceId) -> Outcome<()> {
        if self.writer_of_draft(volume).is_none() || self.is_draft_of(volume, writer) {
            Ok(())
        } else {
            Err(unfinished())
        }
    }

    /// The other site has the base, and may have a newer run.
    pub(crate) fn check_not_kept_for_mirror(
        &self,
        target: &Target,
        volume: VolumeId,
        epoch: Epoch,
    ) -> Outcome<()> {
        let policies = self.state.policies();
        let is_of_run =
            Kind::of(policies.labels().get(&(volume, Some(epoch))).map(|labels| &**labels)).is_of_run();
        let part = policies
            .mirrored()
            .get(&volume)
            .filter(|it| is_of_run && it.role.is_source() && Some(epoch) >= it.base);
        part.map_or(Ok(()), |part| {
            let reason = format!("the mirror {} continues from {target}, and deletes it later; after --force, it may copy the whole volume again", part.mirror);
            Err(Refusal::new(RefusalKind::Busy, reason))
        })
    }

    /// Why a mirror keeps guests off a volume.
    pub(crate) fn why_not_primary(&self, volume: VolumeId) -> Option<String> {
        let (Mirrored { mirror, role, .. }, name) =
            (&**self.state.policies().mirrored().get(&volume)?, &self.state.volume(volume)?.name);
        match role {
            Role::Primary | Role::Excluded => None,
            Role::Demoted { .. } => {
                Some(format!("{name} is demoted in the mirror {mirror}; see csnap mirror list"))
            }
            Role::Copy { .. } => Some(format!(
                "{name} is a copy in the mirror {mirror}; clone it, or run csnap mirror promote {mirror}"
            )),
        }
    }

    /// Only the process that stages a snapshot may change a copy, and nobody a demoted volume.
    pub(crate) fn check_may_change(&self, volume: VolumeId, asker: InstanceId) -> Outcome<()> {
        let is_runner = self
            .state
            .policies()
            .mirrored()
            .get(&volume)
            .and_then(|it| it.staged)
            .is_some_and(|it| it.writer == asker);
        let why =
            self.why_not_primary(volume).filter(|_| !is_runner && !self.breaks(Canary::WriteWhileDemoted));
        why.map_or(Ok(()), |why| Err(Refusal::new(RefusalKind::Busy, why)))
    }

    /// The refusal for a volume with a running or interrupted rollback or receive.
    pub(crate) fn restoring(&self, volume: &Volume) -> Refusal {
        let to = volume.restoring.and_then(|restoring| self.state.snapshot(volume.id, restoring.to));
        let to = to.map_or_else(|| volume.name.to_string(), |to| format!("{}@{}", volume.name, to.name));
        let (name, is_receive) = (&volume.name, volume.restoring.is_some_and(Restoring::is_receive));
        let reason = match (self.restorer_of(volume), is_receive) {
            (Some(by), true) => format!("{name} is receiving a stream on node {} (pid {})", by.node, by.pid),
            (Some(by), false) => {
                format!("{name} is being rolled back to {to} on node {} (pid {})", by.node, by.pid)
            }
            (None, true) => format!(
                "a receive of {name} was interrupted; send the stream again, or run csnap snapshot rollback {to}"
            ),
            (None, false) => {
                format!("a rollback of {name} was interrupted; run csnap snapshot rollback {to}")
            }
        };
        Refusal::new(RefusalKind::Busy, reason)
    }
}

pub(crate) fn unfinished() -> Refusal {
    Refusal::new(
        RefusalKind::Busy,
        "the volume is an unfinished restore, receive or move; repeat that command, or delete the volume",
    )
}

pub(crate) fn check_not_reserved(snapshot: &Name) -> Outcome<()> {
    if !snapshot.as_str().starts_with(PARKED) {
        return Ok(());
    }
    let reason = format!(
        "the name {snapshot} is reserved for the data of an interrupted stream, which can only be resumed or deleted"
    );
    Err(Refusal::new(RefusalKind::Invalid, reason))
}

pub(crate) fn no_volume(name: &Name) -> Refusal {
    Refusal::new(RefusalKind::NotFound, format!("volume {name} does not exist; see csnap volume list"))
}
