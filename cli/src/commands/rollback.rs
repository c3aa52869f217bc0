//! `csnap snapshot rollback`: a volume gets the content of a snapshot back. What it held before stays in a snapshot.
//!
//! The server does it at once for a thin volume, also while a guest has it. One that was overwritten in place gets it by ordinary writes of
//! what changed since, which this process does; an exporter that has it lends it for that, and its guest waits. The server lets nobody else
//! have the volume until all is done; if this process is lost half-way, the same command goes on, and writes only what still differs.

use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use csnap_client::{Changed, ClientConfig, Volume};
use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, SnapshotInfo};
use csnap_proto::{Name, RequestToken, Target};
use time::OffsetDateTime;
use tokio::time::sleep;

use super::content::{Before, client_config, copy};
use super::diff;
use super::resize;
use crate::failure::fail;
use crate::operator::{Session, draw, unexpected};
use crate::{agents, size};

/// How often an exporter is asked to lend its volume: ten seconds' worth, for it syncs first. Time without a server does not count.
const BORROW_ASKS_MAX: u32 = 2000;

/// Pause before it is asked again.
const BORROW_PAUSE: Duration = Duration::from_millis(5);

/// Returns the snapshot that undoes it, unless that was deleted after an interruption.
pub(crate) async fn run(dir: &Path, target: Target) -> anyhow::Result<Option<Target>> {
    let mut session = Session::open(dir).await?;
    if let Some(kept) = roll_back_at_once(&mut session, &target).await? {
        session.close().await;
        return Ok(Some(kept));
    }
    // Before anything is blocked that our death would leave behind.
    agents::wish(&session.agent, ToAgent::WriterHello { instance: session.instance }).await?;
    let config = client_config(&session).await?;
    // Open all the while, so that nobody deletes it.
    let from = Volume::open(config.clone(), target.clone()).await?;
    if session.volume(&target.volume).await?.blocked.is_none() {
        let head = Target { volume: target.volume.clone(), snapshot: None };
        let changed = diff::between(&mut session, &target, &head).await?;
        check_space(&mut session, &changed).await?;
    }
    let (Blocked { kept, .. }, is_lent) = borrow(&mut session, &from).await?;
    if is_lent && std::io::stderr().is_terminal() {
        eprintln!(
            "csnap: guest I/O to {} is suspended until the rollback finishes; if this command is \
             interrupted, run it again",
            target.volume
        );
    }
    let restored = async {
        roll_back(&mut session, &config, &from).await?;
        session.done(OperatorRequest::VolumeRestored { name: target.volume.clone(), forget: false }).await
    };
    let restored = restored.await;
    from.release().await?;
    session.close().await;
    if let Some(kept) = kept.as_ref().filter(|_| is_lent && restored.is_ok()) {
        warn_of_guest("", &kept.target);
    }
    let kept = kept.map(|kept| kept.target);
    restored.map(|()| kept.clone()).with_context(|| {
        let undo = kept.map(|kept| format!(", or undo it with csnap snapshot rollback {kept}"));
        let name = &target.volume;
        format!(
            "{name} is partially rolled back; run the same command again to finish{}",
            undo.unwrap_or_default()
        )
    })
}

/// Has the server roll a thin volume back, and returns the snapshot that undoes it; `None` if it has to be copied.
async fn roll_back_at_once(session: &mut Session, target: &Target) -> anyhow::Result<Option<Target>> {
    let to = session.snapshot(target.clone()).await?;
    let (keep, token) = (name_of(OffsetDateTime::now_utc())?, RequestToken(draw()?));
    let request = OperatorRequest::VolumeRollback {
        target: target.clone(),
        identity: (to.volume, to.epoch),
        keep,
        token,
    };
    let kept = match session.request(request).await? {
        OperatorReply::Snapshot(kept) => kept.target,
        OperatorReply::MustCopy => return Ok(None),
        other => return Err(unexpected(&other)),
    };
    let name = &target.volume;
    let reply = session.request(OperatorRequest::VolumeShow { name: name.clone() }).await?;
    if let OperatorReply::Volume(volume) = reply
        && let Some(writer) = volume.attached.iter().find(|attachment| attachment.snapshot.is_none())
    {
        warn_of_guest(&format!(" on node {} (pid {})", writer.node, writer.pid), &kept);
    }
    Ok(Some(kept))
}

/// `kept` has what the guest remembers.
fn warn_of_guest(place: &str, kept: &Target) {
    let name = &kept.volume;
    eprintln!(
        "csnap: {name} is attached{place}: a guest that has it mounted now has stale caches; reset the \
         guest, or undo the rollback with csnap snapshot rollback {kept}"
    );
}

