//! A real cluster and a real driver, and short forms of the requests.

#![allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use csnap::Cluster;
use csnap_processes::cluster::{Cluster as Launched, binary};
use rustix::process::{Pid, Signal, kill_process};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use crate::csi::controller_client::ControllerClient;
use crate::csi::group_controller_client::GroupControllerClient;
use crate::csi::volume_capability::access_mode::Mode;
use crate::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use crate::csi::volume_content_source::{SnapshotSource, Type, VolumeSource};
use crate::csi::*;

const DRIVER: &str = env!("CARGO_BIN_EXE_csnap-csi");

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

pub(crate) struct Lab {
    pub(crate) cluster: Cluster,
    driver: Option<(Process, Channel)>,
    /// Runs the daemons of a trial cluster, or of an installed host.
    up: Option<Launched>,
    supervisor: Option<Process>,
    dir: tempfile::TempDir,
}

pub(crate) async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), waiting).await.expect(what);
}

pub(crate) fn answer<T>(result: Result<tonic::Response<T>, tonic::Status>) -> Result<T, Code> {
    result.map(tonic::Response::into_inner).map_err(|status| status.code())
}

impl Lab {
    pub(crate) async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let up = Launched::start(1);
        let mut lab =
            Self { cluster: Cluster::new(up.data()), driver: None, up: Some(up), supervisor: None, dir };
        lab.restart_driver().await;
        lab
    }

    /// An installed host, on a loopback address of its own.
    pub(crate) async fn with_pool(name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (root, [.., high, low]) = (dir.path().display().to_string(), std::process::id().to_be_bytes());
        std::fs::create_dir_all(dir.path().join("etc/csnap")).unwrap();
        let mut lab = Self {
            cluster: Cluster::new(dir.path().join("run/csnap")),
            driver: None,
            up: None,
            supervisor: None,
            dir,
        };
        lab.supervisor = Some(Process(lab.command(&format!("cluster supervise {root}")).spawn().unwrap()));
        lab.csnap(&format!("cluster init --pool {root}/first --out {root}/ca n1=127.77.{high}.{low}"));
        lab.csnap(&format!("cluster install {root}/ca/n1.bundle --root {root}"));
        lab.csnap(&format!("pool add {name} --pool {root}/{name}"));
        lab.restart_driver().await;
        lab
    }

    /// The driver finishes no call when it is stopped.
    pub(crate) async fn restart_driver(&mut self) {
        self.driver = None;
        assert!(!self.probe());
        let mut command = Command::new(DRIVER);
        command.args(["--endpoint", &self.endpoint(), "--node-id", "n1", "--dir"]).arg(self.cluster.dir());
        let process = Process(command.spawn().unwrap());
        until("the driver listens", async || self.probe()).await;
        self.driver =
            Some((process, Endpoint::from_shared(self.endpoint()).unwrap().connect().await.unwrap()));
    }

    fn endpoint(&self) -> String {
        format!("unix://{}/csi.sock", self.dir.path().display())
    }

    fn probe(&self) -> bool {
        Command::new(DRIVER)
            .args(["--probe", "--endpoint", &self.endpoint()])
            .output()
            .unwrap()
            .status
            .success()
    }

    pub(crate) fn stop_cluster(&mut self) {
        self.up.as_mut().expect("a trial cluster").down();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary());
        command.arg("--dir").arg(self.cluster.dir()).args(line.split(' ')).stdout(Stdio::null());
        command
    }

    pub(crate) fn csnap(&self, line: &str) {
        assert!(self.command(line).status().unwrap().success(), "{line}");
    }

    pub(crate) fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.driver.as_ref().unwrap().1.clone())
    }

    pub(crate) fn groups(&self) -> GroupControllerClient<Channel> {
        GroupControllerClient::new(self.driver.as_ref().unwrap().1.clone())
    }

    pub(crate) async fn create(&self, request: CreateVolumeRequest) -> Result<Volume, Code> {
        Ok(answer(self.controller().create_volume(request).await)?.volume.unwrap())
    }

    pub(crate) async fn delete(&self, id: &str) -> Result<(), Code> {
        if id.contains('@') {
            let request = DeleteSnapshotRequest { snapshot_id: id.into() };
            return answer(self.controller().delete_snapshot(request).await).map(drop);
        }
        answer(self.controller().delete_volume(DeleteVolumeRequest { volume_id: id.into() }).await).map(drop)
    }

    pub(crate) async fn snapshot(&self, volume: &str, name: &str) -> Result<Snapshot, Code> {
        let request = CreateSnapshotRequest {
            source_volume_id: volume.into(),
            name: name.into(),
            ..Default::default()
        };
        Ok(answer(self.controller().create_snapshot(request).await)?.snapshot.unwrap())
    }

    pub(crate) async fn write(&self, volume: &str, byte: u8) {
        let disk = self.cluster.open(&volume.parse().unwrap()).await.unwrap();
        disk.write(0, vec![byte]).await.unwrap();
        disk.close().await.unwrap();
    }

    pub(crate) async fn read(&self, volume: &str) -> u8 {
        let disk = self.cluster.open(&volume.parse().unwrap()).await.unwrap();
        let byte = disk.read(0, 1).await.unwrap()[0];
        disk.close().await.unwrap();
        byte
    }

    /// The names of all snapshots that are not deleted, without their volumes.
    pub(crate) async fn snapshots(&self) -> Vec<String> {
        let all = self.cluster.snapshots(None).await.unwrap().into_iter();
        all.filter(|snapshot| !snapshot.is_deleted)
            .map(|snapshot| snapshot.target.snapshot.unwrap().to_string())
            .collect()
    }

    /// The driver sweeps when it starts.
    pub(crate) async fn sweep_until(&mut self, left: &[&str]) {
        let is_purged = async || {
            let all = self.cluster.snapshots(None).await.unwrap();
            !all.iter().any(|snapshot| snapshot.is_deleted)
        };
        until("the trash is purged", is_purged).await;
        self.restart_driver().await;
        until("the driver has swept", async || self.snapshots().await == left).await;
    }

    pub(crate) async fn assert_nothing_is_orphaned(&self) {
        self.csnap("trash empty");
        until("only demo is left", async || self.cluster.volumes().await.unwrap().len() == 1).await;
    }
}

/// `None` is a raw device.
pub(crate) fn access(file_system: Option<&str>, mode: Mode) -> Vec<VolumeCapability> {
    let mount = |name: &str| AccessType::Mount(MountVolume { fs_type: name.into(), ..Default::default() });
    let access_type = Some(file_system.map_or(AccessType::Block(BlockVolume {}), mount));
    vec![VolumeCapability { access_type, access_mode: Some(AccessMode { mode: mode.into() }) }]
}

pub(crate) fn bytes(required_bytes: i64, limit_bytes: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes, limit_bytes })
}

pub(crate) fn blank(name: &str, required_bytes: i64) -> CreateVolumeRequest {
    let volume_capabilities = access(None, Mode::MultiNodeMultiWriter);
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: bytes(required_bytes, 0),
        volume_capabilities,
        ..Default::default()
    }
}

pub(crate) fn clone(name: &str, required_bytes: i64, id: &str) -> CreateVolumeRequest {
    let source = if id.contains('@') {
        Type::Snapshot(SnapshotSource { snapshot_id: id.into() })
    } else {
        Type::Volume(VolumeSource { volume_id: id.into() })
    };
    CreateVolumeRequest {
        volume_content_source: Some(VolumeContentSource { r#type: Some(source) }),
        ..blank(name, required_bytes)
    }
}
