//! The directory of an installed host's replica.
//!
//! If its disk is not mounted, a store would take the empty mount point for a new disk, and fill the root file system. So the file
//! `store.mount` beside `store.toml` remembers the mount point.

use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use csnap_admin::fail;
use csnap_admin::installed::Installed;
use csnap_storage::posix::{PosixOptions, PosixStorage, probe};
use csnap_store::disk::{follows_recovery, term_of};
use csnap_store::state::PRIVATE;
use csnap_transport::whole;
use rustix::fs::{XattrFlags, getxattr, setxattr};

use super::files::{self, PUBLIC};

/// The extended attribute of the directory that names the replica's pool.
const POOL_LABEL: &str = "user.csnap.pool";

/// A store ignores this directory, so replicas are set aside in it. They must stay on their file system, which may be mounted at the
/// replica's directory.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";
const SET_ASIDE_PREFIX: &str = "replica-";

/// In [`LOST_AND_FOUND`], a link to the directory that the replica has moved to.
const MOVED_TO: &str = "moved-to";

/// An empty store needs room to work.
const NEW_STORE_MIB: u64 = 1024;

/// A store's ballast and reserve.
const RESERVED_MIB: u64 = 384;

/// A new store's journal takes so much, or half of the free space.
const JOURNAL_MIB: u64 = 1024;

/// The mount point of the file system that has the path, or would get it.
fn mount_point(path: &Path) -> PathBuf {
    let existing = path.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
    let device = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
    existing
        .ancestors()
        .take_while(|above| device(above) == device(&existing))
        .last()
        .unwrap_or(&existing)
        .to_owned()
}

fn has_own_mount(config: &Path, dir: &Path) -> bool {
    ![mount_point(config).as_path(), Path::new("/")].contains(&mount_point(dir).as_path())
}

pub(crate) fn has_replica(dir: &Path) -> bool {
    dir.join(PRIVATE).exists()
}

/// Identifies the pool of the replica, however its store has stopped. `None` if nothing could be recovered from the directory.
pub(crate) async fn pool_in(dir: &Path) -> anyhow::Result<Option<u64>> {
    if !has_replica(dir) {
        return Ok(None);
    }
    Ok(csnap_store::disk::pool_of(&PosixStorage::open(dir, PosixOptions::default())?).await?)
}

/// Whether the replica has all its history in common with a group that is in `term`, so that the group has every write that the replica
/// confirmed. After a recovery, on either side, nothing proves that.
pub(crate) async fn shares_history(dir: &Path, term: u64) -> bool {
    let Ok(storage) = PosixStorage::open(dir, PosixOptions::default()) else { return false };
    !follows_recovery(term) && term_of(&storage).await.is_ok_and(|own| !follows_recovery(own))
}

pub(crate) fn remember_mount(config: &Path, dir: &Path) -> anyhow::Result<()> {
    if has_own_mount(config, dir) {
        files::write(
            &config.with_extension("mount"),
            &format!("{}\n", mount_point(dir).display()),
            PUBLIC,
            None,
        )?;
    }
    Ok(())
}

/// For a store that starts. Refuses a missing disk, and that of another pool: device names can change at a boot.
pub fn claim(config: &Path, dir: &Path) -> anyhow::Result<()> {
    check_not_moved(dir)?;
    check_mounted(config, dir)?;
    let Some(Installed { pool, .. }) = Installed::configured_by(&std::path::absolute(config)?) else {
        return Ok(());
    };
    let mut label = [0; 256];
    match getxattr(dir, POOL_LABEL, &mut label).map(|len| String::from_utf8_lossy(&label[..len])) {
        Ok(other) if other != pool.as_str() && has_replica(dir) => fail!(
            Invalid,
            "{} has a replica of the pool {other}, not of {pool}; mount the right disk there",
            dir.display()
        ),
        // A full disk must start, and so must a file system without extended attributes.
        _ => _ = setxattr(dir, POOL_LABEL, pool.as_str().as_bytes(), XattrFlags::empty()),
    }
    Ok(())
}

