//! Creates, lists and renames snapshots.

use std::time::{Duration, SystemTime};

use csnap_admin::text::system_time;
use csnap_proto::limits::SNAPSHOTS_PER_CREATE_MAX;
use csnap_proto::message::label::Creation;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, SnapshotInfo};
use csnap_proto::{Epoch, Name, RequestToken, Target};
use csnap_transport::os::draw;

use crate::cluster::Cluster;
use crate::consent::Consent;
use crate::error::{Result, fail, unless_missing};
use crate::hold::{self, Holds};
use crate::label::{self, Labels};
use crate::session::{Session, expect_snapshot, unexpected};
use crate::space;
use crate::volume::Attachment;

/// The properties of a snapshot.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Snapshot {
    /// `VOL@SNAP`.
    pub target: Target,
    /// Identifies the snapshot within its volume. A newer snapshot has a higher one.
    pub epoch: u64,
    /// The size that the volume had.
    pub size_bytes: u64,
    /// By the server's clock.
    pub created: SystemTime,
    /// Space that deleting only this snapshot would free.
    pub own_bytes: u64,
    /// The processes that have it open.
    pub readers: Vec<Attachment>,
    /// See [`Cluster::hold`].
    pub is_held: bool,
    /// The owners of its holds.
    pub held_by: Vec<Name>,
    /// See [`Cluster::label`]. A deleted snapshot has none.
    pub labels: Labels,
    /// It was deleted, and stays under another name until nothing depends on it.
    pub is_deleted: bool,
}

impl Snapshot {
    fn new(info: SnapshotInfo, held: &Holds, labels: Labels) -> Self {
        Self {
            labels,
            is_deleted: info.is_deleted(),
            is_held: held.contains_key(&info.target),
            held_by: held.get(&info.target).cloned().unwrap_or_default(),
            target: info.target,
            epoch: info.epoch.0,
            size_bytes: info.size_bytes,
            created: system_time(info.created),
            own_bytes: info.own_bytes,
            readers: info.readers.into_iter().map(Attachment::new).collect(),
        }
    }

    async fn named(session: &mut Session, target: &Target) -> anyhow::Result<Self> {
        let info = session.snapshot(target).await?;
        let labels = label::of(session, (info.volume, Some(info.epoch))).await?;
        Ok(Self::new(info, &hold::list(session).await?, labels))
    }

    async fn all(session: &mut Session, volume: Option<&Name>) -> anyhow::Result<Vec<Self>> {
        let snapshots = session.snapshots(volume).await?;
        let (held, mut labels) = (hold::list(session).await?, label::list(session, true).await?);
        let labelled = |info: SnapshotInfo| {
            let labels = labels.remove(&(info.volume, Some(info.epoch))).unwrap_or_default();
            Self::new(info, &held, labels)
        };
        Ok(snapshots.into_iter().map(labelled).collect())
    }
}

/// The settings of new snapshots.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct SnapshotOptions {
    freeze: bool,
    labels: Labels,
    consent: Consent,
}

impl SnapshotOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Freezes the guests meanwhile, by the freeze hook of each node that has one of the volumes attached. The create fails if such a node
    /// has no hook, or its hook fails. The guests are thawed whatever becomes of this process. A file system that is mounted from the
    /// volume's [device](crate::Device) is synced, which needs no hook.
    pub fn freeze(self, freeze: bool) -> Self {
        Self { freeze, ..self }
    }

    /// Whether the node of a guest may be fenced, if that node is lost and has one of the volumes attached.
    pub fn consent(self, consent: Consent) -> Self {
        Self { consent, ..self }
    }

    /// Each snapshot has these labels from its first instant.
    pub fn labels(self, labels: Labels) -> Self {
        Self { labels, ..self }
    }
}

/// A snapshot, with the properties that are too costly for a list.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SnapshotDetails {
    /// The other properties.
    pub snapshot: Snapshot,
    /// See [`Cluster::set_snapshot_priority`].
    pub priority: i8,
    /// Space that it holds together with other snapshots.
    pub shared_bytes: u64,
}

/// The result of [`Cluster::create_snapshots`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Created {
    /// In the order of the request, without any that was deleted at once.
    pub snapshots: Vec<Snapshot>,
    /// The time that the server took, including the drain of guest writes.
    pub took: Duration,
}

