//! Decides whether a volume gets a new file system.
//!
//! Invariant: `mkfs` runs only on a volume that read as zeros from end to end while this node held it, and that no pod has had since.
//! The lack of a known signature proves nothing: a database may use the raw device, or a superblock may be damaged.

use csnap::{Device, Disk, Name};
use csnap_proto::blob::is_zero;
use tokio::process::Command;

use crate::driver::{Driver, label, live};
use crate::error::{Result, fail};
use crate::filesystem::FileSystem;
use crate::mounts::run;

const READ_BYTES: usize = 1 << 20;

impl Driver {
    /// The device's file system, which is created if the volume is blank.
    pub(crate) async fn ensure_file_system(
        &self,
        device: &Device,
        wanted: Option<FileSystem>,
        may_create: bool,
    ) -> Result<FileSystem> {
        let name = &device.target.volume;
        match (FileSystem::on(device).await?, wanted) {
            (Some(found), Some(wanted)) if found != wanted => {
                fail!(
                    FailedPrecondition,
                    "{name} holds {}, but {} was requested",
                    found.name(),
                    wanted.name()
                )
            }
            (Some(found), _) => return Ok(found),
            (None, _) if !may_create => {
                fail!(FailedPrecondition, "{name} has no file system, and is to be read-only")
            }
            (None, _) => {}
        }
        let is_blank = self.is_blank(name).await?;
        if !is_blank && !self.is_being_formatted(name).await? {
            fail!(
                FailedPrecondition,
                "{name} holds data but no ext4 or xfs, so it is not formatted; repair it, or use volumeMode: Block"
            );
        }
        if !is_blank {
            // An operator may have written to the volume since the driver was interrupted.
            let purpose = format!("before-format-{}", self.cluster.volume(name).await?.epoch);
            self.take_temporary(name, &purpose).await?;
        }
        let new = wanted.unwrap_or_default();
        self.cluster.label(&live(name), &[(label::FORMATTING, Some(new.name()))]).await?;
        tracing::info!("formatting {name} as {}", new.name());
        let created = new.create(&device.path, is_blank).await;
        // Blank again, the volume needs no permission that could outlive this attempt.
        if created.is_err()
            && run(Command::new("blkdiscard").arg(&device.path), &[0]).await.is_ok()
            && self.is_blank(name).await?
        {
            self.forbid_formatting(name).await?;
        }
        created.map(|()| new)
    }

    /// Must succeed before a pod gets the volume in any form.
    pub(crate) async fn forbid_formatting(&self, name: &Name) -> Result<()> {
        if self.is_being_formatted(name).await? {
            self.cluster.label(&live(name), &[(label::FORMATTING, None)]).await?;
        }
        Ok(())
    }

    async fn is_being_formatted(&self, name: &Name) -> Result<bool> {
        Ok(self.cluster.volume(name).await?.labels.contains_key(label::FORMATTING))
    }

    /// Reads a snapshot, because the device cannot tell where the holes are.
    async fn is_blank(&self, name: &Name) -> Result<bool> {
        let snapshot = self.take_temporary(name, "blank-check").await?.target;
        let is_blank = async {
            let disk = self.cluster.open(&snapshot).await?;
            let is_blank = reads_as_zeros(&disk).await;
            disk.close().await.and(is_blank)
        };
        let is_blank = is_blank.await;
        self.delete_temporary(&snapshot).await?;
        Ok(is_blank?)
    }
}

async fn reads_as_zeros(disk: &Disk) -> csnap::Result<bool> {
    for range in disk.data_ranges(0..disk.size_bytes()).await? {
        for offset in range.clone().step_by(READ_BYTES) {
            let len = usize::try_from(range.end - offset).map_or(READ_BYTES, |left| left.min(READ_BYTES));
            if !is_zero(&disk.read(offset, len).await?) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
