//! Checks that snapshots still hold what they did.
//!
//! The first run records the BLAKE3 hash of a snapshot. A snapshot never changes, so any other hash later means that the storage has
//! corrupted it. Of a snapshot that follows an older one of its volume, only the changed ranges are read: the rest has just been read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Context;
use bytes::Bytes;
use csnap_admin::pool;
use csnap_client::{ClientConfig, RequestError, Volume};
use csnap_pool::check;
use csnap_pool::replay::StateReplay;
use csnap_pool::term::Follower;
use csnap_proto::message::operate::{ContentHash, OperatorReply, OperatorRequest, RefusalKind, SnapshotInfo};
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::message::volume::Head;
use csnap_proto::{Epoch, Layer, Name, Target, VolumeId};
use csnap_storage::Storage;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::cluster::Cluster;
use crate::copy::{PIECE_BYTES, PIECES_AT_ONCE, on_thread, pieces, release, total, without};
use crate::diff;
use crate::error::{Code, Error, Result, fail, unless_missing};
use crate::event::Events;
use crate::hash_tree::HashTree;
use crate::session::{Session, unexpected};
use crate::sparse;

/// Direct I/O needs a size that is a multiple of this.
const DIRECT_BYTES: u64 = 4096;

/// What reading a snapshot has shown.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Verdict {
    /// The snapshot had no recorded hash, and now has one.
    Recorded,
    /// The snapshot matches its recorded hash.
    Intact,
    /// The snapshot does not match its recorded hash.
    #[non_exhaustive]
    Damaged {
        /// The recorded hash.
        expected: String,
    },
    /// The snapshot cannot be read, or its checksums are lost, so that a read may return wrong data.
    Unreadable(Error),
    /// The snapshot was deleted or renamed meanwhile.
    Gone,
}

impl Verdict {
    /// Whether the snapshot is damaged or unreadable.
    #[must_use]
    pub fn is_bad(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::Unreadable(_))
    }
}

/// The result for one snapshot.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Verification {
    /// The snapshot.
    pub target: Target,
    /// The result.
    pub verdict: Verdict,
    /// The hash of what was read, as `b3sum` prints it for a raw image.
    pub blake3: Option<String>,
    /// How much had to be read.
    pub read_bytes: u64,
}

/// Verifies snapshots one at a time. Reads bypass this host's page cache, and damage is also reported by [`Cluster::health`].
///
/// ```no_run
/// # async fn run(cluster: csnap::Cluster) -> csnap::Result<()> {
/// let mut scrub = cluster.scrub(None).await?;
/// while let Some(result) = scrub.next().await? {
///     assert!(!result.verdict.is_bad(), "{} is damaged", result.target);
/// }
/// # Ok(()) }
/// ```
#[derive(derive_more::Debug)]
#[debug("Verifier {{ left: {}, .. }}", left.len())]
pub struct Verifier {
    /// `None` after the last snapshot.
    session: Option<Session>,
    reader: Reader,
    left: std::vec::IntoIter<SnapshotInfo>,
    marked_damaged: BTreeSet<(VolumeId, Epoch)>,
    without_checksums: BTreeMap<(VolumeId, Epoch), Layer>,
}

impl Cluster {
    /// Prepares to verify these snapshots, in this order.
    pub async fn verify(&self, targets: &[Target]) -> Result<Verifier> {
        let (mut session, mut snapshots) = (self.session().await?, Vec::new());
        for target in targets {
            snapshots.push(session.snapshot(target).await?);
        }
        Ok(Verifier::new(session, snapshots).await?)
    }

    /// Prepares to verify all snapshots of one volume, or of every volume.
    pub async fn scrub(&self, volume: Option<&Name>) -> Result<Verifier> {
        let mut session = self.session().await?;
        let snapshots = session.snapshots(volume).await?;
        Ok(Verifier::new(session, snapshots).await?)
    }
}

