//! Lists, renames and limits volumes.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use csnap_admin::text::system_time;
use csnap_proto::message::label::{KEY, SECTOR_BYTES_DEFAULT, sector_bytes};
use csnap_proto::message::operate::{self, OperatorReply, OperatorRequest, VolumeInfo};
use csnap_proto::message::policy::{Limit, PolicyReply, PolicyRequest, Usage};
use csnap_proto::message::volume::Head;
use csnap_proto::{Name, Target, VolumeId};

use crate::cluster::Cluster;
use crate::consent::Consent;
use crate::error::Result;
use crate::label::{self, Labels};
use crate::owner::{self, Owner};
use crate::session::{Session, unexpected};

const MEASURE_WITHIN: Duration = Duration::from_secs(2);

/// How a volume preserves data for its snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Layout {
    /// The volume is one raw image. The first write to a chunk after a snapshot waits until the old data is copied out. On a file
    /// system, the data that snapshots share with the volume has no checksums.
    InPlace,
    /// Writes after a snapshot go to a new layer, and snapshots have checksums. Every clone is thin.
    #[default]
    Thin,
}

impl Layout {
    /// `in-place` or `thin`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::InPlace => "in-place",
            Self::Thin => "thin",
        }
    }
}

/// The properties of a volume.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Volume {
    /// Unique in the pool. It survives a rename, and is never reused.
    pub id: String,
    /// The current name.
    pub name: Name,
    /// The size that a guest sees.
    pub size_bytes: u64,
    /// How the volume preserves data for its snapshots.
    pub layout: Layout,
    /// The unit of copy-on-write.
    pub chunk_bytes: u64,
    /// The logical sector size that a guest must use: 512 or 4096.
    pub sector_bytes: u32,
    /// Whether its data is stored encrypted.
    pub is_encrypted: bool,
    /// The snapshot that a clone depends on.
    pub clone_of: Option<Target>,
    /// The path of an [adopted](crate::Source::Origin) file or device.
    pub origin: Option<String>,
    /// By the server's clock.
    pub created: SystemTime,
    /// The number of snapshots.
    pub snapshots: u64,
    /// Grows with each snapshot and each rollback.
    pub epoch: u64,
    /// Space that only the snapshots hold.
    pub snapshot_bytes: u64,
    /// Space that the volume and its snapshots take. Only [`Cluster::volumes_with_usage`] and [`Cluster::volume_with_usage`] measure it.
    pub used_bytes: Option<u64>,
    /// The rate limits. They are known where `used_bytes` is.
    pub limits: Option<Limits>,
    /// The writers first, then the readers of snapshots. A long list is cut short.
    pub attachments: Vec<Attachment>,
    /// Why the volume cannot be attached, or what its writer waits for.
    pub blocked: Option<String>,
    /// See [`Cluster::label`]. A deleted volume has none.
    pub labels: Labels,
    /// The guests that the volume belongs to.
    pub owners: Vec<Owner>,
}

impl Volume {
    pub(crate) fn new(info: VolumeInfo, labels: Labels) -> Self {
        let (layout, clone_of) = match &info.head {
            Head::Thin { clone_of, .. } => (Layout::Thin, clone_of.clone()),
            Head::Pool | Head::Adopted { .. } => (Layout::InPlace, None),
        };
        Self {
            id: info.id.file_name(),
            name: info.name,
            size_bytes: info.size_bytes,
            layout,
            chunk_bytes: info.chunk.bytes(),
            is_encrypted: labels.contains_key(KEY),
            sector_bytes: sector_bytes(&labels).unwrap_or(SECTOR_BYTES_DEFAULT),
            clone_of,
            origin: info.head.adopted_path().map(str::to_owned),
            created: system_time(info.created),
            snapshots: info.snapshots,
            epoch: info.epoch.0,
            snapshot_bytes: info.store_bytes,
            used_bytes: None,
            limits: None,
            attachments: info.attached.into_iter().map(Attachment::new).collect(),
            blocked: info.blocked,
            labels,
            owners: Vec::new(),
        }
    }

    pub(crate) async fn with_labels(
        session: &mut Session,
        info: anyhow::Result<VolumeInfo>,
    ) -> anyhow::Result<Self> {
        let info = info?;
        let labels = label::of(session, (info.id, None)).await?;
        let owners = owner::list(session, Some(info.id)).await?.remove(&info.id).unwrap_or_default();
        Ok(Self { owners, ..Self::new(info, labels) })
    }

    async fn named(session: &mut Session, name: &Name) -> anyhow::Result<Self> {
        let info = session.volume(name).await;
        Self::with_labels(session, info).await
    }

    pub(crate) async fn all(session: &mut Session) -> anyhow::Result<Vec<Self>> {
        let (volumes, mut labels) = (session.volumes().await?, label::list(session, false).await?);
        let mut owned = owner::list(session, None).await?;
        let labelled = |info: VolumeInfo| {
            let labels = labels.remove(&(info.id, None)).unwrap_or_default();
            let owners = owned.remove(&info.id).unwrap_or_default();
            Self { owners, ..Self::new(info, labels) }
        };
        Ok(volumes.into_iter().map(labelled).collect())
    }

