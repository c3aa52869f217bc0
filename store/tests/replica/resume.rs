//! Resyncs that are interrupted, or that chase busy guests.

use csnap_storage::replicated::protocol::{Change, FileId};
use csnap_storage::sim::{Rng, SimDisk};
use csnap_store::core::Input;
use csnap_store::disk::{Job, Sizes};
use csnap_store::message::Body;

use crate::group::{Group, JOURNAL, QUORUM, SIZES};

const FILES: usize = 200;

/// What has befallen the replica.
#[derive(Clone, Copy, Debug)]
enum Cause {
    Wiped,
    Damaged,
    Away,
    /// An old write reaches it in the middle of its resync.
    AwayWithLateEntry,
}

/// Interrupts a resync halfway. Returns the blocks that it then copies, or `None` if the replica ends with wrong data.
fn blocks_after_interruption(cause: Cause) -> Option<u64> {
    QUORUM.set(1);
    let mut group = Group::new(3);
    let (seat, files) = (group.follower(), [(); FILES].map(|()| group.new_file()));
    group.tick(100);
    (group.down, group.said) = (Some(seat), Vec::new());
    group.write_block(files[0], 0, 9);
    group.write_block(files[0], 0, 9);
    let late = Vec::from_iter(group.said.drain(..).filter(|(to, _)| *to == seat));
    for file in files {
        // A round takes only four long ranges.
        group.must(Change::Extend { file, len: 2 << 20 });
        group.must(Change::Punch { file, bytes: 0..2 << 20 });
        group.write_block(file, 0, 1);
    }
    group.tick(100);
    match cause {
        Cause::Wiped => group.disks[seat] = SimDisk::new(9),
        Cause::Damaged => group.disks[seat].poke(".replica/checkpoint", 20, b"rot").expect("it exists"),
        Cause::Away | Cause::AwayWithLateEntry => {}
    }
    group.power_cycle(seat, 1);
    (group.down, group.hung) = (None, Some(seat));
    group.hangs = |job| matches!(job, Job::Patch(_));
    group.tick(100);
    (0..FILES / 8).for_each(|_| group.end_hung_jobs());
    group.tick(100);
    assert_eq!([0, FILES - 1].map(|nth| group.byte_at(seat, files[nth], 0)), [Some(1), None]);
    (group.hung, group.deaf) = (None, Some(seat));
    group.misses = |body| matches!(body, Body::Fetched { .. });
    if let Cause::AwayWithLateEntry = cause {
        group.end_hung_jobs();
        for (_, bytes) in late {
            group.give(seat, Input::Peer(postcard::from_bytes(&bytes).expect("it was sent")));
        }
        assert_eq!(group.byte_at(seat, files[0], 0), Some(9));
        group.disks[seat].sync_now(&format!(".replica/files/{}", files[0]));
    }
    group.power_cycle(seat, 2);
    group.write_block(files[1], 0, 2);
    group.deaf = None;
    group.tick(300);
    assert_eq!(group.report_of(seat).agreed, group.report_of(group.leader()?).agreed);
    let is_right = |file: FileId| group.byte_at(seat, file, 0) == Some(1 + u8::from(file == files[1]));
    files.into_iter().all(is_right).then(|| group.report_of(seat).copied_bytes / 4096)
}

#[test]
fn a_resync_goes_on_after_a_power_loss() {
    for cause in [Cause::Wiped, Cause::Damaged, Cause::Away, Cause::AwayWithLateEntry] {
        let blocks = blocks_after_interruption(cause);
        assert!(matches!(blocks, Some(90..=110)), "{cause:?}: {blocks:?}");
    }
}

#[test]
#[cfg(feature = "canary")]
fn canary_resume_without_the_changes() {
    csnap_store::canary::FLAW.set(Some(csnap_store::canary::Flaw::ResumeWithoutChanges));
    assert_eq!(blocks_after_interruption(Cause::Wiped), None);
}

#[test]
#[cfg(feature = "canary")]
fn canary_resume_over_older_data() {
    csnap_store::canary::FLAW.set(Some(csnap_store::canary::Flaw::ResumeOverOlderData));
    assert_eq!(blocks_after_interruption(Cause::AwayWithLateEntry), None);
}

/// The guest writes a quarter as fast as the replica copies. During one pass, that overflows the journal and the index of changed regions.
/// The replica must still copy little more than the data and the writes.
#[test]
fn a_refill_overtakes_a_guest_that_writes_everywhere() {
    const BLOCKS: u64 = 16_384;
    JOURNAL.set(Sizes { segments: 32, ..SIZES });
    QUORUM.set(1);
    let (mut group, mut rng) = (Group::new(3), Rng::new(1));
    let (seat, file) = (group.follower(), group.new_file());
    group.down = Some(seat);
    for offset in (0..BLOCKS * 4096).step_by(32 << 10) {
        group.must(Change::Write { file, offset, is_urgent: false, data: vec![1; 32 << 10].into() });
    }
    group.restart(seat.try_into().unwrap(), SimDisk::new(9));
    (group.down, group.hung) = (None, Some(seat));
    group.hangs = |job| matches!(job, Job::Patch(_));
    let has_caught_up = (0..BLOCKS * 7 / 16).any(|writes| {
        group.write_block(file, rng.below(BLOCKS) * 4096, 2);
        group.tick(usize::from(writes % 4 == 0));
        if group.report_of(seat).copied_bytes / 4096 <= 4 * writes {
            group.end_hung_jobs();
        }
        group.said.clear();
        group.report_of(seat).agreed + 2 >= group.report_of(group.leader().unwrap()).agreed
    });
    assert!(has_caught_up, "{:?}", group.report_of(seat));
    group.tick(100);
    let content = |seat: usize| group.disks[seat].peek(&format!(".replica/files/{file}"));
    assert!(content(seat) == content(group.leader().unwrap()));
}