impl Verifier {
    async fn new(mut session: Session, snapshots: Vec<SnapshotInfo>) -> anyhow::Result<Self> {
        let reader = Reader { config: session.attach_config().await?, last: None };
        let marked = session.marked().await?.into_iter();
        let marked_damaged =
            marked.filter(|marked| marked.marks.is_damaged).map(|marked| marked.snapshot).collect();
        let ids = snapshots.iter().map(|snapshot| (snapshot.volume, snapshot.epoch)).collect();
        let found = session.during(snapshots_without_checksums(reader.config.pool.clone(), ids)).await;
        let without_checksums = found.context("cannot check the pool's checksum files")?;
        Ok(Self {
            session: Some(session),
            reader,
            left: snapshots.into_iter(),
            marked_damaged,
            without_checksums,
        })
    }

    /// Verifies the next snapshot; `None` after the last. A bad snapshot is a result, not an error. If this fails or is
    /// cancelled, the next call begins the same snapshot again, so do not retry without a limit.
    pub async fn next(&mut self) -> Result<Option<Verification>> {
        let (Some(session), Some(snapshot)) = (&mut self.session, self.left.as_slice().first().cloned())
        else {
            return if let Some(session) = self.session.take() {
                session.finish(Ok(None)).await
            } else {
                Ok(None)
            };
        };
        let (volume, epoch) = (snapshot.volume, snapshot.epoch);
        let result = match self.without_checksums.get(&(volume, epoch)) {
            // No hash is recorded for data that may be wrong.
            Some(layer) => {
                let why = format!(
                    "the checksum file {} is lost or damaged, so reads may return wrong data; restore it from a copy of the pool",
                    layer.sums_path()
                );
                let verdict = Verdict::Unreadable(Error::new(Code::Damaged, why));
                Verification { target: snapshot.target, verdict, blake3: None, read_bytes: 0 }
            }
            None => self.reader.verify(session, snapshot).await?,
        };
        let is_damaged = result.verdict.is_bad();
        if !matches!(result.verdict, Verdict::Gone)
            && is_damaged != self.marked_damaged.contains(&(volume, epoch))
        {
            // The verdict stands even if the server cannot record it.
            let _ = session.policy(PolicyRequest::Verified { volume, epoch, is_damaged }).await;
        }
        self.left.next();
        Ok(Some(result))
    }
}

/// Only the journal tells a lost checksum file from one that the server has yet to write. Its reader needs a thread of its own.
pub(crate) async fn snapshots_without_checksums(
    pool: PathBuf,
    snapshots: Vec<(VolumeId, Epoch)>,
) -> anyhow::Result<BTreeMap<(VolumeId, Epoch), Layer>> {
    /// A read of the journal fails when a checkpoint replaces its files meanwhile.
    const ATTEMPTS: u32 = 5;
    if snapshots.is_empty() {
        return Ok(BTreeMap::new());
    }
    let find = async move || {
        let (pool, mut attempt) = (pool::open(&pool).await?, 1);
        loop {
            match check::snapshots_without_checksums(&pool, &snapshots).await {
                Err(_) if attempt < ATTEMPTS => attempt += 1,
                found => return Ok(found?),
            }
        }
    };
    on_thread(move || csnap_transport::runtime::new()?.block_on(find())).await?
}

/// Fails if a snapshot that is about to be copied has lost a checksum file, because the copy would hide any damage. Its reads notice a file
/// that is only corrupt.
pub(crate) async fn demand_checksum_files(
    session: &mut Session,
    pool: &Path,
    snapshot: &Volume,
) -> anyhow::Result<()> {
    let (geometry, path) = (snapshot.geometry(), pool.to_owned());
    let (volume, Some(epoch), Head::Thin { .. }) = (geometry.volume, geometry.snapshot, &geometry.head)
    else {
        return Ok(());
    };
    // The whole check reads all checksums, which would take longer than an incremental copy.
    let is_any_missing = async move || {
        let pool = pool::open(&path).await?;
        let mut follower = Follower::new(&pool, StateReplay::new(pool.id()));
        follower.advance().await?;
        let state = follower.replay().state();
        let lineage =
            Vec::from_iter(std::iter::successors(Some(volume), |id| Some(state.volume(*id)?.parent()?.0)));
        for layer in state.summed_layers().filter(|layer| lineage.contains(&layer.volume)) {
            if pool.storage.stat(&layer.sums_path()).await.is_err()
                && pool.storage.stat(&layer.path()).await.is_ok()
            {
                return anyhow::Ok(true);
            }
        }
        Ok(false)
    };
    let check = async {
        if !on_thread(move || csnap_transport::runtime::new()?.block_on(is_any_missing()))
            .await?
            .unwrap_or(true)
        {
            return Ok(());
        }
        match snapshots_without_checksums(pool.to_owned(), vec![(volume, epoch)]).await?.into_values().next()
        {
            Some(layer) => fail!(
                Damaged,
                "the checksum file {} is lost, so the data may be wrong; restore the file from a copy of the pool",
                layer.sums_path()
            ),
            None => Ok(()),
        }
    };
    session.during(Box::pin(check)).await
}

