//! The controller, over gRPC, on a real cluster. The node's calls need kernel devices, and `tests/kubernetes/kubelet` covers them.
#![cfg(test)]

#[allow(dead_code)]
#[path = "../../src/csi.rs"]
mod csi;
mod lab;

use std::time::Duration;

use tonic::Code;

use self::csi::volume_capability::access_mode::Mode;
use self::csi::*;
use self::lab::{Lab, access, answer, blank, bytes, clone, until};

const MIB: i64 = 1 << 20;

fn of_class(parameters: &[(&str, &str)]) -> CreateVolumeRequest {
    let parameters = parameters.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
    CreateVolumeRequest { parameters, ..blank("v", MIB) }
}

#[tokio::test]
async fn a_volume_is_created_once_as_its_class_says_and_never_shrinks() {
    let lab = Lab::start().await;
    let request =
        of_class(&[("iops", "500"), ("bandwidth", "10Mi"), ("csi.storage.k8s.io/pvc/name", "data")]);
    assert_eq!(lab.create(request.clone()).await.unwrap(), lab.create(request).await.unwrap());
    let volume = lab.cluster.volume_with_usage(&"v".parse().unwrap()).await.unwrap();
    assert_eq!(
        volume.limits.map(|limits| (limits.iops, limits.bytes_per_second)),
        Some((Some(500), Some(10 << 20)))
    );
    assert!(volume.layout == csnap::Layout::Thin && volume.labels["kubernetes/pvc"] == "data");
    let asked = ControllerGetVolumeRequest { volume_id: "v".into() };
    let health = answer(lab.controller().controller_get_volume_health(asked).await).unwrap().volume_health;
    assert_eq!(health, Some(VolumeHealth { volume_id: "v".into(), health_statuses: Vec::new() }));
    for other in [
        blank("v", 2 * MIB),
        clone("v", MIB, "demo"),
        of_class(&[("layout", "in-place")]),
        blank("demo", MIB),
    ] {
        assert_eq!(lab.create(other).await, Err(Code::AlreadyExists));
    }
    for required in [5_000_000, MIB] {
        let request =
            ControllerExpandVolumeRequest { volume_id: "v".into(), capacity_range: bytes(required, 0) };
        assert_eq!(
            answer(lab.controller().controller_expand_volume(request).await).unwrap().capacity_bytes,
            5_001_216
        );
    }
    let readers = access(Some("ext4"), Mode::MultiNodeReaderOnly);
    lab.create(CreateVolumeRequest { volume_capabilities: readers, ..clone("readers", MIB, "v") })
        .await
        .unwrap();
    lab.delete("readers").await.unwrap();
    let small_xfs = CreateVolumeRequest {
        volume_capabilities: access(Some("xfs"), Mode::SingleNodeWriter),
        ..blank("../ü x", MIB)
    };
    assert_eq!(lab.create(small_xfs).await.unwrap().capacity_bytes, 300 * MIB);

    let list = async |starting_token| {
        answer(lab.controller().list_volumes(ListVolumesRequest { max_entries: 1, starting_token }).await)
            .unwrap()
    };
    let last = list(list(String::new()).await.next_token).await;
    assert!(last.entries[0].volume.as_ref().unwrap().volume_id == "v" && last.next_token.is_empty());
    assert!(
        answer(lab.controller().get_capacity(GetCapacityRequest::default()).await)
            .unwrap()
            .available_capacity
            > 0
    );
}

#[tokio::test]
async fn a_refused_create_leaves_nothing() {
    let lab = Lab::start().await;
    let mounted =
        |name, mode| CreateVolumeRequest { volume_capabilities: access(Some(name), mode), ..blank("v", MIB) };
    for (request, code) in [
        (mounted("ext4", Mode::MultiNodeMultiWriter), Code::InvalidArgument),
        (mounted("ntfs", Mode::SingleNodeWriter), Code::InvalidArgument),
        (of_class(&[("iosp", "5")]), Code::InvalidArgument),
        (of_class(&[("chunk", "5K")]), Code::InvalidArgument),
        (blank("v", -1), Code::InvalidArgument),
        (blank("v", i64::MAX), Code::OutOfRange),
        (clone("v", MIB, "demo@none"), Code::NotFound),
        (clone("v", MIB, "none"), Code::NotFound),
        (
            CreateVolumeRequest { capacity_range: bytes(MIB, MIB), ..clone("v", MIB, "demo") },
            Code::OutOfRange,
        ),
    ] {
        assert_eq!(lab.create(request.clone()).await, Err(code), "{request:?}");
    }
    assert!(lab.snapshots().await.is_empty() && lab.cluster.volumes().await.unwrap().len() == 1);
}

