//! Five lockds: they serve without any two of them, and grant nothing with only two.

use std::time::Duration;

use csnap_lockd::client::shell::LockSession;
use csnap_proto::Term;
use csnap_proto::message::lock::{Flags, LockOp, LockReply, Mode};
use csnap_storage::sim::Rng;
use tokio::time::timeout;

use super::replicas::{Lockds, new_client, runtime};

const SEATS: usize = 5;

/// Of the one session that sees it all.
const LEASE_MS: u64 = 60_000;

/// Takes a lock that nobody has; its term.
async fn lock(session: &LockSession, resource: String) -> Term {
    match session.operate(LockOp::lock(&resource, Mode::Ex, Flags::NONE)).await {
        Ok(LockReply::Granted { lock, .. }) => lock.term,
        other => panic!("{resource}: {other:?}"),
    }
}

#[test]
fn five_lockds_serve_without_any_two_and_grant_nothing_without_three() {
    let mut lockds = Lockds::on_loopback(SEATS);
    runtime().block_on(async {
        let (session, _events) =
            LockSession::spawn(new_client(&mut Rng::new(5), LEASE_MS), lockds.addresses());
        let mut terms = vec![lock(&session, "first".to_owned()).await];
        for first in 0..SEATS {
            for second in first + 1..SEATS {
                [first, second].into_iter().for_each(|seat| lockds.kill_one(seat));
                terms.push(lock(&session, format!("without-{first}-{second}")).await);
                [first, second].into_iter().for_each(|seat| lockds.start_one(seat));
            }
        }
        assert!(terms.is_sorted_by(|a, b| a < b), "{terms:?}");

        [0, 2, 4].into_iter().for_each(|seat| lockds.kill_one(seat));
        let mut asked = std::pin::pin!(lock(&session, "with-two".to_owned()));
        assert!(timeout(Duration::from_secs(2), &mut asked).await.is_err(), "two of five granted a lock");
        lockds.start_one(2);
        let term = asked.await;
        assert!(terms.iter().all(|earlier| *earlier < term), "{term:?} after {terms:?}");
    });
}
