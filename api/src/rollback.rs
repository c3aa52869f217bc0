//! Restores a volume to a snapshot. A new snapshot keeps the previous contents.
//!
//! The server rolls a thin volume back at once. For an in-place volume, this process copies the changed ranges, while an exporter that has
//! the volume suspends its guest. The server keeps the volume blocked until the copy is complete, also if this process is lost.

use std::time::Duration;

use anyhow::{Context, bail};
use csnap_admin::{agents, text};
use csnap_client::{ClientConfig, Volume};
use csnap_proto::message::operate::{Attachment, OperatorReply, OperatorRequest, SnapshotInfo};
use csnap_proto::{Name, RequestToken, Target};
use csnap_transport::os::draw;
use time::OffsetDateTime;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::consent::{Consent, Loss};
use crate::copy::{Before, attach, copy, release};
use crate::error::{Result, fail};
use crate::resize::{check_not_truncated, resize_detached};
use crate::session::{OWNERSHIP_ENDS_WITHIN, RETRY_PAUSE, Session, live, unexpected};
use crate::{diff, owner};

/// An exporter gets ten seconds to suspend its volume, because it syncs first. Time without a server does not count.
const SUSPEND_ASKS_MAX: u32 = 2000;
const SUSPEND_PAUSE: Duration = Duration::from_millis(5);

/// The result of [`Cluster::rollback`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RolledBack {
    /// The snapshot of the previous contents. `None` if it was discarded, or deleted after an interrupted attempt.
    pub undo: Option<Target>,
}

/// The settings of a rollback.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct RollbackOptions {
    discards_undo: bool,
    consent: Consent,
}

impl RollbackOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Discards the previous contents. Their snapshot stays only if the rollback is interrupted.
    pub fn no_undo(self, discards_undo: bool) -> Self {
        Self { discards_undo, ..self }
    }

    /// Whether the volume may be rolled back while a guest owns it, or a tool has it open. Such a guest must be reset afterwards.
    pub fn consent(self, consent: Consent) -> Self {
        Self { consent, ..self }
    }
}

impl Cluster {
    /// Restores a volume to the contents and size of a snapshot. No snapshot is deleted. A volume that a guest or a tool uses is refused.
    ///
    /// If the rollback of an in-place volume is cancelled, the volume stays blocked until another rollback completes.
    pub async fn rollback(&self, snapshot: &Target) -> Result<RolledBack> {
        self.rollback_with(snapshot, &RollbackOptions::new()).await
    }

    /// As [`Self::rollback`], but the previous contents are lost. Their snapshot stays only if the rollback is interrupted.
    pub async fn rollback_without_undo(&self, snapshot: &Target) -> Result<()> {
        self.rollback_with(snapshot, &RollbackOptions::new().no_undo(true)).await.map(drop)
    }

    /// As [`Self::rollback`], with options.
    pub async fn rollback_with(&self, snapshot: &Target, options: &RollbackOptions) -> Result<RolledBack> {
        let mut session = self.session().await?;
        let undo = async {
            session.set_consent(options.consent);
            if options.consent != Consent::Given {
                check_no_tool(&mut session, snapshot, options.consent).await?;
            }
            roll_back(&mut session, snapshot, !options.discards_undo).await
        };
        let undo = undo.await;
        Ok(RolledBack { undo: session.finish(undo).await? })
    }
}

/// A tool would go on with a mixture of the old contents and the new ones. The server checks only for guests.
async fn check_no_tool(session: &mut Session, snapshot: &Target, consent: Consent) -> anyhow::Result<()> {
    session.snapshot(snapshot).await?;
    let (name, began) = (&snapshot.volume, Instant::now());
    loop {
        let volume = session.volume(name).await?;
        let nodes = agents::status(&session.agent).await?.nodes;
        let is_exporter = |by: &&Attachment| {
            nodes.iter().any(|it| it.node == by.node && it.info.export_pid == Some(by.pid))
        };
        let exporter = volume.attached.iter().filter(|by| by.snapshot.is_none()).find(is_exporter);
        let Some(Attachment { node, .. }) = exporter.filter(|_| volume.blocked.is_none()) else {
            return Ok(());
        };
        if !owner::list(session, Some(volume.id)).await?.is_empty() {
            return Ok(());
        }
        // A tool that has just exited keeps the volume attached for a moment.
        if began.elapsed() >= OWNERSHIP_ENDS_WITHIN {
            let guest = format!("a tool on node {node}");
            return Ok(consent.check(vec![Loss::GuestOverridden { volume: name.clone(), guest }])?);
        }
        sleep(RETRY_PAUSE).await;
    }
}