#[tokio::test]
async fn volumes_snapshots_and_clones_are_deleted_in_any_order() {
    let lab = Lab::start().await;
    lab.create(blank("v", MIB)).await.unwrap();
    lab.write("v", 1).await;
    let snapshot = lab.snapshot("v", "s").await.unwrap();
    assert_eq!(lab.snapshot("demo", "s").await, Err(Code::AlreadyExists));
    lab.write("v", 2).await;
    lab.create(clone("copy", MIB, "v")).await.unwrap();
    lab.delete("v").await.unwrap();
    assert_eq!(lab.snapshot("v", "s").await.unwrap(), snapshot);
    lab.csnap("volume create v --size 1M");
    lab.csnap("snapshot create v@s");
    assert_eq!(
        lab.create(clone("restored", 2 * MIB, &snapshot.snapshot_id)).await.unwrap().capacity_bytes,
        2 * MIB
    );
    lab.delete(&snapshot.snapshot_id).await.unwrap();
    assert_eq!([lab.read("restored").await, lab.read("copy").await], [1, 2]);
    lab.csnap("volume delete v --recursive --now");
    for id in ["v", "v@s", "restored", "copy", "copy", "no such id"] {
        lab.delete(id).await.unwrap();
    }
    lab.assert_nothing_is_orphaned().await;
}

#[tokio::test]
async fn a_delete_spares_what_others_own_or_use() {
    let mut lab = Lab::start().await;
    lab.create(blank("v", MIB)).await.unwrap();
    lab.csnap("snapshot create v@mine");
    lab.csnap("schedule set v --every 1s --keep 1000");
    until("the schedule has run", async || lab.snapshots().await.len() > 1).await;
    lab.csnap("schedule set v --every 366d --keep 1000");
    let disk = lab.cluster.open(&"v".parse().unwrap()).await.unwrap();
    for id in ["demo", "v@mine", "v"] {
        assert_eq!(lab.delete(id).await, Err(Code::FailedPrecondition), "{id}");
    }
    assert!(lab.snapshots().await.len() > 1);
    disk.close().await.unwrap();
    until("it is deleted", async || lab.delete("v").await.is_ok()).await;
    lab.csnap("trash empty");
    lab.sweep_until(&["mine"]).await;
    lab.stop_cluster();
    assert_eq!([lab.delete("v").await, lab.delete("v@s").await], [Err(Code::Unavailable); 2]);
}

#[tokio::test]
async fn a_group_snapshot_comes_and_goes_as_a_whole() {
    let lab = Lab::start().await;
    let take = async |volumes: &[&str]| {
        let source_volume_ids = volumes.iter().map(ToString::to_string).collect();
        let request =
            CreateVolumeGroupSnapshotRequest { name: "g".into(), source_volume_ids, ..Default::default() };
        answer(lab.groups().create_volume_group_snapshot(request).await)
            .map(|taken| taken.group_snapshot.unwrap())
    };
    let delete = async |ids: &[&str]| {
        let snapshot_ids = ids.iter().map(ToString::to_string).collect();
        let request = GroupSnapshotRequest { group_snapshot_id: "g".into(), snapshot_ids };
        answer(lab.groups().delete_volume_group_snapshot(request).await).map(drop)
    };
    lab.create(blank("a", MIB)).await.unwrap();
    assert_eq!(take(&["a", "b"]).await, Err(Code::NotFound));
    lab.create(blank("b", MIB)).await.unwrap();
    let group = take(&["b", "a"]).await.unwrap();
    assert_eq!([lab.delete("a").await, lab.delete("b").await], [Ok(()); 2]);
    assert_eq!([take(&["a", "b"]).await, take(&["a"]).await], [Ok(group), Err(Code::AlreadyExists)]);
    assert_eq!([lab.delete("a@g").await, delete(&["a@g"]).await], [Err(Code::InvalidArgument); 2]);
    assert_eq!([delete(&["a@g", "b@g"]).await, delete(&["a@g", "b@g"]).await], [Ok(()); 2]);
    lab.assert_nothing_is_orphaned().await;
}

