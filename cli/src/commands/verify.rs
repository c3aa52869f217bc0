//! `csnap snapshot verify` and `csnap scrub`: whether snapshots still hold what they did.
//!
//! The first time what is read is noted, as the blake3 of all of it: what `b3sum` says of an image of the snapshot. From then on
//! anything else is damage of the medium, for a snapshot never changes.
//!
//! Of a snapshot that follows an older one of its volume only what changed is read: the rest lies where it has just been read.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Context;
use csnap_client::{ClientConfig, RequestError, Volume};
use csnap_proto::Name;
use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{ContentHash, OperatorReply, OperatorRequest, RefusalKind, SnapshotInfo};
use csnap_proto::message::policy::PolicyRequest;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use super::content::{PIECES_AT_ONCE, client_config, pieces, progress};
use super::diff;
use super::tree::HashTree;
use crate::failure::fail;
use crate::names::Named;
use crate::operator::{Session, unexpected};
use crate::{agents, output};

/// What direct I/O wants sizes to be a multiple of, bytes.
const DIRECT_BYTES: u64 = 4096;

/// What was found of one snapshot.
enum Verdict {
    /// Nothing was known of it before.
    First(ContentHash),
    Same(ContentHash),
    /// It is not what was known.
    Damaged {
        found: ContentHash,
        known: ContentHash,
    },
    Unreadable(anyhow::Error),
    /// Nothing had its name when its turn came, or something else.
    Gone,
}

/// The snapshot whose turn it is, and what is known of its content.
struct Reading {
    snapshot: SnapshotInfo,
    tree: HashTree,
    /// Of this snapshot.
    read_bytes: u64,
}

pub(crate) async fn run(dir: &Path, json: bool, targets: Vec<Named>) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let mut snapshots = Vec::new();
    for named in targets {
        snapshots.push(session.snapshot(named.resolve(dir).await?).await?);
    }
    verify(session, json, snapshots).await
}

pub(crate) async fn scrub(dir: &Path, json: bool, volume: Option<Name>) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let snapshots = session.snapshots(volume.as_ref()).await?;
    verify(session, json, snapshots).await
}

/// One after another; what is wrong with one keeps nobody from looking at the others.
async fn verify(mut session: Session, json: bool, snapshots: Vec<SnapshotInfo>) -> anyhow::Result<()> {
    agents::wish(&session.agent, ToAgent::WriterHello { instance: session.instance }).await?;
    let config = client_config(&session).await?;
    let (count, mut bad) = (snapshots.len(), 0);
    let mut before = None;
    let marked: BTreeSet<_> = session
        .marked()
        .await?
        .into_iter()
        .filter(|marked| marked.marks.is_damaged)
        .map(|marked| marked.snapshot)
        .collect();
    for snapshot in snapshots {
        let (volume, epoch) = (snapshot.volume, snapshot.epoch);
        let carried = carry_over(&mut session, before.take(), &snapshot).await;
        let tree = carried.unwrap_or_else(|| HashTree::new(snapshot.size_bytes));
        let mut reading = Reading { snapshot, tree, read_bytes: 0 };
        let verdict = look(&mut session, &config, &mut reading).await?;
        let (target, read) = (reading.snapshot.target.to_string(), reading.read_bytes);
        // What was read wrongly, maybe only this once, must not become the hash of a snapshot that has none yet.
        before = (!matches!(verdict, Verdict::Damaged { .. })).then_some(reading);
        let is_damaged = matches!(verdict, Verdict::Damaged { .. } | Verdict::Unreadable(_));
        bad += usize::from(is_damaged);
        if is_damaged != marked.contains(&(volume, epoch)) {
            // For `csnap health`. A pool that is not upgraded refuses it, and the verdict stands all the same.
            let _ = session.policy(PolicyRequest::Verified { volume, epoch, is_damaged }).await;
        }
        let (hash, text) = match verdict {
            Verdict::First(hash) => (Some(hash), "read for the first time".to_owned()),
            Verdict::Same(hash) => (Some(hash), "as before".to_owned()),
            Verdict::Damaged { found, known } => (Some(found), format!("damaged: it was {known}")),
            Verdict::Unreadable(error) => (None, format!("cannot be read: {error:#}")),
            Verdict::Gone => (None, "deleted or renamed meanwhile".to_owned()),
        };
        let hash = hash.map(|hash| hash.to_string());
        if json {
            output::json(
                &json!({ "snapshot": target, "blake3": hash, "verdict": text, "read_bytes": read }),
            )?;
        } else {
            output::print(&format!("{}  {target}  {text}\n", hash.as_deref().unwrap_or("-")))?;
        }
    }
    session.close().await;
    if bad > 0 {
        fail!(
            Damaged,
            "{bad} of {count} snapshots are damaged or cannot be read; restore the ones that you need from \
             a backup"
        );
    }
    Ok(())
}

