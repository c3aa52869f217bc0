//! The kubelet's calls. Staging gives a volume a device and mounts its file system; publishing binds either into a pod's directory.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use csnap::{Device, Name, Sharing, Target};
use tokio::time::{Instant, sleep};

use crate::csi::volume_capability::access_mode::Mode;
use crate::csi::volume_usage::Unit;
use crate::csi::*;
use crate::driver::{Driver, live};
use crate::error::{Error, Result, fail, io};
use crate::request::{self, Access, Sizes, required, signed};
use crate::volumes::{condition, health};
use crate::{filesystem, mounts};

/// The device service looks at a volume's size every 5 s.
const GROWN_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(200);

impl Driver {
    pub(crate) async fn device_of(&self, name: &Name) -> Result<Option<Device>> {
        let targets = [live(name), self.view_of(name)];
        Ok(self.cluster.devices().await?.into_iter().find(|device| targets.contains(&device.target)))
    }

    pub(crate) async fn attach(&self, target: &Target, sharing: Sharing) -> Result<Device> {
        self.cluster.attach_device(target, sharing).await.map_err(Error::relayed)
    }

    pub(crate) async fn node_stage_volume(&self, request: NodeStageVolumeRequest) -> Result<Empty> {
        let staging = mounts::point("the staging path", &request.staging_target_path)?;
        let (access, name) =
            (Access::parse(request.volume_capability.as_ref())?, request::volume_id(&request.volume_id)?);
        let _turn = self.begin([&name])?;
        if access.is_many_readers() {
            Box::pin(self.stage_view(&name, &access, &staging)).await?;
        } else {
            let device = self.attach(&live(&name), access.sharing).await?;
            self.stage_or_detach(&device, &access, &staging).await?;
        }
        Ok(Empty {})
    }

    pub(crate) async fn stage_or_detach(
        &self,
        device: &Device,
        access: &Access,
        staging: &Path,
    ) -> Result<()> {
        match self.stage(device, access, staging).await {
            Ok(()) => Ok(()),
            Err(error) if error.code == tonic::Code::AlreadyExists || self.detach(device).await.is_ok() => {
                Err(error)
            }
            // The kubelet unstages after a failure only if the code leaves the outcome open.
            Err(error) => Err(Error { code: tonic::Code::Unavailable, ..error }),
        }
    }

    pub(crate) async fn stage(&self, device: &Device, access: &Access, staging: &Path) -> Result<()> {
        let (name, mounted) = (&device.target.volume, mounts::of(&device.path)?);
        let is_compatible = |mount: &mounts::Mount| match (&mount.file_system, &access.mount) {
            (Some(has), Some(wanted)) => wanted.file_system.is_none_or(|wanted| wanted.name() == has),
            (has, wanted) => has.is_none() && wanted.is_none(),
        };
        if let Some(other) = mounted.iter().find(|mount| !is_compatible(mount)) {
            fail!(AlreadyExists, "{name} is in use in another way, at {}", other.point.display());
        }
        let Some(mount) = &access.mount else { return self.forbid_formatting(name).await };
        match mounts::at(staging)? {
            Some(mounted) if mounted.device == device.path => {}
            Some(other) => fail!(FailedPrecondition, "{} has {}", staging.display(), other.device.display()),
            None => {
                let file_system =
                    self.ensure_file_system(device, mount.file_system, !access.is_read_only()).await?;
                self.forbid_formatting(name).await?;
                std::fs::create_dir_all(staging).map_err(io("create", staging))?;
                file_system.mount(&device.path, staging, &mount.options, access.is_read_only()).await?;
            }
        }
        // A clone may be larger than its source. If this fails, the pod still gets its data.
        filesystem::grow(&device.path)
            .await
            .unwrap_or_else(|error| tracing::warn!("cannot grow {name}: {}", error.message));
        Ok(())
    }

    pub(crate) async fn node_unstage_volume(&self, request: NodeUnstageVolumeRequest) -> Result<Empty> {
        let staging = mounts::point("the staging path", &request.staging_target_path)?;
        let name = request::volume_id(&request.volume_id)?;
        let _turn = self.begin([&name])?;
        if let Some(device) = self.device_of(&name).await? {
            self.unstage(&device, &staging).await?;
        }
        Ok(Empty {})
    }

    pub(crate) async fn unstage(&self, device: &Device, staging: &Path) -> Result<()> {
        mounts::unmount(Some(&device.path), staging).await?;
        mounts::drop_copies(staging)?;
        self.detach(device).await
    }

