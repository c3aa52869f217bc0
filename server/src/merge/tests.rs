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
    let (summer, mut sums) = (Summer::of_layer(SOURCE), vec![0; 1023]);
    sums[..4].copy_from_slice(&summer.sums(0, &[9; SIZE]));
    let sums = summer.page(0, &sums);
    for (path, content) in [
        (Layer::head(VOLUME).path(), &[0; SIZE][..]),
        (Layer::head(VOLUME).sums_path(), &[]),
        (VOLUME.written_map_path(), &[]),
        (SOURCE.sums_path(), &sums),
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
    let (chunk, size_bytes, unsummed) = (ChunkSize::MIN, SIZE as u64, BTreeSet::new());
    let job = MergeJob { merge, chunk, size_bytes, pages, ends, unsummed, free_bytes_min };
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

#[test]
fn data_whose_checksums_are_lost_gets_no_new_ones() {
    for (layer, is_removed) in
        [SOURCE, Layer::head(VOLUME)].into_iter().flat_map(|of| [(of, false), (of, true)])
    {
        let disk = disk();
        copy(&disk, 3, 0).expect("nothing is lost yet");
        let (storage, path) = (disk.storage(SimNode(1)), layer.sums_path());
        run(async {
            match is_removed {
                true => storage.unlink(&path).await,
                false => storage.set_len(&storage.open(&path, Access::ReadWrite).await?, 0).await,
            }
        })
        .expect("the disk is well");
        let failure = copy(&disk, 2, 0).expect_err("the data may be damaged");
        assert!(matches!(failure.cause, Cause::ChecksumsLost) && failure.layer == layer, "{failure}");
    }
}