impl Cluster {
    /// Creates up to 1,024 snapshots of the same instant. If one cannot be created, none is.
    ///
    /// ```no_run
    /// # async fn run(cluster: csnap::Cluster) -> csnap::Result<()> {
    /// cluster.create_snapshots(&["db-data@nightly".parse()?, "db-log@nightly".parse()?]).await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_snapshots(&self, targets: &[Target]) -> Result<Created> {
        self.create_snapshots_with(targets, &SnapshotOptions::new()).await
    }

    /// As [`Self::create_snapshots`], with labels or frozen guests.
    pub async fn create_snapshots_with(
        &self,
        targets: &[Target],
        options: &SnapshotOptions,
    ) -> Result<Created> {
        targets.iter().try_for_each(expect_snapshot)?;
        targets.iter().filter_map(|target| target.snapshot.as_ref()).try_for_each(check_new_name)?;
        match targets.len() {
            0 => fail!(Invalid, "no snapshot was named"),
            1..=SNAPSHOTS_PER_CREATE_MAX => {}
            count => fail!(
                Invalid,
                "one command can create at most {SNAPSHOTS_PER_CREATE_MAX} snapshots, not {count}"
            ),
        }
        let mut session = self.session().await?;
        let created = create(&mut session, targets, options).await;
        session.finish(created).await
    }

    /// The snapshots of one volume or of all, sorted by volume, and then oldest first.
    pub async fn snapshots(&self, volume: Option<&Name>) -> Result<Vec<Snapshot>> {
        let mut session = self.session().await?;
        let listed = Snapshot::all(&mut session, volume).await;
        session.finish(listed).await
    }

    /// One snapshot.
    pub async fn snapshot(&self, target: &Target) -> Result<Snapshot> {
        let mut session = self.session().await?;
        let found = Snapshot::named(&mut session, target).await;
        session.finish(found).await
    }

    /// One snapshot, with its priority and its shared space.
    pub async fn snapshot_details(&self, target: &Target) -> Result<SnapshotDetails> {
        let mut session = self.session().await?;
        let details = details(&mut session, target).await;
        session.finish(details).await
    }

    /// `to` is the new name, without the volume.
    pub async fn rename_snapshot(&self, target: &Target, to: &Name) -> Result<()> {
        expect_snapshot(target).and(check_new_name(to))?;
        self.done(OperatorRequest::SnapshotRename { target: target.clone(), to: to.clone() }).await
    }

    /// With `on_full = "drop-snapshots"`, a full pool drops the lowest priority first, and never 127. A new snapshot has 0.
    pub async fn set_snapshot_priority(&self, target: &Target, priority: i8) -> Result<()> {
        expect_snapshot(target)?;
        self.done(OperatorRequest::SnapshotPriority { target: target.clone(), priority: Some(priority) })
            .await
    }
}

/// A repeated delete of a name with two dots would take it for a range.
fn check_new_name(name: &Name) -> anyhow::Result<()> {
    if name.as_str().contains("..") {
        fail!(Invalid, "{name} is not a valid snapshot name: two dots denote a range, as in OLDER..SNAP");
    }
    Ok(())
}

async fn create(
    session: &mut Session,
    targets: &[Target],
    options: &SnapshotOptions,
) -> anyhow::Result<Created> {
    session.set_consent(options.consent);
    let token = RequestToken(draw());
    let creation = Creation::Snapshots { targets: targets.to_vec(), token, freeze: options.freeze };
    let request = label::request_for(creation, &options.labels)?;
    let (reply, took) = session.timed(request).await?;
    let mut created = Vec::new();
    if let OperatorReply::Snapshot(only) = reply {
        created.push(only);
    } else {
        for target in targets {
            created.extend(unless_missing(session.snapshot(target).await, true)?);
        }
    }
    Ok(Created {
        snapshots: created
            .into_iter()
            .map(|info| Snapshot::new(info, &Holds::new(), options.labels.clone()))
            .collect(),
        took,
    })
}

async fn details(session: &mut Session, target: &Target) -> anyhow::Result<SnapshotDetails> {
    let snapshot = Snapshot::named(session, target).await?;
    let reply =
        session.request(OperatorRequest::SnapshotPriority { target: target.clone(), priority: None }).await?;
    let OperatorReply::Priority(priority) = reply else { return Err(unexpected()) };
    let shared_bytes = space::held(session, &target.volume, Some(Epoch(snapshot.epoch))).await?.bytes;
    Ok(SnapshotDetails { snapshot, priority, shared_bytes })
}