    async fn detach(&self, device: &Device) -> Result<()> {
        // A bound device file does not keep the device open, and would lead to the next volume that gets its number.
        if let Some(mount) = mounts::of(&device.path)?.first() {
            fail!(FailedPrecondition, "{} is still in use at {}", device.target, mount.point.display());
        }
        // A device that has failed is freed by its unmount.
        if self.device_of(&device.target.volume).await?.is_none() {
            return Ok(());
        }
        if device.target.snapshot.is_none() {
            mounts::protect(&device.path, false).await?;
        }
        self.cluster.detach_device(device).await?;
        // Otherwise the next mount on this node replaces the view, or it goes with its volume.
        if device.target.snapshot.is_some()
            && let Err(error) = self.delete_temporary(&device.target).await
        {
            tracing::warn!("cannot delete {}: {}", device.target, error.message);
        }
        Ok(())
    }

    pub(crate) async fn node_publish_volume(&self, request: NodePublishVolumeRequest) -> Result<Empty> {
        let target = mounts::point("the target path", &request.target_path)?;
        let (access, name) =
            (Access::parse(request.volume_capability.as_ref())?, request::volume_id(&request.volume_id)?);
        let staging = mounts::point("the staging path", &request.staging_target_path)?;
        let _turn = self.begin([&name])?;
        // Otherwise the pod would write to an empty directory of the node.
        let staged = mounts::at(&staging)?.map(|mount| mount.device);
        let is_staged = |device: &Device| access.mount.is_some() == (staged.as_ref() == Some(&device.path));
        let Some(device) = self.device_of(&name).await?.filter(is_staged) else {
            fail!(FailedPrecondition, "{name} is not staged in this way at {}", staging.display());
        };
        let source = if access.mount.is_some() { &staging } else { &device.path };
        let is_read_only = request.readonly || access.is_read_only();
        match mounts::at(&target)? {
            Some(mount) if mount.device == device.path && (is_read_only || !mount.is_read_only) => {}
            Some(_) => fail!(AlreadyExists, "{} has another volume, or is read-only", target.display()),
            None if access.mode == Mode::SingleNodeSingleWriter
                && mounts::of(&device.path)?.iter().any(|mount| mount.point != staging) =>
            {
                fail!(FailedPrecondition, "{name} is ReadWriteOncePod, and another pod has it")
            }
            None => {
                if access.mount.is_none() {
                    mounts::protect(&device.path, is_read_only).await?;
                }
                create_mount_point(&target, access.mount.is_some()).map_err(io("create", &target))?;
                mounts::mount("none", "bind", source, &target).await?;
            }
        }
        if is_read_only && access.mount.is_none() {
            // Refuses if the target was published as writable before.
            mounts::protect(&device.path, true).await?;
        }
        if is_read_only {
            mounts::make_read_only(&target).await?;
        }
        Ok(Empty {})
    }

    pub(crate) async fn node_unpublish_volume(&self, request: NodeUnpublishVolumeRequest) -> Result<Empty> {
        let target = mounts::point("the target path", &request.target_path)?;
        let name = request::volume_id(&request.volume_id)?;
        let _turn = self.begin([&name])?;
        // If an operator has detached a raw device, whatever is bound there is stale.
        let stale =
            mounts::at(&target)?.filter(|mount| mount.file_system.is_none()).map(|mount| mount.device);
        let device = self.device_of(&name).await?.map(|device| device.path).or(stale);
        mounts::unmount(device.as_deref(), &target).await?;
        if let Some(device) = device
            && mounts::of(&device)?.is_empty()
        {
            mounts::protect(&device, false).await?;
        }
        remove_mount_point(&target).map_err(io("remove", &target))?;
        Ok(Empty {})
    }

    pub(crate) async fn node_expand_volume(
        &self,
        request: NodeExpandVolumeRequest,
    ) -> Result<NodeExpandVolumeResponse> {
        required("the volume's path", &request.volume_path)?;
        let (sizes, name) =
            (Sizes::parse(request.capacity_range.as_ref())?, request::volume_id(&request.volume_id)?);
        let _turn = self.begin([&name])?;
        let (size_bytes, began) = (self.cluster.volume(&name).await?.size_bytes, Instant::now());
        if !sizes.allow(size_bytes) {
            fail!(OutOfRange, "{name} has {size_bytes} bytes; the controller must grow it first");
        }
        let device = loop {
            match self.device_of(&name).await? {
                None => fail!(NotFound, "{name} is not staged on this node"),
                // Nobody could use the space in a view.
                Some(device) if device.target.snapshot.is_some() => {
                    return Ok(NodeExpandVolumeResponse { capacity_bytes: signed(size_bytes) });
                }
                Some(device) if device.size_bytes >= size_bytes / 512 * 512 => break device,
                Some(_) if began.elapsed() < GROWN_WITHIN => sleep(LOOK_EVERY).await,
                Some(_) => fail!(
                    Unavailable,
                    "the device of {name} has not grown yet; it waits while its requests are slow, so see csnap health and csnap volume limit"
                ),
            }
        };
        filesystem::grow(&device.path).await?;
        Ok(NodeExpandVolumeResponse { capacity_bytes: signed(device.size_bytes) })
    }

