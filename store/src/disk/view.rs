//! Makes a stopped replica's directory an ordinary pool, with hard links into the main store. A running replica has no such links, so
//! nobody can mistake it for a pool, and freed files return their space.

use csnap_storage::{Result, VolumeStorage};

use super::files::{FILES, path_of};
use super::{if_found, sync_dir};
use crate::state::{Named, Names};

/// The files at the top go last, so a directory that has `pool.toml` has every volume.
pub(super) async fn show(storage: &impl VolumeStorage, names: &Names) -> Result<()> {
    let (top, below): (Vec<_>, Vec<_>) =
        names.paths().partition(|(path, named)| *named != Named::Directory && !path.contains('/'));
    for part in [below, top] {
        for (path, named) in &part {
            match named {
                Named::Directory => storage.create_dir(path).await?,
                Named::File(file) => storage.link(&path_of(FILES, *file), path).await?,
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
        if_found(if named == Named::Directory {
            storage.remove_dir(path).await
        } else {
            storage.unlink(path).await
        })?;
    }
    sync_dir(storage, "").await
}
