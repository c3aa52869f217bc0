//! Keeps the base of the next incremental backup or stream from being pruned. Unlike a hold, this stops no explicit delete.

use csnap_proto::message::label::{FOR_SCHEDULE, KEEP, REPOSITORY};
use csnap_proto::{Epoch, Name, VolumeId};

use crate::error::fail;
use crate::label;
use crate::session::Session;

/// It becomes part of a label's key.
const OWNER_BYTES_MAX: usize = 40;

pub(crate) fn check_owner(owner: &Name) -> anyhow::Result<()> {
    if owner.as_str().len() > OWNER_BYTES_MAX {
        fail!(Invalid, "the name {owner} has more than {OWNER_BYTES_MAX} characters");
    }
    Ok(())
}

pub(crate) async fn keep(
    session: &mut Session,
    owner: &str,
    snapshots: &[(VolumeId, Epoch)],
) -> anyhow::Result<()> {
    for &(volume, epoch) in snapshots {
        label::set(session, (volume, Some(epoch)), format!("{KEEP}{owner}"), Some(String::new())).await?;
    }
    Ok(())
}

/// The owner of the bases of a repository's backups.
pub(crate) fn owner_for(repository: &Name) -> String {
    format!("{REPOSITORY}{repository}")
}

/// Keeps snapshots only for as long as their schedule backs up to the repository.
pub(crate) async fn keep_for_schedule(
    session: &mut Session,
    repository: &Name,
    snapshots: &[(VolumeId, Epoch)],
) -> anyhow::Result<()> {
    let key = format!("{KEEP}{}", owner_for(repository));
    for &(volume, epoch) in snapshots {
        label::set(session, (volume, Some(epoch)), key.clone(), Some(FOR_SCHEDULE.to_owned())).await?;
    }
    Ok(())
}

pub(crate) async fn release(
    session: &mut Session,
    owner: &str,
    (volume, epoch): (VolumeId, Epoch),
) -> anyhow::Result<()> {
    label::set(session, (volume, Some(epoch)), format!("{KEEP}{owner}"), None).await
}

/// The snapshots that an owner keeps.
pub(crate) async fn kept(session: &mut Session, owner: &str) -> anyhow::Result<Vec<(VolumeId, Epoch)>> {
    let (key, all) = (format!("{KEEP}{owner}"), label::list(session, true).await?.into_iter());
    Ok(all
        .filter(|(_, labels)| labels.contains_key(&key))
        .filter_map(|((volume, epoch), _)| Some((volume, epoch?)))
        .collect())
}

/// Lets go of the owner's snapshots that are older than these.
pub(crate) async fn release_before(
    session: &mut Session,
    owner: &str,
    snapshots: &[(VolumeId, Epoch)],
) -> anyhow::Result<()> {
    for (volume, epoch) in kept(session, owner).await? {
        if snapshots.iter().any(|newer| newer.0 == volume && newer.1 > epoch) {
            release(session, owner, (volume, epoch)).await?;
        }
    }
    Ok(())
}
