//! `csnap snapshot verify` and `csnap scrub`: whether snapshots still hold what they did.
//!
//! The first time what is read is noted, as the blake3 of all of it: what `b3sum` says of an image of the snapshot. From then on
//! anything else is damage of the medium, for a snapshot never changes.

use std::path::Path;

use anyhow::{Context, bail};
use csnap_client::{ClientConfig, RequestError, Volume};
use csnap_proto::Name;
use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{ContentHash, OperatorReply, OperatorRequest, RefusalKind, SnapshotInfo};
use futures_util::{StreamExt, stream};
use serde_json::json;

use super::content::{PIECES_AT_ONCE, client_config, pieces, progress};
use super::snapshot::listed;
use crate::args::SnapshotName;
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

pub(crate) async fn run(dir: &Path, json: bool, targets: Vec<SnapshotName>) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let mut snapshots = Vec::new();
    for SnapshotName(target) in targets {
        match session.request(OperatorRequest::SnapshotShow { target }).await? {
            OperatorReply::Snapshot(snapshot) => snapshots.push(snapshot),
            other => return Err(unexpected(&other)),
        }
    }
    verify(session, json, snapshots).await
}

pub(crate) async fn scrub(dir: &Path, json: bool, volume: Option<Name>) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let snapshots = listed(&mut session, volume.as_ref()).await?;
    verify(session, json, snapshots).await
}

/// One after another; what is wrong with one keeps nobody from looking at the others.
async fn verify(mut session: Session, json: bool, snapshots: Vec<SnapshotInfo>) -> anyhow::Result<()> {
    agents::wish(&session.agent, ToAgent::WriterHello { instance: session.instance }).await?;
    let config = client_config(&session).await?;
    let (count, mut bad) = (snapshots.len(), 0);
    for snapshot in snapshots {
        let verdict = look(&mut session, &config, &snapshot).await?;
        bad += usize::from(matches!(verdict, Verdict::Damaged { .. } | Verdict::Unreadable(_)));
        let (hash, text) = match verdict {
            Verdict::First(hash) => (Some(hash), "read for the first time".to_owned()),
            Verdict::Same(hash) => (Some(hash), "as before".to_owned()),
            Verdict::Damaged { found, known } => (Some(found), format!("damaged: it was {known}")),
            Verdict::Unreadable(error) => (None, format!("cannot be read: {error:#}")),
            Verdict::Gone => (None, "deleted or renamed meanwhile".to_owned()),
        };
        let (target, hash) = (snapshot.target.to_string(), hash.map(|hash| hash.to_string()));
        if json {
            output::json(&json!({ "snapshot": target, "blake3": hash, "verdict": text }))?;
        } else {
            output::print(&format!("{}  {target}  {text}\n", hash.as_deref().unwrap_or("-")))?;
        }
    }
    session.close().await;
    if bad > 0 {
        bail!(
            "of {count} snapshots {bad} are damaged or cannot be read; restore what you need of them from a copy"
        );
    }
    Ok(())
}

async fn look(
    session: &mut Session,
    config: &ClientConfig,
    snapshot: &SnapshotInfo,
) -> anyhow::Result<Verdict> {
    let found = match session.during(read(config, snapshot)).await {
        Ok(Some(found)) => found,
        Ok(None) => return Ok(Verdict::Gone),
        Err(error) => return Ok(Verdict::Unreadable(error)),
    };
    let (volume, epoch) = (snapshot.volume, snapshot.epoch);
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
async fn read(config: &ClientConfig, snapshot: &SnapshotInfo) -> anyhow::Result<Option<ContentHash>> {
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
    let bar = progress(geometry.size_bytes);
    let read = async |(offset, length): (u64, u64)| {
        let len = usize::try_from(length).expect("a piece is small");
        volume.read(offset, len).await.with_context(|| format!("its {len} bytes at {offset}"))
    };
    let mut hasher = blake3::Hasher::new();
    let all = stream::iter(pieces(0, geometry.size_bytes)).map(read).buffered(PIECES_AT_ONCE);
    let mut all = std::pin::pin!(all);
    while let Some(content) = all.next().await {
        let content = content?;
        hasher.update(&content);
        bar.inc(content.len() as u64);
    }
    bar.finish_and_clear();
    volume.release().await?;
    Ok(Some(ContentHash(*hasher.finalize().as_bytes())))
}
