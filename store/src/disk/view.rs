//! Makes a stopped replica's directory an ordinary pool, with hard links into the main store. A running replica has no such links, so
//! nobody can mistake it for a pool, and freed files return their space.

use std::collections::BTreeSet;

use csnap_storage::replicated::shown_notes::{self, ShownNotes};
use csnap_storage::{Result, StorageError, VolumeStorage};

use super::main::{FILES, path_of};
use super::{if_found, open_or_create, private, sync_dir};
use crate::state::{Named, Names, PRIVATE};

/// The files at the top go last, so a directory that has `pool.toml` has every volume, and the notes.
pub(super) async fn show(storage: &impl VolumeStorage, names: &Names, notes: ShownNotes) -> Result<()> {
    if !notes.is_empty() {
        let bytes = shown_notes::encode(&notes);
        let file = open_or_create(storage, shown_notes::PATH).await?;
        storage.set_len(&file, bytes.len() as u64).await?;
        storage.write_and_sync(&file, 0, bytes.into()).await?;
        sync_dir(storage, "").await?;
    }
    let (top, below): (Vec<_>, Vec<_>) =
        names.paths().partition(|(path, named)| *named != Named::Directory && !path.contains('/'));
    for part in [below, top] {
        for (path, named) in &part {
            match named {
                Named::Directory => match storage.create_dir(path).await {
                    Err(StorageError::Exists { .. }) => {}
                    created => created?,
                },
                Named::File(file) => {
                    // A damaged replica may have left the name behind.
                    if_found(storage.unlink(path).await)?;
                    storage.link(&path_of(FILES, *file), path).await?;
                }
            }
        }
        for (dir, _) in part.iter().filter(|(_, named)| *named == Named::Directory) {
            sync_dir(storage, dir).await?;
        }
        sync_dir(storage, "").await?;
    }
    Ok(())
}

/// Removes what [`show`] has made of these names, and nothing else.
pub(super) async fn hide(storage: &impl VolumeStorage, names: &Names) -> Result<()> {
    let present = storage.list("").await?;
    let is_present = |path: &str| present.iter().any(|name| path.split('/').next() == Some(name));
    let mut shown: Vec<_> = names.paths().filter(|(path, _)| is_present(path)).collect();
    shown.sort_by_key(|(path, named)| *named != Named::Directory && !path.contains('/'));
    for (path, named) in shown.into_iter().rev() {
        if named == Named::Directory {
            remove_if_empty(storage, path).await?;
        } else {
            if_found(storage.unlink(path).await)?;
        }
    }
    remove_notes(storage, &present).await
}

/// The notes go last, so that no crash leaves the pool without them.
async fn remove_notes(storage: &impl VolumeStorage, present: &[String]) -> Result<()> {
    if present.iter().any(|name| name == shown_notes::PATH) {
        sync_dir(storage, "").await?;
        storage.unlink(shown_notes::PATH).await?;
    }
    sync_dir(storage, "").await
}

async fn remove_if_empty(storage: &impl VolumeStorage, dir: &str) -> Result<()> {
    if if_found(storage.list(dir).await)?.is_some_and(|names| names.is_empty()) {
        storage.remove_dir(dir).await?;
    }
    Ok(())
}

/// Does the same for a replica whose names are lost: removes every link into the main store, and the directories that held them.
pub(super) async fn hide_unnamed(storage: &impl VolumeStorage) -> super::Result<()> {
    let present = storage.list("").await?;
    let mut next = present.clone();
    next.retain(|name| name != PRIVATE && name != "lost+found");
    if next.is_empty() {
        return Ok(());
    }
    let (mut inodes, mut emptied) = (BTreeSet::new(), BTreeSet::new());
    for name in storage.list(&private(FILES)).await? {
        let identity = storage.stat(&private(format_args!("{FILES}/{name}"))).await?.identity;
        inodes.insert((identity.device, identity.inode));
    }
    while let Some(path) = next.pop() {
        let Ok(stat) = storage.stat(&path).await else { continue };
        if stat.is_dir {
            next.extend(
                storage
                    .list(&path)
                    .await
                    .unwrap_or_default()
                    .into_iter()
                    .map(|name| format!("{path}/{name}")),
            );
        } else if inodes.contains(&(stat.identity.device, stat.identity.inode)) {
            storage.unlink(&path).await?;
            emptied.extend(path.match_indices('/').map(|(at, _)| path[..at].to_owned()));
        }
    }
    for dir in emptied.iter().rev() {
        remove_if_empty(storage, dir).await?;
    }
    Ok(remove_notes(storage, &present).await?)
}
