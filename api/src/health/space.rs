//! Whether the pool can take writes.

use csnap_admin::file_system::FileSystem;
use csnap_admin::{Cure, text};
use csnap_control::store::{MemberView, Role};

use super::{FREE_BYTES_MIN, Finding, Severity, warning};
use crate::observation::Observation;

/// A pool is nearly full with less than this share of its space free.
const FREE_PERCENT_MIN: u64 = 10;

/// With less than this free, Ceph and the stores refuse rewrites too.
const FULL_BELOW_BYTES: u64 = 1 << 20;

/// The first write after a snapshot creates a layer, and files beside it.
const INODES_FOR_WRITE: u64 = 4;

/// Fewer free inodes than this are few, unless they are a tenth of all.
const FREE_INODES_MIN: u64 = 10_000;

pub(super) fn space(seen: &Observation) -> Vec<Finding> {
    match seen.file_system.as_ref().and_then(file_system) {
        Some(finding @ (Severity::Down, ..)) => vec![finding],
        finding => finding.into_iter().chain(free_bytes(seen)).collect(),
    }
}

fn file_system(FileSystem { mount_point, is_read_only, inodes }: &FileSystem) -> Option<Finding> {
    let at = mount_point.display();
    if *is_read_only {
        let message = format!("the pool's file system at {at} is read-only, so all writes fail");
        return Some((
            Severity::Down,
            message,
            "see dmesg for the cause, repair the file system, and mount it again".into(),
        ));
    }
    let (free, all) = inodes.filter(|(free, all)| *free < FREE_INODES_MIN.min(all / 10))?;
    let (severity, harm) = match free {
        ..INODES_FOR_WRITE => (Severity::Down, "so writes after a snapshot fail"),
        _ => (Severity::Warning, "and each snapshot needs some"),
    };
    let message = format!("the pool's file system at {at} has {free} of {all} inodes free, {harm}");
    Some((severity, message, "delete snapshots or other files there, or enlarge the file system".into()))
}

fn free_bytes(seen: &Observation) -> Vec<Finding> {
    let Some(pool) = &seen.status.pool else { return Vec::new() };
    let Some(free) = pool.free_bytes else {
        let message = "Ceph's monitors or its manager do not answer, or the Ceph pool was renamed, so free space is unknown, and attaching and failover may wait";
        return Vec::from_iter(
            seen.is_on_ceph.then(|| warning(message, Cure::program("run", "ceph status"))),
        );
    };
    if free < FULL_BELOW_BYTES && (seen.is_on_ceph || seen.status.daemons.stores.is_some()) {
        let cure = cure_of_absent_small_disk(seen).map_or_else(make_space, Cure::from);
        return vec![(Severity::Down, "the pool is full, and all writes fail".to_owned(), cure)];
    }
    if free < FULL_BELOW_BYTES {
        let message = "the pool is full, and writes that need new space fail";
        return vec![(Severity::Down, message.to_owned(), make_space())];
    }
    let is_low = free < FREE_BYTES_MIN.max(free.saturating_add(pool.used_bytes) / 100 * FREE_PERCENT_MIN);
    let message =
        format!("the pool is nearly full: {} free, {} used", text::size(free), text::size(pool.used_bytes));
    Vec::from_iter(is_low.then(|| warning(message, make_space())))
}

pub(super) fn make_space() -> Cure {
    Cure::csnap("add space, or delete volumes or snapshots; see", "du --why")
}

/// A pool that is full while every running replica has room is held to what an absent one can take.
fn cure_of_absent_small_disk(seen: &Observation) -> Option<String> {
    let members = seen.status.daemons.stores.as_ref()?.members();
    let (away, running): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.role == Role::Away);
    let has_room =
        running.iter().filter_map(|it| it.replica.as_ref()).all(|it| it.free_bytes >= FREE_BYTES_MIN);
    let last_free =
        |member: &MemberView| Some(member.replica.as_ref().filter(|it| it.failure.is_none())?.free_bytes);
    let (_, node) = away.into_iter().filter_map(|member| Some((last_free(member)?, &member.node))).min()?;
    has_room.then(|| {
        format!("only the replica of {node}, which is away, would have no room; remove or replace it, or delete volumes or snapshots")
    })
}
