//! Damage is found, is blamed on the right backups, and is not built on.

use std::collections::BTreeSet;
use std::sync::Arc;

use csnap_backup::ErrorKind;
use csnap_backup::core::{Repository, Share, Stored};
use csnap_storage::sim::Rng;

use crate::bucket::{Bucket, Listings, run};
use crate::cluster::{Cluster, REGION};

fn two_backups(passphrase: Option<&str>) -> (Arc<Bucket>, Repository, Cluster, [Stored; 2]) {
    let ((bucket, repository), mut cluster) =
        (Bucket::with_repository(1, passphrase), Cluster::new(REGION + 8));
    let backups = [REGION - 20..REGION + 8, REGION - 20..REGION - 8].map(|sectors| {
        cluster.volumes[0].0.write(sectors.clone(), &mut Rng::new(sectors.end));
        let snapshot = cluster.snapshot(0);
        run(cluster.back_up(&repository, &[snapshot])).unwrap()
    });
    (bucket, repository, cluster, backups)
}

#[test]
fn a_changed_byte_in_any_object_is_detected_and_exactly_the_affected_backups_are_named() {
    for passphrase in [None, Some("secret")] {
        let (bucket, repository, cluster, backups) = two_backups(passphrase);
        let (sound, mut outcomes) = (bucket.state().objects.clone(), BTreeSet::new());
        for (name, (content, _)) in &sound {
            for at in 0..content.len() {
                let mut changed = content.to_vec();
                changed[at] ^= 1 << (at % 8);
                bucket.state().objects.clone_from(&sound);
                bucket.state().objects.insert(name.clone(), (changed.into(), 0));
                let found = run(repository.verify(true, &|_, _| {})).unwrap();
                assert_eq!(Vec::from_iter(found.faults), [format!("{name} is damaged")], "byte {at}");
                let is_named = backups.each_ref().map(|it| found.affected.iter().any(|(id, _)| *id == it.id));
                if outcomes.insert((name, is_named)) {
                    let records = run(repository.catalog()).unwrap().records;
                    let is_lost = |it: &Stored| {
                        records
                            .get(&it.id)
                            .is_none_or(|record| cluster.check(&repository, it.id, record).is_err())
                    };
                    assert_eq!(is_named, backups.each_ref().map(is_lost), "{name}, byte {at}");
                }
            }
        }
        assert_eq!(BTreeSet::from_iter(outcomes.into_iter().map(|(_, is_named)| is_named)).len(), 4);
    }
}

#[test]
fn the_next_backup_builds_on_no_object_that_was_lost_cut_or_swapped() {
    let (bucket, repository, mut cluster, [_, last]) = two_backups(None);
    let (sound, next) = (bucket.state().objects.clone(), cluster.snapshot(0));
    let other = sound.iter().find(|(name, _)| name.starts_with("packs/")).unwrap().1.0.clone();
    for (name, (content, _)) in sound.iter().filter(|(_, (content, _))| !content.is_empty()) {
        for damaged in [None, Some(content.slice(..content.len() / 2)), Some(other.clone())] {
            for snapshot in [next, last.record.images[0].token] {
                bucket.state().objects.clone_from(&sound);
                bucket.state().apply(name.clone(), None);
                bucket.state().apply(name.clone(), damaged.clone());
                run(repository.verify(true, &|_, _| {})).unwrap();
                let Stored { id, record, .. } = run(cluster.back_up(&repository, &[snapshot])).unwrap();
                assert_eq!(cluster.check(&repository, id, &record), Ok(()), "{name}");
            }
        }
    }
}

#[test]
fn a_prune_deletes_no_pack_because_records_or_indexes_are_missing() {
    for folder in ["backups/", "indexes/"] {
        let (bucket, repository, ..) = two_backups(None);
        let packs = bucket.state().bytes_in("packs/");
        bucket.state().objects.retain(|name, _| !name.starts_with(folder));
        bucket.state().now_ms = 1 << 40;
        assert_eq!(run(repository.prune(0)).unwrap_err().kind, ErrorKind::Damaged);
        assert_eq!(bucket.state().bytes_in("packs/"), packs);
        assert_eq!(run(repository.verify(false, &|_, _| {})).unwrap().affected.len(), 2);
    }
}

