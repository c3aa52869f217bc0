//! Routes each gRPC call to the method of the same name.

use bpfman_csi::v1::controller_server::{Controller, ControllerServer};
use bpfman_csi::v1::group_controller_server::{GroupController, GroupControllerServer};
use bpfman_csi::v1::identity_server::{Identity, IdentityServer};
use bpfman_csi::v1::node_server::{Node, NodeServer};
use bpfman_csi::v1::*;
use tokio::net::UnixListener;
use tonic::{Request, Response, Status};

use crate::driver::Driver;
use crate::error;

struct Services(Driver);

pub(crate) async fn serve(listener: UnixListener, driver: Driver) -> Result<(), tonic::transport::Error> {
    let connections =
        futures_util::stream::poll_fn(|cx| listener.poll_accept(cx).map_ok(|(stream, _)| stream).map(Some));
    tonic::transport::Server::builder()
        .add_service(IdentityServer::new(Services(driver.clone())))
        .add_service(ControllerServer::new(Services(driver.clone())))
        .add_service(GroupControllerServer::new(Services(driver.clone())))
        .add_service(NodeServer::new(Services(driver)))
        .serve_with_incoming(connections)
        .await
}

/// Completes a call even if its caller gives up, so that no step of it can overtake a later call.
async fn complete<T: Send + 'static>(
    name: &'static str,
    call: impl Future<Output = error::Result<T>> + Send + 'static,
) -> Result<Response<T>, Status> {
    let logged = async move {
        call.await.map_err(|error| {
            tracing::warn!("{name}: {}", error.message);
            if error.needs_restart {
                std::process::exit(1);
            }
            Status::new(error.code, error.message)
        })
    };
    tokio::spawn(logged).await.map_err(|panic| Status::internal(panic.to_string()))?.map(Response::new)
}

macro_rules! route {
    ($service:ident { $($call:ident($request:ty) -> $response:ty;)* } $(without { $($absent:ident($asked:ty) -> $answer:ty;)* })?) => {
        #[tonic::async_trait]
        impl $service for Services {
            $(async fn $call(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let (driver, mut request) = (self.0.clone(), request.into_inner());
                let call = async move {
                    let driver = driver.route(&mut request)?;
                    Ok(driver.qualified(driver.$call(request).await?))
                };
                complete(stringify!($call), Box::pin(call)).await
            })*
            $($(async fn $absent(&self, _: Request<$asked>) -> Result<Response<$answer>, Status> {
                Err(Status::unimplemented("csnap does not announce this capability"))
            })*)?
        }
    };
}

route!(Identity {
    get_plugin_info(GetPluginInfoRequest) -> GetPluginInfoResponse;
    get_plugin_capabilities(GetPluginCapabilitiesRequest) -> GetPluginCapabilitiesResponse;
    probe(ProbeRequest) -> ProbeResponse;
});

route!(Controller {
    controller_get_capabilities(ControllerGetCapabilitiesRequest) -> ControllerGetCapabilitiesResponse;
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse;
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse;
    controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse;
    controller_get_volume(ControllerGetVolumeRequest) -> ControllerGetVolumeResponse;
    validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse;
    list_volumes(ListVolumesRequest) -> ListVolumesResponse;
    get_capacity(GetCapacityRequest) -> GetCapacityResponse;
    create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse;
    delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse;
} without {
    controller_publish_volume(ControllerPublishVolumeRequest) -> ControllerPublishVolumeResponse;
    controller_unpublish_volume(ControllerUnpublishVolumeRequest) -> ControllerUnpublishVolumeResponse;
    controller_modify_volume(ControllerModifyVolumeRequest) -> ControllerModifyVolumeResponse;
});

route!(GroupController {
    group_controller_get_capabilities(GroupControllerGetCapabilitiesRequest) -> GroupControllerGetCapabilitiesResponse;
    create_volume_group_snapshot(CreateVolumeGroupSnapshotRequest) -> CreateVolumeGroupSnapshotResponse;
    delete_volume_group_snapshot(DeleteVolumeGroupSnapshotRequest) -> DeleteVolumeGroupSnapshotResponse;
    get_volume_group_snapshot(GetVolumeGroupSnapshotRequest) -> GetVolumeGroupSnapshotResponse;
});

route!(Node {
    node_get_capabilities(NodeGetCapabilitiesRequest) -> NodeGetCapabilitiesResponse;
    node_get_info(NodeGetInfoRequest) -> NodeGetInfoResponse;
    node_stage_volume(NodeStageVolumeRequest) -> NodeStageVolumeResponse;
    node_unstage_volume(NodeUnstageVolumeRequest) -> NodeUnstageVolumeResponse;
    node_publish_volume(NodePublishVolumeRequest) -> NodePublishVolumeResponse;
    node_unpublish_volume(NodeUnpublishVolumeRequest) -> NodeUnpublishVolumeResponse;
    node_expand_volume(NodeExpandVolumeRequest) -> NodeExpandVolumeResponse;
    node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse;
});