    /// The kubelet also asks about a volume that it has failed to stage or publish.
    pub(crate) async fn node_get_volume_health(
        &self,
        request: NodeGetVolumeHealthRequest,
    ) -> Result<VolumeHealthResponse> {
        let NodeGetVolumeHealthRequest { volume_id, volume_publish_path, staging_target_path } = request;
        let name = request::volume_id(&volume_id)?;
        let Some(device) = self.device_of(&name).await? else {
            return Ok(health(volume_id, "VolumeBlocked", self.cluster.volume(&name).await?.blocked));
        };
        for volume_path in
            [volume_publish_path, staging_target_path].into_iter().filter(|_| device.trouble.is_none())
        {
            let stats = self
                .node_get_volume_stats(NodeGetVolumeStatsRequest {
                    volume_id: volume_id.clone(),
                    volume_path,
                })
                .await;
            if let Some(failed) = stats.ok().and_then(|stats| stats.volume_condition).filter(|it| it.abnormal)
            {
                return Ok(health(volume_id, "FileSystemFailed", Some(failed.message)));
            }
        }
        Ok(health(volume_id, "DeviceDisconnected", device.trouble))
    }

    pub(crate) async fn node_get_volume_stats(
        &self,
        request: NodeGetVolumeStatsRequest,
    ) -> Result<NodeGetVolumeStatsResponse> {
        let (path, name) =
            (required("the volume's path", &request.volume_path)?, request::volume_id(&request.volume_id)?);
        let mount = mounts::at(&mounts::point("the volume's path", path).unwrap_or_default())?;
        let Some((device, mount)) =
            self.device_of(&name).await?.zip(mount).filter(|(device, mount)| device.path == mount.device)
        else {
            fail!(NotFound, "{name} is not mounted at {path}");
        };
        let failed =
            mount.has_failed.then(|| "the file system has turned read-only; see the kernel's log".to_owned());
        let size =
            VolumeUsage { unit: Unit::Bytes.into(), total: signed(device.size_bytes), ..Default::default() };
        let (usage, unreadable) = match mount.file_system {
            Some(_) if device.trouble.is_none() => {
                match tokio::task::spawn_blocking(move || usage(&mount.point))
                    .await
                    .expect("it does not panic")
                {
                    Ok(usage) => (usage, None),
                    Err(error) => (vec![size], Some(format!("the file system has failed: {error}"))),
                }
            }
            _ => (vec![size], None),
        };
        Ok(NodeGetVolumeStatsResponse {
            usage,
            volume_condition: Some(condition(device.trouble.or(failed).or(unreadable))),
        })
    }
}

fn usage(point: &Path) -> std::io::Result<Vec<VolumeUsage>> {
    // This fails on XFS that has shut down, whereas statvfs does not.
    point.metadata()?;
    let stats = rustix::fs::statvfs(point)?;
    let row = |unit: Unit, [total, free, available]: [u64; 3]| VolumeUsage {
        unit: unit.into(),
        total: signed(total),
        used: signed(total.saturating_sub(free)),
        available: signed(available),
    };
    let bytes =
        [stats.f_blocks, stats.f_bfree, stats.f_bavail].map(|blocks| blocks.saturating_mul(stats.f_frsize));
    Ok(vec![row(Unit::Bytes, bytes), row(Unit::Inodes, [stats.f_files, stats.f_ffree, stats.f_favail])])
}

fn create_mount_point(path: &Path, is_directory: bool) -> std::io::Result<()> {
    if is_directory {
        std::fs::create_dir_all(path)
    } else {
        std::fs::File::options().append(true).create(true).open(path).map(drop)
    }
}

/// Removes only an empty directory or an empty file.
fn remove_mount_point(path: &Path) -> std::io::Result<()> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(found) if found.is_file() && found.len() == 0 => std::fs::remove_file(path),
        _ => std::fs::remove_dir(path),
    }
}
