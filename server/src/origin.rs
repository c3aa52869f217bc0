//! Decides whether a file may become an adopted origin.

pub use csnap_pool::origin::*;
use csnap_proto::Term;
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_storage::{Identity, Result, Storage, StorageError};

use crate::core::{Adopt, TaskDone};
use crate::sidefile;
use crate::term::names;

/// Checks an origin and, if it is fit, ties it to this copy of the pool.
pub(crate) async fn adopt<S: Storage>(storage: &S, term: Term, adopt: Adopt, pool: &str) -> Result<TaskDone> {
    let Adopt { volume, path, size_bytes_min, taken } = adopt;
    let refuse = |kind, reason| Ok(TaskDone::Failed(Refusal::new(kind, reason)));
    let inspected = inspect(storage, path.clone()).await?;
    let TaskDone::Inspected { size_bytes, device, inode, in_pool, .. } = inspected else {
        return Ok(inspected);
    };
    if in_pool {
        return refuse(
            RefusalKind::Invalid,
            format!("{path} is inside the pool; an origin must be outside it"),
        );
    }
    if size_bytes < size_bytes_min {
        let reason = format!(
            "{path} has {size_bytes} bytes, but the volume or one of its snapshots has {size_bytes_min}"
        );
        return refuse(RefusalKind::Invalid, reason);
    }
    let identity = Identity { device, inode };
    for other in taken {
        // The device number of a file differs between hosts and boots, so both files are looked at here and now.
        let may_be_same = inode != 0 && inode == other.identity.inode;
        let is_same = other.path == path
            || (inode == 0 && device != 0 && identity == other.identity)
            || (may_be_same && identity_now(storage, &other.path).await == Some(identity));
        if is_same {
            return refuse(
                RefusalKind::Busy,
                format!("{path} is already the origin of volume {}", other.volume),
            );
        }
    }
    own(storage, term, volume, pool).await?;
    Ok(inspected)
}

async fn identity_now<S: Storage>(storage: &S, path: &str) -> Option<Identity> {
    Some(storage.stat_file(&storage.open_origin(path).await.ok()?).await.ok()?.identity)
}

async fn inspect<S: Storage>(storage: &S, path: String) -> Result<TaskDone> {
    let stat = storage.stat_file(&storage.open_origin(&path).await?).await?;
    let in_pool = is_in_pool(storage, stat.identity).await?;
    let (size_bytes, Identity { device, inode }) = (stat.size_bytes, stat.identity);
    Ok(TaskDone::Inspected { path, size_bytes, device, inode, in_pool })
}

/// Whether a file is one of the pool's own, by whatever path it was reached.
async fn is_in_pool<S: Storage>(storage: &S, file: Identity) -> Result<bool> {
    let mut paths = names::OWN.map(str::to_owned).to_vec();
    while let Some(path) = paths.pop() {
        let stat = match storage.stat(&path).await {
            Err(StorageError::NotFound { .. }) => continue,
            stat => stat?,
        };
        if stat.identity == file {
            return Ok(true);
        }
        if stat.is_dir {
            paths.extend(sidefile::list(storage, &path).await?.iter().map(|name| format!("{path}/{name}")));
        }
    }
    Ok(false)
}
