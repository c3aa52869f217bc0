//! The controller's calls for volumes, but for deleting.

use csnap::{Layout, Name, VolumeOptions};
use csnap_proto::limits::VOLUME_BYTES_MAX;

use crate::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use crate::csi::*;
use crate::driver::{Driver, label};
use crate::error::{Result, fail, found};
use crate::identity::topology;
use crate::request::{self, Access, Class, Sizes, required, signed};

impl Driver {
    pub(crate) async fn create_volume(&self, request: CreateVolumeRequest) -> Result<CreateVolumeResponse> {
        let name = request::new_name(&request.name)?;
        let (class, sizes) =
            (Class::parse(&request.parameters)?, Sizes::parse(request.capacity_range.as_ref())?);
        let accesses = Access::parse_all(&request.volume_capabilities)?;
        if accesses.is_empty() {
            fail!(InvalidArgument, "the volume's capabilities are missing");
        }
        if !request.mutable_parameters.is_empty() {
            fail!(
                InvalidArgument,
                "volume attributes classes are not supported; set limits in the storage class"
            );
        }
        let source = match request.volume_content_source.map(|source| source.r#type) {
            Some(None) => fail!(InvalidArgument, "the volume's source is neither a volume nor a snapshot"),
            source => source.flatten(),
        };
        let mut labels = request::labels(&request.name, &request.parameters);
        labels.extend(source.as_ref().map(|source| (label::SOURCE.to_owned(), id_of(source).to_owned())));
        let options = VolumeOptions::new().labels(labels.clone()).encrypted(class.is_encrypted);

        let _turn = self.begin([&name])?;
        let volume = match (found(self.cluster.volume(&name).await)?, &source) {
            (Some(existing), _) => check_same(&existing, &labels, &class, &sizes).map(|()| existing)?,
            (None, Some(source)) => self.clone_from(source, &name, &sizes, options).await?,
            (None, None) => {
                let options =
                    options.layout(class.layout.unwrap_or(Layout::Thin)).chunk_bytes(class.chunk_bytes);
                self.cluster.create_volume(&name, sizes.choose_for_blank(&accesses)?, &options).await?
            }
        };
        // An interrupted call may have left either undone.
        if let (Some(Source::Volume(_)), Some(parent)) = (&source, &volume.clone_of) {
            self.delete_temporary(parent).await?;
        }
        if class.iops.or(class.bytes_per_second).is_some() {
            self.cluster.limit(&name, class.iops, class.bytes_per_second).await?;
        }
        Ok(CreateVolumeResponse { volume: Some(describe(&volume)) })
    }

    async fn clone_from(
        &self,
        source: &Source,
        name: &Name,
        sizes: &Sizes,
        options: VolumeOptions,
    ) -> Result<csnap::Volume> {
        let id = required("the source's id", id_of(source))?;
        let parent = match source {
            Source::Snapshot(_) => self.find_snapshot(id).await?,
            Source::Volume(_) => {
                Some(self.take_temporary_synced(&request::volume_id(id)?, &format!("clone-{name}")).await?)
            }
        };
        let Some(parent) = parent else { fail!(NotFound, "snapshot '{id}' does not exist") };
        let cloned = async {
            let options = options.size_bytes(sizes.choose(parent.size_bytes)?);
            Ok(self.cluster.clone_snapshot_with(&parent.target, name, &options).await?)
        };
        let cloned = cloned.await;
        if cloned.is_err() {
            self.delete_temporary(&parent.target).await?;
        }
        cloned
    }