    pub(crate) fn add_usage(&mut self, all: &BTreeMap<VolumeId, Usage>) {
        let usage = VolumeId::from_file_name(&self.id).and_then(|id| all.get(&id));
        (self.used_bytes, self.limits) =
            usage.map(|usage| (usage.used_bytes, Limits::new(usage.limit))).unzip();
    }

    /// The attachments of the volume itself, without the readers of its snapshots.
    pub fn writers(&self) -> impl Iterator<Item = &Attachment> {
        self.attachments.iter().filter(|attachment| attachment.snapshot.is_none())
    }
}

/// A process that has a volume or snapshot open.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Attachment {
    /// Identifies the attachment in the server's log.
    pub session: String,
    /// Where the process runs.
    pub node: Name,
    /// The process.
    pub pid: u32,
    /// The snapshot that it reads; `None` for a writer.
    pub snapshot: Option<Name>,
    /// `false` if the server has lost contact with the process.
    pub is_present: bool,
}

impl Attachment {
    pub(crate) fn new(attachment: operate::Attachment) -> Self {
        let operate::Attachment { session, node, pid, snapshot, present, .. } = attachment;
        Self { session: session.to_string(), node, pid, snapshot, is_present: present }
    }
}

/// The rate limits of a volume. `None` is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Reads, writes, trims and zeroings per second.
    pub iops: Option<u64>,
    /// Bytes read and written per second.
    pub bytes_per_second: Option<u64>,
}

impl Limits {
    fn new(limit: Limit) -> Self {
        let [iops, bytes_per_second] =
            [limit.iops, limit.bytes_per_second].map(|most| (most > 0).then_some(most));
        Self { iops, bytes_per_second }
    }
}

impl Cluster {
    /// All volumes, sorted by name.
    pub async fn volumes(&self) -> Result<Vec<Volume>> {
        let mut session = self.session().await?;
        let volumes = Volume::all(&mut session).await;
        session.finish(volumes).await
    }

    /// As [`Self::volumes`], with [`Volume::used_bytes`]. The server has to measure every volume's files for that.
    pub async fn volumes_with_usage(&self) -> Result<Vec<Volume>> {
        let mut session = self.session().await?;
        let volumes = async {
            session.status().await?;
            let (mut volumes, usage) = (Volume::all(&mut session).await?, session.usage().await?);
            volumes.iter_mut().for_each(|volume| volume.add_usage(&usage));
            Ok(volumes)
        };
        let volumes = volumes.await;
        session.finish(volumes).await
    }

    /// As [`Self::volume`], with the used space and the limits. If the storage does not answer within 2 s, the space is an earlier figure.
    pub async fn volume_with_usage(&self, name: &Name) -> Result<Volume> {
        let mut session = self.session().await?;
        let volume = async {
            let mut volume = Volume::named(&mut session, name).await?;
            let _ = tokio::time::timeout(MEASURE_WITHIN, session.status()).await;
            volume.add_usage(&session.usage().await?);
            Ok(volume)
        };
        let volume = volume.await;
        session.finish(volume).await
    }

    /// One volume.
    ///
    /// ```no_run
    /// # async fn run(cluster: csnap::Cluster) -> csnap::Result<()> {
    /// match cluster.volume(&"vm1".parse()?).await {
    ///     Ok(volume) => println!("{} bytes", volume.size_bytes),
    ///     Err(error) if error.code() == csnap::Code::NotFound => println!("no such volume"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn volume(&self, name: &Name) -> Result<Volume> {
        let mut session = self.session().await?;
        let volume = Volume::named(&mut session, name).await;
        session.finish(volume).await
    }

    /// Running guests keep the volume, also when they reconnect. Other clients must use the new name.
    pub async fn rename_volume(&self, from: &Name, to: &Name) -> Result<()> {
        self.rename_volume_with(from, to, Consent::Withheld).await
    }

    /// As [`Self::rename_volume`]. If a pattern makes the volume's backups, the losses are their end, or those that the new name's pattern
    /// would delete.
    pub async fn rename_volume_with(&self, from: &Name, to: &Name, consent: Consent) -> Result<()> {
        let mut session = self.session().await?;
        let renamed = async {
            session.volume(from).await?;
            if consent != Consent::Given {
                consent.check(Box::pin(self.losses_of_rename(&mut session, from, to)).await?)?;
            }
            session.done(OperatorRequest::VolumeRename { from: from.clone(), to: to.clone() }).await
        };
        let renamed = renamed.await;
        session.finish(renamed).await
    }

    /// Changes a volume's limits, and returns the new ones. `None` keeps a limit, and 0 removes it. A running guest is affected at once.
    pub async fn limit(
        &self,
        name: &Name,
        iops: Option<u64>,
        bytes_per_second: Option<u64>,
    ) -> Result<Limits> {
        let mut session = self.session().await?;
        let reply =
            session.policy(PolicyRequest::Limit { volume: name.clone(), iops, bytes_per_second }).await;
        let OperatorReply::Policy(PolicyReply::Limit(limit)) = session.finish(reply).await? else {
            return Err(unexpected().into());
        };
        Ok(Limits::new(limit))
    }
}

impl Volume {
    /// The node that has the volume as an [exclusive device](Cluster::attach_device), also while its exporter is down.
    #[must_use]
    pub fn reserved_for(&self) -> Option<&str> {
        let device = self.owners.iter().find(|owner| owner.is_device() && owner.is_exclusive());
        device.map(|device| device.node().as_str())
    }
}