/// Has the volume of an open snapshot blocked, once whoever has it has lent it; and whether somebody did.
async fn borrow(session: &mut Session, to: &Volume) -> anyhow::Result<(Blocked, bool)> {
    let target = &to.geometry().target;
    let (mut asks, mut refused) = (0, None);
    loop {
        match session.request(OperatorRequest::VolumeBorrow { target: target.clone() }).await? {
            OperatorReply::Asked if asks < BORROW_ASKS_MAX => {
                (asks, refused) = (asks + 1, None);
                sleep(BORROW_PAUSE).await;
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
                match block(session, to, true).await {
                    Ok(blocked) => return Ok((blocked, reply == OperatorReply::Lent)),
                    // A new server may have given it back to the lender, who is asked again then.
                    Err(error) => refused = Some(error),
                }
            }
            other => return Err(unexpected(&other)),
        }
    }
}

/// A volume that nobody but this session may have.
pub(super) struct Blocked {
    /// The snapshot of what it held, unless that is gone.
    pub(super) kept: Option<SnapshotInfo>,
    /// It was blocked before by somebody who was interrupted: half of it may be changed.
    pub(super) resumed: bool,
}

/// Has the volume of an open snapshot blocked, to roll it back or to go on from there; `anew` also where somebody was interrupted who
/// rolled it back to another one.
pub(super) async fn block(session: &mut Session, to: &Volume, anew: bool) -> anyhow::Result<Blocked> {
    let geometry = to.geometry();
    let target = geometry.target.clone();
    let identity = (geometry.volume, geometry.snapshot.context("a snapshot has an epoch")?);
    let (keep, token) = (name_of(OffsetDateTime::now_utc())?, RequestToken(draw()?));
    let request = OperatorRequest::VolumeRestore { target, identity, anew, keep: keep.clone(), token };
    let kept = match session.request(request).await? {
        OperatorReply::Snapshot(kept) => Some(kept),
        _ => None,
    };
    let is_new = kept.as_ref().is_some_and(|kept| kept.target.snapshot.as_ref() == Some(&keep));
    Ok(Blocked { kept, resumed: !is_new })
}

/// What the volume holds now is kept: that takes as much space as is written, at most.
async fn check_space(session: &mut Session, changed: &Changed) -> anyhow::Result<()> {
    let (needed, free) = (changed.bytes(), free_bytes(session).await?);
    if needed > free {
        let (needed, free) = (size::show(needed), size::show(free));
        fail!(
            NoSpace,
            "the rollback needs up to {needed} to preserve the current contents, but the pool has only \
             {free} free; delete snapshots, or add space"
        );
    }
    Ok(())
}

/// What the pool has free.
pub(super) async fn free_bytes(session: &mut Session) -> anyhow::Result<u64> {
    match session.request(OperatorRequest::Status).await? {
        OperatorReply::Status(status) => Ok(status.free_bytes),
        other => Err(unexpected(&other)),
    }
}

/// Of the snapshot that keeps what the volume held.
fn name_of(now: OffsetDateTime) -> anyhow::Result<Name> {
    let (year, month, day) = now.to_calendar_date();
    let (hour, minute, second, milli) = now.to_hms_milli();
    let month = u8::from(month);
    let time = format!("{hour:02}{minute:02}{second:02}.{milli:03}");
    Ok(Name::new(format!("before-rollback-{year}{month:02}{day:02}-{time}"))?)
}

/// Gives a volume, which is blocked for this session, the size and content of its snapshot `from`.
async fn roll_back(session: &mut Session, config: &ClientConfig, from: &Volume) -> anyhow::Result<()> {
    let target = &from.geometry().target;
    let name = target.volume.clone();
    let volume = session.volume(&name).await?;
    if volume.id != from.geometry().volume {
        bail!("{name} was replaced by another volume during the command; check csnap volume list");
    }
    let size_bytes = from.geometry().size_bytes;
    if volume.size_bytes != size_bytes {
        resize::resize(session, config, name.clone(), size_bytes, true).await?;
    }
    let head = Target { volume: name, snapshot: None };
    // Nobody else writes from here on.
    let changed = diff::between(session, target, &head).await?;
    changed.check_from(from.geometry())?;
    let volume = Volume::open(config.clone(), head).await?;
    let copied = session.during(copy(from, &volume, &changed.ranges, Before::Anything)).await;
    let released = volume.release().await;
    copied?;
    Ok(released?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snapshot_that_is_kept_says_when() {
        let at = OffsetDateTime::from_unix_timestamp(1_765_000_000).expect("a time");
        assert_eq!(name_of(at).expect("a name").as_str(), "before-rollback-20251206-054640.000");
    }
}
