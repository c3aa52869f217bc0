//! What backups upload and keep.

use std::task::{Context, Waker};

use csnap_backup::core::Tuning;
use csnap_backup::core::expiry::Rule;
use csnap_backup::core::history::History;
use csnap_storage::sim::Rng;
use futures_util::FutureExt;

use crate::bucket::{Bucket, run};
use crate::cluster::{Cluster, REGION};

#[test]
fn a_year_of_nightly_backups_stays_small_and_takes_few_requests_to_restore() {
    let ((bucket, repository), mut rng) = (Bucket::with_repository(1, None), Rng::new(1));
    let repository = repository.tuned(Tuning { pack_bytes: 20_000, ..Tuning::default() });
    let (mut cluster, mut backups) = (Cluster::new(8000), Vec::new());
    cluster.volumes[0].0.write(0..8000, &mut rng);
    for night in 0..365 {
        let snapshot = cluster.snapshot(0);
        bucket.state().log.clear();
        backups.push(run(cluster.back_up(&repository, &[snapshot])).unwrap());
        assert!(bucket.state().log.iter().all(|(verb, name)| *verb != "delete" && name != "packs"));
        if night > 0 {
            run(repository.forget(backups[night - 1].id)).unwrap();
        }
        for _ in 0..20 {
            let block = 4 * rng.below(2000);
            cluster.volumes[0].0.write(block..block + 4, &mut rng);
        }
    }
    let (full, kept) = (backups[0].record.added_bytes, run(repository.prune(0)).unwrap().kept_bytes);
    assert!(kept < 2 * full, "{kept} bytes are kept for {full}");
    bucket.state().log.clear();
    cluster.check(&repository, backups[364].id, &backups[364].record).unwrap();
    assert!(bucket.state().log.len() < 70);
}

#[test]
fn an_interrupted_backup_is_resumed_and_a_clone_shares_its_parent() {
    let ((bucket, repository), mut cluster) = (Bucket::with_repository(1, None), Cluster::new(2 * REGION));
    cluster.volumes[0].0.write(REGION - 900..REGION + 100, &mut Rng::new(1));
    let snapshot = cluster.snapshot(0);
    let mut first = cluster.back_up(&repository, &[snapshot]);
    while bucket.state().bytes_in("indexes/") == 0 {
        assert!(first.poll_unpin(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    drop(first);
    let uploaded = bucket.state().bytes_in("packs/") as u64;
    let resumed = run(cluster.back_up(&repository, &[snapshot])).unwrap();
    assert!((1..uploaded / 5).contains(&resumed.record.added_bytes));

    cluster.volumes.push((cluster.volumes[0].0.clone(), Some(snapshot)));
    let clone = cluster.snapshot(1);
    let clone = run(cluster.back_up(&repository, &[clone])).unwrap();
    assert_eq!(clone.record.added_bytes, 0);
    run(repository.forget(resumed.id)).unwrap();
    run(repository.prune(0)).unwrap();
    cluster.check(&repository, clone.id, &clone.record).unwrap();
}

#[test]
fn a_host_fetches_no_record_or_index_that_it_has_written() {
    let ((bucket, repository), mut cluster) = (Bucket::with_repository(1, None), Cluster::new(8));
    let repository = repository.with_cache(Bucket::for_cache());
    for _ in 0..20 {
        let snapshot = cluster.snapshot(0);
        run(cluster.back_up(&repository, &[snapshot])).unwrap();
    }
    bucket.state().log.clear();
    let history = History { records: run(repository.catalog()).unwrap().records, ..History::default() };
    let expiry =
        run(repository.expiry(&history, &|_| Some(Rule::Keep(<_>::default())), |_| 0, false)).unwrap();
    assert_eq!((history.records.len(), expiry.suspects.len()), (20, 0));
    assert_eq!(
        Vec::from_iter(bucket.state().log.iter().filter(|(verb, _)| *verb == "get").map(|(_, name)| name)),
        ["roster"]
    );
}