async fn roll_back(
    session: &mut Session,
    target: &Target,
    keeps_undo: bool,
) -> anyhow::Result<Option<Target>> {
    let (mut undo, guest) = match roll_back_thin(session, target).await? {
        Some(undo) => {
            let attached = session.volume(&target.volume).await?.attached;
            let writer = attached.iter().find(|by| by.snapshot.is_none());
            (Some(undo), writer.map(|writer| format!(" on node {} (pid {})", writer.node, writer.pid)))
        }
        None => {
            let (undo, was_suspended) = Box::pin(roll_back_in_place(session, target)).await?;
            (undo, was_suspended.then(String::new))
        }
    };
    // An interrupted rollback may have been repeated in order to undo it.
    if let Some(undo) = undo.take_if(|undo| !keeps_undo && undo != target) {
        let deleted = session
            .request(OperatorRequest::SnapshotsDelete { targets: vec![undo.clone()], force: false })
            .await;
        deleted.with_context(|| format!("{} is rolled back, but {undo} remains", target.volume))?;
    }
    if let Some(location) = guest {
        let or_undo =
            undo.as_ref().map(|undo| format!(", or undo the rollback with csnap snapshot rollback {undo}"));
        session.events.notice(&format!(
            "{} is attached{location}: a guest that has it mounted now has stale caches; reset the guest{}",
            target.volume,
            or_undo.unwrap_or_default()
        ));
    }
    Ok(undo)
}

/// Returns the undo snapshot, or `None` if the volume has to be copied.
async fn roll_back_thin(session: &mut Session, target: &Target) -> anyhow::Result<Option<Target>> {
    let to = session.snapshot(target).await?;
    let (keep, token) = (undo_name(OffsetDateTime::now_utc())?, RequestToken(draw()));
    let request = OperatorRequest::VolumeRollback {
        target: target.clone(),
        identity: (to.volume, to.epoch),
        keep,
        token,
    };
    match session.request(request).await? {
        OperatorReply::Snapshot(undo) => Ok(Some(undo.target)),
        OperatorReply::MustCopy => Ok(None),
        _ => Err(unexpected()),
    }
}

/// Returns the undo snapshot, and whether a guest was suspended.
async fn roll_back_in_place(
    session: &mut Session,
    target: &Target,
) -> anyhow::Result<(Option<Target>, bool)> {
    let (name, config) = (&target.volume, session.attach_config().await?);
    // An open snapshot cannot be deleted.
    let snapshot = attach(&config, target).await?;
    let undo = async {
        let volume = session.volume(name).await?;
        check_not_truncated(&config, &volume).await?;
        if volume.blocked.is_none() {
            check_space(session, target).await?;
        }
        let (kept, is_suspended) = suspend_and_block(session, &snapshot).await?;
        if is_suspended {
            session.events.waiting(&format!(
                "guest I/O to {name} is suspended until the rollback finishes; if this command is interrupted, run it again"
            ));
        }
        let undo = kept.map(|kept| kept.target);
        restore(session, &config, &snapshot).await.with_context(|| {
            let or_undo =
                undo.as_ref().map(|undo| format!(", or undo it with csnap snapshot rollback {undo}"));
            format!(
                "{name} is partially rolled back; run the same command again to finish{}",
                or_undo.unwrap_or_default()
            )
        })?;
        Ok((undo, is_suspended))
    };
    release(&snapshot, undo.await).await
}