#[tokio::test]
async fn concurrent_and_interrupted_clones_are_completed_by_repeating_them() {
    let mut lab = Lab::start().await;
    lab.create(blank("v", MIB)).await.unwrap();
    for round in 1..=16 {
        lab.write("v", round).await;
        let request = clone(&format!("c{round}"), MIB, "v");
        let calls = futures_util::future::join_all([(); 3].map(|()| lab.create(request.clone())));
        let _ = tokio::time::timeout(Duration::from_millis(u64::from(round).pow(2) / 2), calls).await;
        lab.restart_driver().await;
        until("the clone exists", async || lab.create(request.clone()).await.is_ok()).await;
        assert_eq!(lab.read(&request.name).await, round);
        assert_eq!(lab.snapshots().await, [""; 0]);
        lab.delete(&request.name).await.unwrap();
    }
    lab.delete("v").await.unwrap();
    lab.assert_nothing_is_orphaned().await;
}

#[tokio::test]
async fn a_class_names_its_pool_and_the_ids_remember_it() {
    let lab = Lab::with_pool("ssd").await;
    let in_ssd =
        |request| CreateVolumeRequest { parameters: [("pool".into(), "ssd".into())].into(), ..request };
    assert_eq!(lab.create(blank("v", MIB)).await.unwrap().volume_id, "v");
    assert_eq!(lab.create(in_ssd(blank("v", MIB))).await.unwrap().volume_id, "ssd/v");
    assert_eq!(lab.create(of_class(&[("pool", "none")])).await, Err(Code::Unavailable));
    let snapshot = lab.snapshot("ssd/v", "s").await.unwrap();
    assert_eq!([&snapshot.snapshot_id, &snapshot.source_volume_id], ["ssd/v@s", "ssd/v"]);
    assert_eq!(lab.create(clone("c", MIB, "ssd/v@s")).await, Err(Code::InvalidArgument));
    lab.create(in_ssd(clone("c", MIB, "ssd/v@s"))).await.unwrap();
    lab.delete("ssd/v").await.unwrap();
    let listed = answer(lab.controller().list_volumes(ListVolumesRequest::default()).await).unwrap().entries;
    assert_eq!(
        Vec::from_iter(listed.into_iter().map(|entry| entry.volume.unwrap().volume_id)),
        ["ssd/c", "v"]
    );
}

#[tokio::test]
async fn a_class_encrypts_its_volumes() {
    let lab = Lab::start().await;
    lab.create(of_class(&[("encrypted", "true")])).await.unwrap_err();
    let copy = tempfile::tempdir().unwrap();
    lab.cluster.create_master_key(&copy.path().join("key"), "correct horse").await.unwrap();
    lab.create(of_class(&[("encrypted", "true")])).await.unwrap();
    assert!(lab.cluster.volume(&"v".parse().unwrap()).await.unwrap().is_encrypted);
    lab.write("v", 1).await;
    assert_eq!(lab.read("v").await, 1);
    lab.create(of_class(&[("encrypted", "false")])).await.unwrap_err();
}

#[tokio::test]
async fn a_deleted_claim_comes_back_from_the_trash_whether_or_not_it_had_snapshots() {
    let mut lab = Lab::start().await;
    lab.create(of_class(&[("iops", "500")])).await.unwrap();
    lab.csnap("snapshot create v@auto-20300101-000000");
    lab.delete("v").await.unwrap();
    lab.csnap("volume undelete v");
    assert_eq!(lab.snapshots().await, ["auto-20300101-000000"]);

    lab.write("v", 1).await;
    let snapshot = lab.snapshot("v", "s").await.unwrap();
    lab.write("v", 2).await;
    let repository = tempfile::tempdir().unwrap();
    lab.csnap(&format!("repo init r {} --no-encryption", repository.path().display()));
    lab.csnap("schedule set v --every 366d --keep 7 --backup-to r");
    // The chart hides the repositories from the driver.
    std::fs::remove_file(lab.cluster.dir().join("repos/r.toml")).unwrap();
    lab.delete("v").await.unwrap();
    lab.delete(&snapshot.snapshot_id).await.unwrap();
    lab.restart_driver().await;
    lab.csnap("volume undelete v");
    assert_eq!(lab.cluster.schedules().await.unwrap()[0].rule.keep, 7);
    assert!(lab.snapshots().await.contains(&"auto-20300101-000000".to_owned()));
    assert_eq!(lab.read("v").await, 2);
    assert_eq!(lab.cluster.limit(&"v".parse().unwrap(), None, None).await.unwrap().iops, Some(500));
    lab.delete("v").await.unwrap();
    lab.csnap("trash empty");
    lab.sweep_until(&[]).await;
    lab.assert_nothing_is_orphaned().await;
}
