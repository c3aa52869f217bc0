use csnap_proto::{Chunk, ChunkRange, VolumeId};
use csnap_storage::sim::executor::run;
use csnap_storage::sim::{SimDisk, SimNode};
use csnap_storage::written::{self, REGION_BYTES};
use csnap_storage::{Capabilities, lengths};

use super::*;

const VOLUME: VolumeId = VolumeId(7);
const SOURCE: Layer = Layer { volume: VOLUME, epoch: Epoch(2) };
const SIZE: usize = 4 * BLOCK_BYTES;

/// Storage without holes, with an empty head file and a full layer.
fn disk() -> SimDisk {
    let (disk, mut can) = (SimDisk::new(1), Capabilities::NONE);
    can.free_space = true;
    disk.set_capabilities(can);
    disk.set_capacity(Some(1 << 30));
    for (path, content) in [
        (Layer::head(VOLUME).path(), &[0; SIZE][..]),
        (VOLUME.written_map_path(), &[]),
        (SOURCE.path(), &[9; SIZE]),
        (lengths::path(SOURCE), &[0; SIZE / 512]),
    ] {
        disk.put_file(&path, content).expect("a fresh disk");
    }
    disk
}

/// Copies the layer's last live chunk to the head file.
fn copy(disk: &SimDisk, chunk: u64, free_bytes_min: u64) -> Result<(), MergeFailure> {
    let merge =
        Merge { target: Layer::head(VOLUME), runs: vec![(SOURCE.epoch, ChunkRange::one(Chunk(chunk)))] };
    let (pages, ends) = ([(0, true)].into(), vec![(SOURCE, (chunk + 1) * BLOCK)]);
    let job = MergeJob { merge, chunk: ChunkSize::MIN, size_bytes: SIZE as u64, pages, ends, free_bytes_min };
    run(job.run(&disk.storage(SimNode(1)), Broken::default()))
}

#[test]
fn a_merge_that_runs_out_of_space_holds_nothing_twice() {
    let disk = disk();
    copy(&disk, 3, 0).expect("there is space");
    assert_eq!(copy(&disk, 2, u64::MAX).expect_err("there is none").stall(), lack_of_space());
    assert_eq!(disk.peek(&SOURCE.path()).expect("it stays").len(), 3 * BLOCK_BYTES);
    copy(&disk, 2, 0).expect("the shorter layer is not taken for damaged");
    copy(&disk, 2, u64::MAX).expect("an overwrite needs no space");
}

#[test]
fn the_written_region_map_covers_what_was_merged() {
    let disk = disk();
    copy(&disk, 3, 0).expect("there is space");
    let regions = run(written::load(&disk.storage(SimNode(1)), &VOLUME.written_map_path(), SIZE as u64));
    assert_eq!(regions.expect("the disk is well").and_then(|mut all| all.pop()), Some(0..REGION_BYTES));
}

#[test]
fn the_lost_end_of_a_truncated_layer_is_not_copied_as_zeros() {
    let disk = disk();
    let storage = disk.storage(SimNode(1));
    run(async { storage.set_len(&storage.open(&SOURCE.path(), Access::ReadWrite).await?, BLOCK).await })
        .expect("the disk is well");
    assert!(matches!(copy(&disk, 3, 0), Err(MergeFailure { layer: SOURCE, cause: Cause::Truncated })));
}