/// Reads the snapshots that have a recorded hash, and returns their number. Fails at the first that differs. Records no hash.
pub(crate) async fn against_recorded(
    session: &mut Session,
    snapshots: Vec<SnapshotInfo>,
) -> anyhow::Result<usize> {
    let (mut reader, mut verified) = (Reader { config: session.attach_config().await?, last: None }, 0);
    for snapshot in snapshots {
        if unless_missing(recorded_hash(session, &snapshot, None).await, true)?.flatten().is_none() {
            continue;
        }
        let Verification { target, verdict, .. } = reader.verify(session, snapshot).await?;
        match verdict {
            Verdict::Recorded | Verdict::Intact => verified += 1,
            Verdict::Damaged { .. } => fail!(Damaged, "{target} does not match its recorded hash"),
            Verdict::Unreadable(error) => return Err(error).context(format!("cannot read {target}")),
            Verdict::Gone => {}
        }
    }
    Ok(verified)
}

/// The snapshot's hash, after recording `first` if it had none.
async fn recorded_hash(
    session: &mut Session,
    snapshot: &SnapshotInfo,
    first: Option<ContentHash>,
) -> anyhow::Result<Option<ContentHash>> {
    match session
        .request(OperatorRequest::SnapshotHash {
            volume: snapshot.volume,
            epoch: snapshot.epoch,
            hash: first,
        })
        .await?
    {
        OperatorReply::Hash(known) => Ok(known),
        _ => Err(unexpected()),
    }
}

struct Reader {
    config: ClientConfig,
    /// The previous snapshot, with the hashes of its content.
    last: Option<(SnapshotInfo, HashTree)>,
}

impl Reader {
    async fn verify(
        &mut self,
        session: &mut Session,
        snapshot: SnapshotInfo,
    ) -> anyhow::Result<Verification> {
        let mut tree = self
            .reusable_hashes(session, &snapshot)
            .await
            .unwrap_or_else(|| HashTree::new(snapshot.size_bytes));
        let mut read_bytes = 0;
        let found = hash(session, &self.config, &snapshot, &mut tree, &mut read_bytes).await;
        let (verdict, found) = match found {
            Ok(Some(found)) => (
                unless_missing(judge(session, &snapshot, found).await, true)?.unwrap_or(Verdict::Gone),
                Some(found.to_string()),
            ),
            Ok(None) => (Verdict::Gone, None),
            Err(_) if unless_missing(recorded_hash(session, &snapshot, None).await, true)?.is_none() => {
                (Verdict::Gone, None)
            }
            Err(error) if !is_of_storage(&error) => {
                return Err(error.context(format!("cannot verify {}", snapshot.target)));
            }
            Err(error) => (Verdict::Unreadable(error.into()), None),
        };
        let target = snapshot.target.clone();
        // A wrong read, perhaps a transient one, must not become part of the first hash of the next snapshot.
        self.last = (!matches!(verdict, Verdict::Damaged { .. })).then_some((snapshot, tree));
        Ok(Verification { target, verdict, blake3: found, read_bytes })
    }

