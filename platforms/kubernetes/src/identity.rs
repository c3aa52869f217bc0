//! What the driver says of itself.
//!
//! It has no attach step in the controller. Kubernetes would keep a lost node's attachment for minutes, whereas csnap admits the next
//! node as soon as it has fenced the last.

use crate::csi::plugin_capability::Type;
use crate::csi::*;
use crate::driver::Driver;
use crate::error::Result;

/// Every node that runs the driver gets this label, and every volume requires it. So a pod is scheduled only where csnap runs.
pub(crate) fn topology() -> Topology {
    Topology { segments: [("csnap/available".to_owned(), "true".to_owned())].into() }
}

fn capabilities<const N: usize>(all: [impl Into<i32>; N]) -> Capabilities {
    Capabilities {
        capabilities: all.map(|can| Capability { rpc: Some(Numbered { r#type: can.into() }) }).into(),
    }
}

impl Driver {
    pub(crate) async fn get_plugin_info(&self, _: Empty) -> Result<GetPluginInfoResponse> {
        Ok(GetPluginInfoResponse {
            name: "csnap".to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        })
    }

    /// Ready also while csnap is down: a restart would not help, and each call names the cause.
    pub(crate) async fn probe(&self, _: Empty) -> Result<ProbeResponse> {
        Ok(ProbeResponse { ready: Some(true) })
    }

    pub(crate) async fn node_get_info(&self, _: Empty) -> Result<NodeGetInfoResponse> {
        Ok(NodeGetInfoResponse { node_id: self.node_id.clone(), accessible_topology: Some(topology()) })
    }

    pub(crate) async fn get_plugin_capabilities(&self, _: Empty) -> Result<GetPluginCapabilitiesResponse> {
        let service = |service: PluginService| Type::Service(Numbered { r#type: service.into() });
        let all = [
            service(PluginService::Controller),
            service(PluginService::GroupController),
            service(PluginService::VolumeAccessibilityConstraints),
            Type::VolumeExpansion(Numbered { r#type: Expansion::Online.into() }),
        ];
        Ok(GetPluginCapabilitiesResponse {
            capabilities: all.map(|one| PluginCapability { r#type: Some(one) }).into(),
        })
    }

    pub(crate) async fn controller_get_capabilities(&self, _: Empty) -> Result<Capabilities> {
        use ControllerCan as Can;
        Ok(capabilities([
            Can::CreateDeleteVolume,
            Can::CloneVolume,
            Can::ExpandVolume,
            Can::GetVolume,
            Can::ListVolumes,
            Can::VolumeCondition,
            Can::GetVolumeHealth,
            Can::GetCapacity,
            Can::CreateDeleteSnapshot,
            Can::ListSnapshots,
            Can::SingleNodeMultiWriter,
        ]))
    }

    pub(crate) async fn group_controller_get_capabilities(&self, _: Empty) -> Result<Capabilities> {
        Ok(capabilities([GroupControllerCan::CreateDeleteGetVolumeGroupSnapshot]))
    }

    pub(crate) async fn node_get_capabilities(&self, _: Empty) -> Result<Capabilities> {
        use NodeCan as Can;
        Ok(capabilities([
            Can::StageUnstageVolume,
            Can::ExpandVolume,
            Can::GetVolumeStats,
            Can::VolumeCondition,
            Can::GetVolumeHealth,
            Can::SingleNodeMultiWriter,
        ]))
    }
}
