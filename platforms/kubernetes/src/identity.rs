//! What the driver says of itself.
//!
//! It has no attach step in the controller. Kubernetes would keep a lost node's attachment for minutes, whereas csnap admits the next
//! node as soon as it has fenced the last.

use bpfman_csi::v1::*;

use crate::driver::Driver;
use crate::error::Result;

impl Driver {
    pub(crate) async fn get_plugin_info(&self, _: GetPluginInfoRequest) -> Result<GetPluginInfoResponse> {
        Ok(GetPluginInfoResponse {
            name: "csnap".to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
            ..Default::default()
        })
    }

    /// Ready also while csnap is down: a restart would not help, and each call names the cause.
    pub(crate) async fn probe(&self, _: ProbeRequest) -> Result<ProbeResponse> {
        Ok(ProbeResponse { ready: Some(true) })
    }

    pub(crate) async fn node_get_info(&self, _: NodeGetInfoRequest) -> Result<NodeGetInfoResponse> {
        Ok(NodeGetInfoResponse { node_id: self.node_id.clone(), ..Default::default() })
    }

    pub(crate) async fn get_plugin_capabilities(
        &self,
        _: GetPluginCapabilitiesRequest,
    ) -> Result<GetPluginCapabilitiesResponse> {
        use plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
        let all = [
            Type::Service(Service { r#type: service::Type::ControllerService.into() }),
            Type::Service(Service { r#type: service::Type::GroupControllerService.into() }),
            Type::VolumeExpansion(VolumeExpansion { r#type: volume_expansion::Type::Online.into() }),
        ];
        Ok(GetPluginCapabilitiesResponse {
            capabilities: all.map(|one| PluginCapability { r#type: Some(one) }).into(),
        })
    }

    pub(crate) async fn controller_get_capabilities(
        &self,
        _: ControllerGetCapabilitiesRequest,
    ) -> Result<ControllerGetCapabilitiesResponse> {
        use controller_service_capability::rpc::Type as Can;
        use controller_service_capability::{Rpc, Type};
        let all = [
            Can::CreateDeleteVolume,
            Can::CloneVolume,
            Can::ExpandVolume,
            Can::GetVolume,
            Can::ListVolumes,
            Can::VolumeCondition,
            Can::GetCapacity,
            Can::CreateDeleteSnapshot,
            Can::ListSnapshots,
            Can::SingleNodeMultiWriter,
        ];
        let wrap =
            |can: Can| ControllerServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: can.into() })) };
        Ok(ControllerGetCapabilitiesResponse { capabilities: all.map(wrap).into() })
    }

    pub(crate) async fn group_controller_get_capabilities(
        &self,
        _: GroupControllerGetCapabilitiesRequest,
    ) -> Result<GroupControllerGetCapabilitiesResponse> {
        use group_controller_service_capability::{Rpc, Type, rpc};
        let only = Type::Rpc(Rpc { r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into() });
        Ok(GroupControllerGetCapabilitiesResponse {
            capabilities: vec![GroupControllerServiceCapability { r#type: Some(only) }],
        })
    }

    pub(crate) async fn node_get_capabilities(
        &self,
        _: NodeGetCapabilitiesRequest,
    ) -> Result<NodeGetCapabilitiesResponse> {
        use node_service_capability::rpc::Type as Can;
        use node_service_capability::{Rpc, Type};
        let all = [
            Can::StageUnstageVolume,
            Can::ExpandVolume,
            Can::GetVolumeStats,
            Can::VolumeCondition,
            Can::SingleNodeMultiWriter,
        ];
        let wrap = |can: Can| NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: can.into() })) };
        Ok(NodeGetCapabilitiesResponse { capabilities: all.map(wrap).into() })
    }
}
