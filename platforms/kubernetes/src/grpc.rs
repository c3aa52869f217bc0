//! Routes each gRPC call to the method of the same name.

use std::path::Path;

use tokio::net::UnixListener;
use tonic::{Request, Response, Status};

use crate::csi::controller_server::{Controller, ControllerServer};
use crate::csi::group_controller_server::{GroupController, GroupControllerServer};
use crate::csi::identity_client::IdentityClient;
use crate::csi::identity_server::{Identity, IdentityServer};
use crate::csi::node_server::{Node, NodeServer};
use crate::csi::*;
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

/// Fails unless a driver answers on the socket.
pub(crate) async fn probe(socket: &Path) -> anyhow::Result<()> {
    IdentityClient::connect(format!("unix://{}", socket.display())).await?.probe(Empty {}).await?;
    Ok(())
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
    ($service:ident { $($call:ident($request:ty) -> $response:ty;)* }) => {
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
        }
    };
}

route!(Identity {
    get_plugin_info(Empty) -> GetPluginInfoResponse;
    get_plugin_capabilities(Empty) -> GetPluginCapabilitiesResponse;
    probe(Empty) -> ProbeResponse;
});

route!(Controller {
    controller_get_capabilities(Empty) -> Capabilities;
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse;
    delete_volume(DeleteVolumeRequest) -> Empty;
    controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse;
    controller_get_volume(ControllerGetVolumeRequest) -> ControllerGetVolumeResponse;
    controller_get_volume_health(ControllerGetVolumeRequest) -> VolumeHealthResponse;
    validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse;
    list_volumes(ListVolumesRequest) -> ListVolumesResponse;
    get_capacity(GetCapacityRequest) -> GetCapacityResponse;
    create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse;
    delete_snapshot(DeleteSnapshotRequest) -> Empty;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse;
});

route!(GroupController {
    group_controller_get_capabilities(Empty) -> Capabilities;
    create_volume_group_snapshot(CreateVolumeGroupSnapshotRequest) -> GroupSnapshotResponse;
    delete_volume_group_snapshot(GroupSnapshotRequest) -> Empty;
    get_volume_group_snapshot(GroupSnapshotRequest) -> GroupSnapshotResponse;
});

route!(Node {
    node_get_capabilities(Empty) -> Capabilities;
    node_get_info(Empty) -> NodeGetInfoResponse;
    node_stage_volume(NodeStageVolumeRequest) -> Empty;
    node_unstage_volume(NodeUnstageVolumeRequest) -> Empty;
    node_publish_volume(NodePublishVolumeRequest) -> Empty;
    node_unpublish_volume(NodeUnpublishVolumeRequest) -> Empty;
    node_expand_volume(NodeExpandVolumeRequest) -> NodeExpandVolumeResponse;
    node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse;
    node_get_volume_health(NodeGetVolumeHealthRequest) -> VolumeHealthResponse;
});