/// Refuses to begin a new replica where a disk should be mounted.
fn check_mounted(config: &Path, dir: &Path) -> anyhow::Result<()> {
    let file = config.with_extension("mount");
    match whole::text(&file) {
        Ok(mount) if !has_replica(dir) && !mount_point(dir).starts_with(mount.trim_end()) => fail!(
            NotFound,
            "the replica's disk is not mounted at {}; mount it, or delete {} to build a new replica without it",
            mount.trim_end(),
            file.display()
        ),
        _ => Ok(()),
    }
}

/// Refuses a host on which nothing shows that it was meant to hold a replica.
pub(crate) fn check_prepared(config: &Path, dir: &Path) -> anyhow::Result<()> {
    check_is_meant(config, dir)?;
    check_mounted(config, dir)?;
    check_reserves_space(dir)
}

pub(crate) fn check_is_meant(config: &Path, dir: &Path) -> anyhow::Result<()> {
    if !dir.exists() && !has_own_mount(config, dir) {
        fail!(
            NotFound,
            "{} would lie on the root file system; mount the disk, or create the directory to allow that",
            dir.display()
        );
    }
    Ok(())
}

/// A store's journal and ballast must be able to reserve space, or else other files can stop the store for good.
pub(crate) fn check_reserves_space(dir: &Path) -> anyhow::Result<()> {
    let existing =
        dir.ancestors().find_map(|path| std::fs::File::open(path).ok()).filter(|_| !has_replica(dir));
    // These accept a reservation, but write every change to a new place, which needs free space.
    const COPY_ON_WRITE: [u32; 2] = [BTRFS, BCACHEFS];
    const BTRFS: u32 = 0x9123_683e;
    const BCACHEFS: u32 = 0xca45_1a4e;
    let copies_on_write = |dir: &std::fs::File| {
        rustix::fs::fstatfs(dir)
            .is_ok_and(|it| COPY_ON_WRITE.into_iter().any(|magic| i128::from(it.f_type) == i128::from(magic)))
    };
    if existing.is_some_and(|it| {
        copies_on_write(&it) || probe::capabilities(it, false).is_ok_and(|can| !can.reserve)
    }) {
        fail!(
            Invalid,
            "the file system of {} cannot reserve space, which a replica needs; use ext4 or XFS, in a ZFS pool on a zvol",
            dir.display()
        );
    }
    Ok(())
}

fn free_mib(dir: &Path) -> anyhow::Result<u64> {
    let space =
        rustix::fs::statvfs(mount_point(dir)).with_context(|| format!("cannot measure {}", dir.display()))?;
    Ok(space.f_bavail.saturating_mul(space.f_frsize) >> 20)
}

/// The space that guests could use in a new replica, beside so much data.
pub(crate) fn room_bytes(dir: &Path, data_bytes: u64) -> anyhow::Result<u64> {
    let free_mib = free_mib(dir)?;
    Ok((free_mib.saturating_sub(JOURNAL_MIB.min(free_mib / 2) + RESERVED_MIB) << 20)
        .saturating_sub(data_bytes))
}

/// Refuses a disk that a new store would fill, perhaps at the expense of another pool.
pub(crate) fn check_has_room(dir: &Path, data_bytes: u64) -> anyhow::Result<()> {
    let free_mib = free_mib(dir)?;
    let beside_journal = RESERVED_MIB + (data_bytes >> 20);
    let needed_mib = NEW_STORE_MIB.max(beside_journal + beside_journal.min(JOURNAL_MIB));
    if free_mib < needed_mib {
        fail!(NoSpace, "{} has {free_mib} MiB free, and a new replica needs {needed_mib} MiB", dir.display());
    }
    Ok(())
}

/// What is in the directory, without what a new file system has.
pub(crate) fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.file_name() != LOST_AND_FOUND)
        .map(|entry| entry.path())
}

/// The directory must be new, empty, or a replica already.
pub(crate) fn check_is_own(dir: &Path) -> anyhow::Result<()> {
    if !has_replica(dir) && entries(dir).next().is_some() {
        fail!(Exists, "{} is not empty; a replica needs a directory of its own", dir.display());
    }
    Ok(())
}