/// As [`block`]. Also returns whether an exporter has suspended a guest for that.
async fn suspend_and_block(
    session: &mut Session,
    to: &Volume,
) -> anyhow::Result<(Option<SnapshotInfo>, bool)> {
    let target = to.target();
    let (mut asks, mut refused) = (0, None);
    loop {
        match session.request(OperatorRequest::VolumeBorrow { target: target.clone() }).await? {
            OperatorReply::Asked if asks < SUSPEND_ASKS_MAX => {
                (asks, refused) = (asks + 1, None);
                sleep(SUSPEND_PAUSE).await;
            }
            OperatorReply::Asked => fail!(
                Busy,
                "cannot roll back {}: the attached client did not release it (the client is hung, or is not \
                 an exporter); check csnap status, or detach the volume",
                target.volume
            ),
            reply @ (OperatorReply::Lent | OperatorReply::Done) => {
                if let Some(error) = refused {
                    return Err(error);
                }
                match block(session, to).await {
                    Ok(blocked) => return Ok((blocked, reply == OperatorReply::Lent)),
                    // A new server may have returned the volume to the exporter, which is then asked again.
                    Err(error) => refused = Some(error),
                }
            }
            _ => return Err(unexpected()),
        }
    }
}

/// Blocks the volume of an open snapshot for all other sessions, even if an interrupted rollback was to another snapshot. Returns the
/// snapshot of its previous contents, if there is one.
async fn block(session: &mut Session, to: &Volume) -> anyhow::Result<Option<SnapshotInfo>> {
    let geometry = to.geometry();
    let target = geometry.target.clone();
    let identity = (geometry.volume, geometry.snapshot.context("a snapshot has an epoch")?);
    let (keep, token) = (undo_name(OffsetDateTime::now_utc())?, RequestToken(draw()));
    match session
        .request(OperatorRequest::VolumeRestore { target, identity, anew: true, keep, token })
        .await?
    {
        OperatorReply::Snapshot(kept) => Ok(Some(kept)),
        _ => Ok(None),
    }
}

/// The undo snapshot takes at most as much space as the rollback writes.
async fn check_space(session: &mut Session, target: &Target) -> anyhow::Result<()> {
    let needed = diff::between(session, target, &live(&target.volume)).await?.bytes();
    let free = session.status().await?.free_bytes;
    if needed > free {
        let (needed, free) = (text::size(needed), text::size(free));
        fail!(
            NoSpace,
            "the rollback needs up to {needed} to preserve the current contents, but the pool has only \
             {free} free; delete snapshots, or add space"
        );
    }
    Ok(())
}

fn undo_name(now: OffsetDateTime) -> anyhow::Result<Name> {
    let (year, month, day) = now.to_calendar_date();
    let (hour, minute, second, milli) = now.to_hms_milli();
    let month = u8::from(month);
    let time = format!("{hour:02}{minute:02}{second:02}.{milli:03}");
    Ok(Name::new(format!("before-rollback-{year}{month:02}{day:02}-{time}"))?)
}

/// Gives the blocked volume the size and contents of its snapshot, and unblocks it.
async fn restore(session: &mut Session, config: &ClientConfig, snapshot: &Volume) -> anyhow::Result<()> {
    let (geometry, name) = (snapshot.geometry(), &snapshot.target().volume);
    let info = session.volume(name).await?;
    if info.id != geometry.volume {
        bail!("{name} was replaced by another volume during the command; check csnap volume list");
    }
    if info.size_bytes != geometry.size_bytes {
        resize_detached(session, config, name, geometry.size_bytes).await?;
    }
    let changed = diff::between(session, snapshot.target(), &live(name)).await?;
    changed.check_from(geometry)?;
    let (volume, events) = (attach(config, &live(name)).await?, session.events.clone());
    release(
        &volume,
        session.during(copy(snapshot, &volume, &changed.ranges, Before::Anything, &events)).await,
    )
    .await?;
    session.done(OperatorRequest::VolumeRestored { name: name.clone(), forget: false }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snapshot_that_is_kept_says_when() {
        let at = OffsetDateTime::from_unix_timestamp(1_765_000_000).expect("a time");
        assert_eq!(undo_name(at).expect("a name").as_str(), "before-rollback-20251206-054640.000");
    }
}