/// Reads the snapshots that have a recorded hash, and returns their number. Fails at the first that differs. Records no hash.
pub(super) async fn against_recorded(
    session: &mut Session,
    snapshots: Vec<SnapshotInfo>,
) -> anyhow::Result<usize> {
    agents::wish(&session.agent, ToAgent::WriterHello { instance: session.instance }).await?;
    let config = client_config(session).await?;
    let (mut verified, mut before) = (0, None);
    for snapshot in snapshots {
        let recorded =
            OperatorRequest::SnapshotHash { volume: snapshot.volume, epoch: snapshot.epoch, hash: None };
        if matches!(session.request(recorded).await?, OperatorReply::Hash(None)) {
            continue;
        }
        let carried = carry_over(session, before.take(), &snapshot).await;
        let tree = carried.unwrap_or_else(|| HashTree::new(snapshot.size_bytes));
        let mut reading = Reading { snapshot, tree, read_bytes: 0 };
        let target = reading.snapshot.target.clone();
        match look(session, &config, &mut reading).await? {
            Verdict::First(_) | Verdict::Same(_) => verified += 1,
            Verdict::Damaged { .. } => fail!(Damaged, "{target} does not match its recorded hash"),
            Verdict::Unreadable(error) => return Err(error.context(format!("cannot read {target}"))),
            Verdict::Gone => continue,
        }
        before = Some(reading);
    }
    Ok(verified)
}

/// What was read of the snapshot `before` and holds for the `next` one as well; `None` where that cannot be told.
async fn carry_over(session: &mut Session, before: Option<Reading>, next: &SnapshotInfo) -> Option<HashTree> {
    let Reading { snapshot: before, mut tree, .. } = before?;
    if (before.volume, before.size_bytes) != (next.volume, next.size_bytes) || before.epoch >= next.epoch {
        return None;
    }
    let changed = diff::between(session, &before.target, &next.target).await.ok()?;
    // Their names may have gone to others.
    if (changed.of.volume, changed.of.from, changed.of.to) != (next.volume, before.epoch, Some(next.epoch)) {
        return None;
    }
    for (offset, length) in changed.ranges {
        tree.forget(offset, length);
    }
    Some(tree)
}

async fn look(
    session: &mut Session,
    config: &ClientConfig,
    reading: &mut Reading,
) -> anyhow::Result<Verdict> {
    let found = match session.during(read(config, reading)).await {
        Ok(Some(found)) => found,
        Ok(None) => return Ok(Verdict::Gone),
        Err(error) => return Ok(Verdict::Unreadable(error)),
    };
    let (volume, epoch) = (reading.snapshot.volume, reading.snapshot.epoch);
    let mut ask =
        async |hash| match session.request(OperatorRequest::SnapshotHash { volume, epoch, hash }).await? {
            OperatorReply::Hash(known) => Ok(known),
            other => Err(unexpected(&other)),
        };
    if let Some(known) = ask(None).await? {
        let is_same = known == found;
        return Ok(if is_same { Verdict::Same(found) } else { Verdict::Damaged { found, known } });
    }
    // Somebody else may have read it meanwhile.
    let known = ask(Some(found)).await?.context("it was just said")?;
    Ok(if known == found { Verdict::First(found) } else { Verdict::Damaged { found, known } })
}

/// The hash of all that a snapshot holds; `None` if its name means nothing, or another one, by now.
async fn read(config: &ClientConfig, reading: &mut Reading) -> anyhow::Result<Option<ContentHash>> {
    let snapshot = &reading.snapshot;
    let open = |shared| Volume::open(ClientConfig { shared, ..config.clone() }, snapshot.target.clone());
    // Past this host's page cache, which remembers what the medium may have lost; where the file system can do that.
    let is_direct = snapshot.size_bytes.is_multiple_of(DIRECT_BYTES);
    let opened = match open(config.shared || is_direct).await {
        Err(error) if !config.shared && !matches!(error, RequestError::Refused(_)) => open(false).await,
        opened => opened,
    };
    let volume = match opened {
        Err(RequestError::Refused(refusal)) if refusal.kind == RefusalKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let geometry = volume.geometry();
    if (geometry.volume, geometry.snapshot) != (snapshot.volume, Some(snapshot.epoch)) {
        volume.release().await?;
        return Ok(None);
    }
    let read = read_unknown(&volume, reading).await;
    let released = volume.release().await;
    read?;
    released?;
    Ok(Some(ContentHash(reading.tree.root().expect("all of it was read"))))
}

async fn read_unknown(volume: &Volume, reading: &mut Reading) -> anyhow::Result<()> {
    let unknown = reading.tree.unknown();
    let bar = progress(unknown.iter().map(|(_, length)| length).sum());
    let read = async |(offset, length): (u64, u64)| {
        let len = usize::try_from(length).expect("a piece is small");
        let content = volume.read(offset, len).await;
        anyhow::Ok((offset, content.with_context(|| format!("{len} bytes at offset {offset}"))?))
    };
    let all = unknown.into_iter().flat_map(|(offset, length)| pieces(offset, length));
    let mut all = std::pin::pin!(stream::iter(all).map(read).buffered(PIECES_AT_ONCE));
    while let Some((offset, content)) = all.try_next().await? {
        reading.tree.add(offset, &content);
        reading.read_bytes += content.len() as u64;
        bar.set_position(reading.read_bytes);
    }
    bar.finish_and_clear();
    Ok(())
}