pub(crate) fn create(config: &Path, dir: &Path, account: Option<(u32, u32)>) -> anyhow::Result<()> {
    check_mounted(config, dir)?;
    if !config.exists() {
        forget_move(dir);
    }
    create_for(dir, account)?;
    remember_mount(config, dir)
}

pub(crate) fn create_for(dir: &Path, account: Option<(u32, u32)>) -> anyhow::Result<()> {
    let create = || {
        dir.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        account.map_or(Ok(()), |(uid, gid)| std::os::unix::fs::chown(dir, Some(uid), Some(gid)))
    };
    create().with_context(|| format!("cannot create {}", dir.display()))
}

/// After an interruption the directory is still known as a replica's.
pub(crate) fn empty(dir: &Path) -> anyhow::Result<()> {
    let mut entries = Vec::from_iter(entries(dir));
    // The daemons' user could have put a link in the directory's place.
    ensure!(!dir.is_symlink() || entries.is_empty(), "it is a symbolic link; empty it by hand");
    entries.sort_by_key(|entry| entry.ends_with(PRIVATE));
    for entry in entries {
        if entry.is_dir() { std::fs::remove_dir_all(entry) } else { std::fs::remove_file(entry) }?;
    }
    Ok(())
}

/// Moves the replica to `lost+found/replica-N` in its directory, and returns that path. A repetition completes an interrupted move.
pub(crate) fn set_aside(dir: &Path) -> anyhow::Result<PathBuf> {
    let parent = dir.join(LOST_AND_FOUND);
    let mut names = (1..u32::MAX).map(|number| parent.join(format!("{SET_ASIDE_PREFIX}{number}")));
    let target = names.find(|target| !has_replica(target)).context("no name is free")?;
    // The daemons' user could have put links there.
    if let Some(link) = [dir, &parent, &target].into_iter().find(|path| path.is_symlink()) {
        anyhow::bail!("{} is a symbolic link; move the replica away by hand", link.display());
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&target)?;
    let owner = dir.metadata()?;
    std::os::unix::fs::lchown(&target, Some(owner.uid()), Some(owner.gid()))?;
    let mut entries = Vec::from_iter(entries(dir));
    entries.sort_by_key(|entry| entry.ends_with(PRIVATE));
    for entry in entries {
        std::fs::rename(&entry, target.join(entry.file_name().context("an entry has a name")?))?;
    }
    [&target, &parent, dir].into_iter().try_for_each(|dir| std::fs::File::open(dir)?.sync_all())?;
    Ok(target)
}

/// Sets the replica in `old` aside, because its store uses `new` now. The two may be names of one directory.
pub(crate) fn retire(old: &Path, new: &Path) -> anyhow::Result<()> {
    let identity = |dir: &Path| dir.metadata().map(|it| (it.dev(), it.ino())).ok();
    if has_replica(old) && identity(old) != identity(new) {
        std::fs::create_dir_all(old.join(LOST_AND_FOUND))?;
        forget_move(old);
        std::os::unix::fs::symlink(new, link_in(old))?;
        set_aside(old)?;
    }
    Ok(())
}

fn link_in(dir: &Path) -> PathBuf {
    dir.join(LOST_AND_FOUND).join(MOVED_TO)
}

pub(crate) fn moved_to(dir: &Path) -> Option<PathBuf> {
    link_in(dir).read_link().ok().filter(|_| !has_replica(dir))
}

pub(crate) fn forget_move(dir: &Path) {
    let _ = std::fs::remove_file(link_in(dir));
}

pub(crate) fn check_not_moved(dir: &Path) -> anyhow::Result<()> {
    if let Some(new) = moved_to(dir) {
        let (link, new, dir) = (link_in(dir), new.display(), dir.display());
        fail!(
            NotFound,
            "the replica in {dir} has moved to {new}; finish an interrupted csnap store move-disk {new}, or mount that directory at {dir}, or delete {} to begin anew",
            link.display()
        );
    }
    Ok(())
}

/// The replicas that were set aside in `dir`.
pub(crate) fn kept_aside(dir: &Path) -> impl Iterator<Item = PathBuf> {
    entries(&dir.join(LOST_AND_FOUND))
        .collect::<Vec<_>>()
        .into_iter()
        .filter(|kept| !kept.is_symlink() && has_replica(kept))
}