#[test]
fn a_prune_deletes_no_pack_of_a_group_that_lacks_one_index() {
    let (bucket, repository, mut cluster, _) = two_backups(None);
    let group = [cluster.snapshot(0), cluster.snapshot(0)];
    let id = run(cluster.back_up(&repository, &group)).unwrap().id;
    let one = bucket
        .state()
        .objects
        .keys()
        .find(|name| name.starts_with(&format!("indexes/{id}")) && name.matches("-").count() == 1)
        .cloned();
    bucket.state().apply(one.unwrap(), None);
    assert_eq!(run(repository.prune(0)).unwrap_err().kind, ErrorKind::Damaged);
}

#[test]
fn a_repeated_backup_needs_no_verification_to_replace_a_lost_pack() {
    for case in ["listed", "forgotten", "unfinished"] {
        let (bucket, repository, cluster, [_, last]) = two_backups(None);
        bucket.state().apply(format!("packs/{}-0", last.id), None);
        assert!(cluster.check(&repository, last.id, &last.record).is_err());
        match case {
            "forgotten" => run(repository.forget(last.id)).unwrap(),
            "unfinished" => {
                bucket.state().apply(format!("backups/{}", last.id), None);
                bucket.state().apply(format!("finished/{}", last.id), None);
            }
            _ => {}
        }
        let Stored { id, record, .. } =
            run(cluster.back_up(&repository, &[last.record.images[0].token])).unwrap();
        assert_eq!(cluster.check(&repository, id, &record), Ok(()), "{case}");
    }
}

#[test]
fn the_key_of_a_repository_that_was_swapped_in_is_not_overwritten() {
    let theirs = Bucket::with_repository(2, Some("theirs")).0.state().objects.clone();
    let (bucket, repository, ..) = two_backups(None);
    let verified = run(repository.verify(true, &|_, _| bucket.state().objects.clone_from(&theirs)));
    assert_eq!((verified.unwrap_err().kind, &bucket.state().objects), (ErrorKind::Invalid, &theirs));

    let (bucket, repository, ..) = two_backups(Some("ours"));
    bucket.state().objects.clone_from(&theirs);
    assert_eq!(run(repository.change_passphrase("new")).unwrap_err().kind, ErrorKind::Invalid);
    assert_eq!(bucket.state().objects, theirs);
}

#[test]
fn an_empty_listing_hides_neither_the_key_nor_a_backup() {
    let (bucket, repository, ..) = two_backups(None);
    bucket.state().listings = Listings::Without(String::new());
    assert_eq!(run(Repository::create(bucket.clone(), bucket, None)).err().unwrap().kind, ErrorKind::Exists);
    let found = run(repository.verify(true, &|_, _| {})).unwrap();
    assert_eq!((found.backups, found.faults), (2, BTreeSet::new()));
}

#[test]
fn without_a_roster_a_prune_stops_if_only_the_packs_are_listed() {
    let (bucket, repository, ..) = two_backups(None);
    bucket.state().apply("roster".to_owned(), None);
    let before = bucket.state().objects.clone();
    bucket.state().listings =
        Listings::Stale(before.clone().into_iter().filter(|(name, _)| name.starts_with("packs/")).collect());
    assert_eq!(run(repository.prune(0)).unwrap_err().kind, ErrorKind::Unavailable);
    assert_eq!(bucket.state().objects, before);
}

#[test]
fn the_shares_of_a_month_read_each_pack_once() {
    let (bucket, repository, ..) = two_backups(None);
    bucket.state().log.clear();
    for (first, count) in [(1000, 1), (1001, 20), (1021, 7)] {
        run(repository.verify_share(Share::new(28, first, count), &|_, _| {})).unwrap();
    }
    let (state, is_pack) = (bucket.state(), |name: &&String| name.starts_with("packs/"));
    let mut read = Vec::from_iter(state.log.iter().map(|(_, name)| name).filter(is_pack));
    read.sort();
    assert_eq!(read, Vec::from_iter(state.objects.keys().filter(is_pack)));
}

#[test]
fn a_full_repository_is_emptied_and_a_dead_reader_does_not_keep_it_full() {
    let (bucket, repository, _, backups) = two_backups(None);
    let ids = backups.map(|backup| backup.id);
    assert_eq!(run(repository.pin(ids[0], 1)), Ok(true));
    bucket.state().is_full = true;
    assert_eq!(run(repository.forget_all(&ids)).unwrap_err().kind, ErrorKind::NoSpace);
    bucket.state().now_ms += 3_600_000;
    run(repository.forget_all(&ids)).unwrap();
    assert_eq!(run(repository.prune(u64::MAX)).unwrap().kept_bytes, 0);
}