    pub(crate) async fn controller_expand_volume(
        &self,
        request: ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse> {
        let Some(range) = &request.capacity_range else { fail!(InvalidArgument, "the capacity is missing") };
        let (sizes, name) = (Sizes::parse(Some(range))?, request::volume_id(&request.volume_id)?);
        let _turn = self.begin([&name])?;
        let size_bytes = sizes.choose(self.cluster.volume(&name).await?.size_bytes)?;
        let grown = self.cluster.resize(&name, csnap::NewSize::AtLeast(size_bytes), false).await?;
        // For a raw device too, so that the claim shows the new size only when the pod has it.
        Ok(ControllerExpandVolumeResponse {
            capacity_bytes: signed(grown.size_bytes),
            node_expansion_required: true,
        })
    }

    pub(crate) async fn validate_volume_capabilities(
        &self,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse> {
        let ValidateVolumeCapabilitiesRequest { volume_id, volume_capabilities } = request;
        if volume_capabilities.is_empty() {
            fail!(InvalidArgument, "the volume's capabilities are missing");
        }
        self.cluster.volume(&request::volume_id(&volume_id)?).await?;
        let refusal = Access::parse_all(&volume_capabilities).err();
        let confirmed = validate_volume_capabilities_response::Confirmed { volume_capabilities };
        Ok(ValidateVolumeCapabilitiesResponse {
            confirmed: refusal.is_none().then_some(confirmed),
            message: refusal.map(|error| error.message).unwrap_or_default(),
        })
    }

    pub(crate) async fn controller_get_volume(
        &self,
        request: ControllerGetVolumeRequest,
    ) -> Result<ControllerGetVolumeResponse> {
        let volume = self.cluster.volume(&request::volume_id(&request.volume_id)?).await?;
        let status = VolumeStatus { volume_condition: Some(condition(volume.blocked.clone())) };
        Ok(ControllerGetVolumeResponse { volume: Some(describe(&volume)), status: Some(status) })
    }

    pub(crate) async fn controller_get_volume_health(
        &self,
        request: ControllerGetVolumeRequest,
    ) -> Result<VolumeHealthResponse> {
        let volume = self.cluster.volume(&request::volume_id(&request.volume_id)?).await?;
        Ok(health(request.volume_id, "VolumeBlocked", volume.blocked))
    }

    pub(crate) async fn list_volumes(&self, request: ListVolumesRequest) -> Result<ListVolumesResponse> {
        use list_volumes_response::Entry;
        let mut all = Vec::new();
        for pool in self.for_lists() {
            let ours = pool
                .cluster
                .volumes()
                .await?
                .into_iter()
                .filter(|volume| volume.labels.contains_key(label::NAME));
            all.extend(ours.map(|volume| (pool.qualified(describe(&volume)), volume.blocked)));
        }
        let (volumes, next_token) = request::page(
            all,
            |(volume, _)| &volume.volume_id,
            &request.starting_token,
            request.max_entries,
        )?;
        let entry = |(volume, blocked)| Entry {
            volume: Some(volume),
            status: Some(VolumeStatus { volume_condition: Some(condition(blocked)) }),
        };
        Ok(ListVolumesResponse { entries: volumes.into_iter().map(entry).collect(), next_token })
    }

    /// A volume takes space only as it is written, so it may be larger than the free space.
    pub(crate) async fn get_capacity(&self, _: GetCapacityRequest) -> Result<GetCapacityResponse> {
        let status = Box::pin(self.cluster.status()).await?;
        let Some(pool) = status.pool else {
            fail!(
                Unavailable,
                "{}",
                status.server.reason.as_deref().unwrap_or("the server does not answer; see csnap health")
            );
        };
        Ok(GetCapacityResponse {
            available_capacity: signed(pool.free_bytes.unwrap_or(VOLUME_BYTES_MAX)),
            maximum_volume_size: Some(signed(VOLUME_BYTES_MAX)),
        })
    }
}

fn id_of(source: &Source) -> &str {
    let (Source::Snapshot(SnapshotSource { snapshot_id: id })
    | Source::Volume(VolumeSource { volume_id: id })) = source;
    id
}

/// Refuses unless an earlier call like this one created the volume. A clone has the layout and the chunk size of its source.
fn check_same(existing: &csnap::Volume, labels: &csnap::Labels, class: &Class, sizes: &Sizes) -> Result<()> {
    let differs = |key| existing.labels.get(key) != labels.get(key);
    let is_blank = !labels.contains_key(label::SOURCE);
    let differences = [
        ("owner", differs(label::NAME)),
        ("source", differs(label::SOURCE)),
        ("size", !sizes.allow(existing.size_bytes)),
        ("layout", is_blank && class.layout.is_some_and(|layout| layout != existing.layout)),
        ("encryption", class.is_encrypted.is_some_and(|wanted| wanted != existing.is_encrypted)),
        ("chunk size", is_blank && class.chunk_bytes.is_some_and(|bytes| bytes != existing.chunk_bytes)),
    ];
    match differences.iter().find(|(_, differs)| *differs) {
        Some((property, _)) => {
            fail!(AlreadyExists, "volume {} exists with another {property}", existing.name)
        }
        None => Ok(()),
    }
}

fn describe(volume: &csnap::Volume) -> Volume {
    let source = volume.labels.get(label::SOURCE).cloned().map(|id| {
        if id.contains('@') {
            Source::Snapshot(SnapshotSource { snapshot_id: id })
        } else {
            Source::Volume(VolumeSource { volume_id: id })
        }
    });
    Volume {
        volume_id: volume.name.to_string(),
        capacity_bytes: signed(volume.size_bytes),
        content_source: source.map(|source| VolumeContentSource { r#type: Some(source) }),
        accessible_topology: vec![topology()],
    }
}

pub(crate) fn health(volume_id: String, reason: &str, trouble: Option<String>) -> VolumeHealthResponse {
    let (status, reason) = (volume_health::Status::Inaccessible.into(), reason.to_owned());
    let health_statuses =
        Vec::from_iter(trouble.map(|message| volume_health::Entry { status, reason, message }));
    VolumeHealthResponse { volume_health: Some(VolumeHealth { volume_id, health_statuses }) }
}

pub(crate) fn condition(trouble: Option<String>) -> VolumeCondition {
    VolumeCondition { abnormal: trouble.is_some(), message: trouble.unwrap_or_else(|| "ok".to_owned()) }
}
