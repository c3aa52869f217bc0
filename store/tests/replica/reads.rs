//! Reads from a leader whose own journal is slower than those of its followers.

use csnap_storage::replicated::protocol::{Answer, Call, Change, Query};
use csnap_store::disk::Job;

use crate::group::{Group, QUORUM};

/// What the leader reads once the followers alone have agreed on an overwrite, which a local read may then have shown.
fn read_behind_the_followers() -> Vec<u8> {
    QUORUM.set(1);
    let mut group = Group::new(3);
    let file = group.new_file();
    group.write_block(file, 0, b'o');
    group.hung = group.leader();
    group.hangs = |job| matches!(job, Job::Append { .. });
    assert_eq!(
        group.change(3, Change::Write { file, offset: 0, is_urgent: false, data: vec![b'n'; 4096].into() }),
        None
    );
    group.tick(10);
    assert_eq!(group.byte_at(group.follower(), file, 0), Some(b'n'));
    let at_once = group.call(Call::Query(Query::Read { file, offset: 0, len: 1 }));
    group.end_hung_jobs();
    let data = |outcome| if let Ok(Answer::Data(data)) = outcome { Some(data.to_vec()) } else { None };
    at_once.into_iter().chain(group.outcomes).find_map(data).expect("the read is answered")
}

#[test]
fn a_leaders_read_waits_for_every_agreed_entry() {
    assert_eq!(read_behind_the_followers(), b"n");
}

#[test]
#[cfg(feature = "canary")]
fn canary_read_from_a_leader_behind_its_followers() {
    csnap_store::canary::FLAW.set(Some(csnap_store::canary::Flaw::ReadBehindFollowers));
    assert_eq!(read_behind_the_followers(), b"o");
}