    /// The hashes of the previous snapshot that also hold for `next`, if that can be told.
    async fn reusable_hashes(&mut self, session: &mut Session, next: &SnapshotInfo) -> Option<HashTree> {
        let (last, mut tree) = self.last.take()?;
        if (last.volume, last.size_bytes) != (next.volume, next.size_bytes) || last.epoch >= next.epoch {
            return None;
        }
        let changed = diff::between(session, &last.target, &next.target).await.ok()?;
        // Other snapshots may have these names by now.
        if (changed.of.volume, changed.of.from, changed.of.to) != (next.volume, last.epoch, Some(next.epoch))
        {
            return None;
        }
        for (offset, length) in changed.ranges {
            tree.forget(offset, length);
        }
        Some(tree)
    }
}

/// Only a failure of the storage marks a snapshot as damaged. A lack of descriptors or permission, or an ended session, does not.
fn is_of_storage(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| match cause.downcast_ref() {
        Some(RequestError::Media(_)) => true,
        Some(RequestError::Refused(refusal)) => refusal.kind == RefusalKind::Media,
        _ => false,
    })
}

async fn judge(
    session: &mut Session,
    snapshot: &SnapshotInfo,
    found: ContentHash,
) -> anyhow::Result<Verdict> {
    let (known, if_equal) = match recorded_hash(session, snapshot, None).await? {
        Some(known) => (known, Verdict::Intact),
        // Somebody else may record a hash first.
        None => {
            (recorded_hash(session, snapshot, Some(found)).await?.ok_or_else(unexpected)?, Verdict::Recorded)
        }
    };
    Ok(if known == found { if_equal } else { Verdict::Damaged { expected: known.to_string() } })
}

/// Reads what `tree` lacks. `None` if the snapshot no longer has its name.
async fn hash(
    session: &mut Session,
    config: &ClientConfig,
    snapshot: &SnapshotInfo,
    tree: &mut HashTree,
    read_bytes: &mut u64,
) -> anyhow::Result<Option<ContentHash>> {
    let open = |shared| Volume::open(ClientConfig { shared, ..config.clone() }, snapshot.target.clone());
    // The page cache may hold data that the storage has lost, so direct I/O is used where the file system has it.
    let is_direct = snapshot.size_bytes.is_multiple_of(DIRECT_BYTES);
    let opened = match open(config.shared || is_direct).await {
        Err(error) if !config.shared && !matches!(error, RequestError::Refused(_)) => open(false).await,
        opened => opened,
    };
    let volume = match opened {
        Err(RequestError::Refused(refusal)) if refusal.kind == RefusalKind::NotFound => return Ok(None),
        opened => opened?,
    };
    if (volume.geometry().volume, volume.geometry().snapshot) != (snapshot.volume, Some(snapshot.epoch)) {
        return release(&volume, Ok(None)).await;
    }
    let read = async {
        let (data, events) =
            (sparse::data_in(session, &volume, &tree.unknown()).await?, session.events.clone());
        session.during(read_unknown(&volume, &sparse::joined(data), tree, read_bytes, &events)).await
    };
    release(&volume, read.await).await?;
    Ok(Some(ContentHash(tree.root().expect("all of it was read"))))
}

/// Holes, which lie between `data`, are not read. They must still be hashed, because the hash of zeros depends on their offset.
async fn read_unknown(
    volume: &Volume,
    data: &[(u64, u64)],
    tree: &mut HashTree,
    read_bytes: &mut u64,
    events: &Events,
) -> anyhow::Result<()> {
    let unknown = tree.unknown();
    let progress = events.progress(total(&unknown));
    let zeros = &Bytes::from(vec![0; usize::try_from(PIECE_BYTES)?]);
    let read = |(offset, len): (u64, usize)| async move {
        if without(&[(offset, len as u64)], data) == [(offset, len as u64)] {
            return Ok((offset, zeros.slice(..len)));
        }
        anyhow::Ok((
            offset,
            volume.read(offset, len).await.with_context(|| format!("{len} bytes at offset {offset}"))?,
        ))
    };
    let mut all = std::pin::pin!(stream::iter(pieces(&unknown)).map(read).buffered(PIECES_AT_ONCE));
    while let Some((offset, content)) = all.try_next().await? {
        tree.add(offset, &content);
        *read_bytes += content.len() as u64;
        progress.advance_to(*read_bytes);
        // Over a hole nothing else waits, and the session must be renewed.
        tokio::task::yield_now().await;
    }
    Ok(())
}
