//! Deletes volumes, so that the trash can bring them back.
//!
//! A snapshot that anyone asked for must outlive its volume, which it cannot do in the trash. So such a volume is deleted, and a
//! *stand-in* goes to the trash under its name: a clone of its last state. The snapshots of its schedule stay as long as the stand-in.

use std::convert::Infallible;
use std::time::Duration;

use csnap::{Consent, DeleteOptions, Name, Scope, Snapshot, Target, Volume, VolumeOptions};
use csnap_proto::message::label::{KEEP, RESERVED, RESTORED};

use crate::csi::{DeleteVolumeRequest, Empty};
use crate::driver::{Driver, label, live};
use crate::error::{Result, fail, found};
use crate::readers::is_view;
use crate::request::required;

/// The purpose of the temporary snapshot from which the stand-in is cloned. csnap keeps it for as long as the clone.
const LAST: &str = "last";

const SWEEP_EVERY: Duration = Duration::from_secs(3600);

impl Driver {
    pub(crate) async fn delete_volume(&self, request: DeleteVolumeRequest) -> Result<Empty> {
        let Ok(name) = required("the volume's id", &request.volume_id)?.parse::<Name>() else {
            return Ok(Empty {});
        };
        let _turn = self.begin([&name])?;
        let hash = blake3::hash(name.as_str().as_bytes()).to_hex();
        let stand_in = Name::new(format!("csi-deleting-{}", &hash[..32])).expect("digits and letters");
        if let Some(volume) = found(self.cluster.volume(&name).await)? {
            self.check_deletable(&volume).await?;
            // An interrupted call has left it, and the volume may have been written since.
            let options = DeleteOptions::new().recursive(true).now(true).if_exists(true);
            self.cluster.delete_volume(&stand_in, &options).await?;
            self.delete_leaving(&volume, &stand_in).await?;
        }
        // Kubernetes has asked for the delete, and has no other way to free a pool that is too low for the trash.
        if found(self.cluster.rename_volume_with(&stand_in, &name, Consent::Given).await)?.is_some() {
            let options = DeleteOptions::new().recursive(true).consent(Consent::Given);
            found(self.cluster.delete_volume(&name, &options).await)?;
        }
        Ok(Empty {})
    }

    /// Before any snapshot is deleted.
    async fn check_deletable(&self, volume: &Volume) -> Result<()> {
        let name = &volume.name;
        if !volume.labels.contains_key(label::NAME) {
            fail!(FailedPrecondition, "Kubernetes did not create {name}; delete it with csnap volume delete");
        }
        // csnap itself fences a lost node, or says why it cannot.
        let readers = volume.attachments.iter().filter(|by| by.snapshot.as_ref().is_some_and(is_view));
        if let Some(user) = volume.writers().chain(readers).find(|user| user.is_present) {
            fail!(FailedPrecondition, "{name} is attached on node {}", user.node);
        }
        if self.cluster.holds().await?.contains_key(&live(name)) {
            fail!(FailedPrecondition, "{name} is held; see csnap volume show {name}");
        }
        Ok(())
    }

    async fn delete_leaving(&self, volume: &Volume, stand_in: &Name) -> Result<()> {
        let (name, has_trash) = (&volume.name, !self.cluster.trash_period(None).await?.is_zero());
        let snapshots =
            self.cluster.snapshots(Some(name)).await?.into_iter().filter(|snapshot| !snapshot.is_deleted);
        let (mut incidental, wanted): (Vec<_>, Vec<_>) = snapshots.partition(goes_with_its_volume);
        let scheduled = Vec::from_iter(
            incidental.extract_if(.., |it| has_trash && !it.labels.contains_key(label::TEMPORARY)),
        );
        self.delete_all(&incidental).await?;
        let goes_whole = has_trash && wanted.is_empty();
        if has_trash && !goes_whole {
            self.create_stand_in(volume, stand_in).await?;
            for snapshot in scheduled {
                found(self.cluster.label(&snapshot.target, &[(label::DELETED, Some(""))]).await)?;
            }
        }
        // Without the trash, a recursive delete would destroy a snapshot that has been created since the list.
        let options = DeleteOptions::new()
            .recursive(goes_whole)
            .keep_snapshots(!wanted.is_empty())
            .consent(Consent::Given);
        found(self.cluster.delete_volume(name, &options).await).map(drop)
    }

    async fn create_stand_in(&self, volume: &Volume, stand_in: &Name) -> Result<()> {
        let (name, mut labels) = (&volume.name, volume.labels.clone());
        labels.retain(|key, _| !key.starts_with(RESERVED));
        let last = self.take_temporary(name, LAST).await?.target;
        self.cluster.clone_snapshot_with(&last, stand_in, &VolumeOptions::new().labels(labels)).await?;
        self.delete_temporary(&last).await?;
        let limits = self.cluster.limit(name, None, None).await?;
        self.cluster.limit(stand_in, limits.iops, limits.bytes_per_second).await?;
        let mut schedules = self.cluster.schedules().await?.into_iter();
        if let Some(own) =
            schedules.find(|schedule| schedule.volumes.contains(name) && schedule.pattern.is_none())
        {
            self.cluster
                .set_schedule_with(&Scope::Volumes(vec![stand_in.clone()]), &own.rule, &own.options)
                .await?;
        }
        Ok(())
    }

    /// Deletes the scheduled snapshots of deleted volumes whose stand-in is gone.
    pub(crate) async fn sweep(&self) -> Infallible {
        loop {
            for pool in self.for_lists() {
                if let Err(error) = Box::pin(pool.sweep_pool()).await {
                    tracing::warn!("cannot look for the snapshots of deleted volumes: {}", error.message);
                }
            }
            tokio::time::sleep(SWEEP_EVERY).await;
        }
    }

    async fn sweep_pool(&self) -> Result<()> {
        let is_deleted = |it: &Volume| it.name.as_str().contains(".deleted-");
        let is_last = |it: &Snapshot| {
            it.target.snapshot.as_ref().is_some_and(|name| name.as_str().starts_with(&format!("csi-{LAST}")))
        };
        for volume in self.cluster.volumes().await?.into_iter().filter(is_deleted) {
            let mut snapshots = found(self.cluster.snapshots(Some(&volume.name)).await)?.unwrap_or_default();
            if !snapshots.iter().any(is_last) {
                snapshots.retain(|it| {
                    it.labels.contains_key(label::DELETED)
                        && it.readers.is_empty()
                        && goes_with_its_volume(it)
                });
                self.delete_all(&snapshots).await?;
            }
        }
        Ok(())
    }
}

/// Nothing else would ever delete the snapshots of a schedule, or those of an interrupted call.
fn goes_with_its_volume(snapshot: &Snapshot) -> bool {
    let Target { snapshot: name, .. } = &snapshot.target;
    let time = name.as_ref().and_then(|name| name.as_str().strip_prefix("auto-"));
    let is_scheduled = time.is_some_and(|time| time.bytes().take_while(u8::is_ascii_digit).count() == 8);
    !snapshot.is_held
        && (is_scheduled
            && snapshot
                .labels
                .keys()
                .all(|key| key.starts_with(KEEP) || [RESTORED, label::DELETED].contains(&key.as_str()))
            || snapshot.labels.contains_key(label::TEMPORARY))
}
