//! The controller's calls for volumes.

use bpfman_csi::v1::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use bpfman_csi::v1::*;
use csnap::{DeleteOptions, Layout, Name, Target, VolumeOptions};
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::label::RESERVED;

use crate::driver::{Driver, label, live};
use crate::error::{Result, fail, found};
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
        let options = VolumeOptions::new().labels(labels.clone());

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
                Some(self.take_temporary(&request::volume_id(id)?, &format!("clone-{name}")).await?)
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

    /// The volume goes to the trash. A snapshot that anyone asked for must outlive it, so then a clone of its last state goes there instead.
    pub(crate) async fn delete_volume(&self, request: DeleteVolumeRequest) -> Result<DeleteVolumeResponse> {
        let Ok(name) = required("the volume's id", &request.volume_id)?.parse::<Name>() else {
            return Ok(DeleteVolumeResponse {});
        };
        let _turn = self.begin([&name])?;
        let hash = blake3::hash(name.as_str().as_bytes()).to_hex();
        let stand_in = Name::new(format!("csi-deleting-{}", &hash[..32])).expect("digits and letters");
        if let Some(volume) = found(self.cluster.volume(&name).await)? {
            self.check_deletable(&volume).await?;
            // An interrupted call has left it, and the volume may have been written since.
            self.cluster.delete_volume(&stand_in, &DeleteOptions::new().now(true).if_exists(true)).await?;
            self.delete_leaving(&volume, &stand_in).await?;
        }
        if found(self.cluster.rename_volume(&stand_in, &name).await)?.is_some() {
            found(self.cluster.delete_volume(&name, &DeleteOptions::new().recursive(true)).await)?;
        }
        Ok(DeleteVolumeResponse {})
    }

    async fn delete_leaving(&self, volume: &csnap::Volume, stand_in: &Name) -> Result<()> {
        let (name, has_trash) = (&volume.name, !self.cluster.trash_period(None).await?.is_zero());
        let snapshots =
            self.cluster.snapshots(Some(name)).await?.into_iter().filter(|snapshot| !snapshot.is_deleted);
        let (mut incidental, wanted): (Vec<_>, Vec<_>) = snapshots.partition(goes_with_its_volume);
        let goes_whole = has_trash && wanted.is_empty();
        incidental.retain(|snapshot| !goes_whole || snapshot.labels.contains_key(label::TEMPORARY));
        self.delete_all(&incidental).await?;
        if has_trash && !goes_whole {
            let (last, mut labels) = (self.take_temporary(name, "last").await?.target, volume.labels.clone());
            labels.retain(|key, _| !key.starts_with(RESERVED));
            self.cluster.clone_snapshot_with(&last, stand_in, &VolumeOptions::new().labels(labels)).await?;
            let limits = self.cluster.limit(name, None, None).await?;
            self.cluster.limit(stand_in, limits.iops, limits.bytes_per_second).await?;
            self.delete_temporary(&last).await?;
        }
        // Without the trash, a recursive delete would destroy a snapshot that has been created since the list.
        let options = DeleteOptions::new().recursive(goes_whole).keep_snapshots(!wanted.is_empty());
        found(self.cluster.delete_volume(name, &options).await).map(drop)
    }

    /// Before any snapshot is deleted.
    async fn check_deletable(&self, volume: &csnap::Volume) -> Result<()> {
        let name = &volume.name;
        if !volume.labels.contains_key(label::NAME) {
            fail!(FailedPrecondition, "Kubernetes did not create {name}; delete it with csnap volume delete");
        }
        // csnap itself fences a lost node, or says why it cannot.
        if let Some(writer) = volume.writers().find(|writer| writer.is_present) {
            fail!(FailedPrecondition, "{name} is attached on node {}", writer.node);
        }
        self.cluster.check_unreserved(name).await?;
        if self.cluster.holds().await?.contains_key(&live(name)) {
            fail!(FailedPrecondition, "{name} is held; see csnap volume show {name}");
        }
        Ok(())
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
        let ValidateVolumeCapabilitiesRequest { volume_id, volume_capabilities, .. } = request;
        if volume_capabilities.is_empty() {
            fail!(InvalidArgument, "the volume's capabilities are missing");
        }
        self.cluster.volume(&request::volume_id(&volume_id)?).await?;
        let refusal = Access::parse_all(&volume_capabilities).err();
        let confirmed =
            validate_volume_capabilities_response::Confirmed { volume_capabilities, ..Default::default() };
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
        let volume_condition = Some(condition(volume.blocked.clone()));
        let status = controller_get_volume_response::VolumeStatus { volume_condition, ..Default::default() };
        Ok(ControllerGetVolumeResponse { volume: Some(describe(&volume)), status: Some(status) })
    }

    pub(crate) async fn list_volumes(&self, request: ListVolumesRequest) -> Result<ListVolumesResponse> {
        use list_volumes_response::{Entry, VolumeStatus};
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
            status: Some(VolumeStatus { volume_condition: Some(condition(blocked)), ..Default::default() }),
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
            minimum_volume_size: None,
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
        ("chunk size", is_blank && class.chunk_bytes.is_some_and(|bytes| bytes != existing.chunk_bytes)),
    ];
    match differences.iter().find(|(_, differs)| *differs) {
        Some((property, _)) => {
            fail!(AlreadyExists, "volume {} exists with another {property}", existing.name)
        }
        None => Ok(()),
    }
}

/// Nothing else would ever delete the snapshots of a schedule, or those of an interrupted call.
fn goes_with_its_volume(snapshot: &csnap::Snapshot) -> bool {
    let Target { snapshot: name, .. } = &snapshot.target;
    let time = name.as_ref().and_then(|name| name.as_str().strip_prefix("auto-"));
    let is_scheduled = time.is_some_and(|time| time.bytes().take_while(u8::is_ascii_digit).count() == 8);
    !snapshot.is_held
        && (is_scheduled
            && snapshot.labels.keys().all(|key| key.starts_with("csnap/keep/") || key == "csnap/restored")
            || snapshot.labels.contains_key(label::TEMPORARY))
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
        ..Default::default()
    }
}

pub(crate) fn condition(trouble: Option<String>) -> VolumeCondition {
    VolumeCondition { abnormal: trouble.is_some(), message: trouble.unwrap_or_else(|| "ok".to_owned()) }
}
