//! What an export name means. Names are the server's, so it is asked at every opening.

use csnap_client::{Moment, OperatorError, RequestError};
use csnap_nbd::export::{ExportInfo, OpenError};
use csnap_proto::limits::MULTI_BLOCK_BYTES;
use csnap_proto::message::label::{self, SECTOR_BYTES_DEFAULT};
use csnap_proto::message::operate::{
    OperatorReply, OperatorRequest, Refusal, RefusalKind, SnapshotInfo, VolumeInfo,
};
use csnap_proto::message::policy::{PolicyReply, PolicyRequest};
use csnap_proto::message::volume::{Geometry, Head};
use csnap_proto::{ChunkSize, Epoch, MULTI, Name, SHARED, Target, VolumeId};
use tokio::task::spawn_blocking;

use super::name::{ExportName, SCRATCH};
use super::volumes::Volumes;
pub(super) use crate::guests::Mode;

/// What zeroing part of a chunk may copy and still count as quick, bytes.
const CARRIED_BYTES_MAX: u64 = 64 << 10;

/// The volume that the empty name means when there are several.
const DEFAULT_NAME: &str = "demo";

/// What a name means at one moment. Never used again for anything else.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
    derive_more::From,
    derive_more::Into,
)]
pub(super) struct Identity {
    pub(super) volume: VolumeId,
    /// Absent for the head.
    pub(super) snapshot: Option<Epoch>,
}

impl From<&Geometry> for Identity {
    fn from(geometry: &Geometry) -> Self {
        Self { volume: geometry.volume, snapshot: geometry.snapshot }
    }
}

impl Volumes {
    async fn ask(&self, request: OperatorRequest) -> Result<OperatorReply, OpenError> {
        self.operator.lock().await.request(request).await.map_err(not_done)
    }

    pub(super) async fn volumes(&self) -> Result<Vec<VolumeInfo>, OpenError> {
        let mut all: Vec<VolumeInfo> = Vec::new();
        loop {
            let after = all.last().map(|last| last.name.clone());
            match self.ask(OperatorRequest::VolumeList { after }).await? {
                OperatorReply::Volumes { rows, more } => {
                    let ended = !more || rows.is_empty();
                    all.extend(rows);
                    if ended {
                        return Ok(all);
                    }
                }
                other => return Err(unexpected(&other)),
            }
        }
    }

    /// Some snapshots of a volume, or of all, behind `after`, by volume and age; and whether there are more.
    async fn some_snapshots(
        &self,
        of: Option<&Name>,
        after: Option<&SnapshotInfo>,
    ) -> Result<(Vec<SnapshotInfo>, bool), OpenError> {
        let after = after.map(|last| (last.target.volume.clone(), last.epoch));
        match self.ask(OperatorRequest::SnapshotList { volume: of.cloned(), after }).await? {
            OperatorReply::Snapshots { rows, more } => {
                let more = more && !rows.is_empty();
                Ok((rows, more))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// The first snapshots of a volume, or of all.
    pub(super) async fn snapshots(
        &self,
        of: Option<&Name>,
        rows_max: usize,
    ) -> Result<Vec<SnapshotInfo>, OpenError> {
        let (mut all, mut more) = (Vec::new(), true);
        while more && all.len() < rows_max {
            let rows;
            (rows, more) = self.some_snapshots(of, all.last()).await?;
            all.extend(rows);
        }
        all.truncate(rows_max);
        Ok(all)
    }

    /// The youngest snapshot of a volume that was made by then.
    async fn youngest_by(&self, volume: &Name, moment: Moment) -> Result<Target, OpenError> {
        let youngest = moment.newest_of(self.snapshots(Some(volume), usize::MAX).await?);
        youngest
            .map(|snapshot| snapshot.target)
            .ok_or_else(|| OpenError::NotFound(format!("{volume} has no snapshot that old")))
    }

    /// What an export name means, and how that is to be had.
    pub(super) async fn resolve(&self, name: &str) -> Result<(Target, Mode), OpenError> {
        let parsed = name
            .parse()
            .map_err(|why| OpenError::NotFound(format!("{name:?} is not a valid export name: {why}")))?;
        let (of, mode) = match parsed {
            ExportName::Scratch(of) => (*of, Mode::Scratch),
            ExportName::InTurn(volume) => {
                (ExportName::Target(Target { volume, snapshot: None }), Mode::InTurn)
            }
            ExportName::Multi(volume) => (ExportName::Target(Target { volume, snapshot: None }), Mode::Multi),
            name => (name, Mode::Own),
        };
        let target = match of {
            ExportName::Default => self.default().await?,
            ExportName::Target(target) => target,
            ExportName::Youngest { volume, by } => self.youngest_by(&volume, by).await?,
            ExportName::Scratch(_) | ExportName::InTurn(_) | ExportName::Multi(_) => {
                unreachable!("there are no views of views")
            }
        };
        Ok((target, mode))
    }

    /// The only volume, or the one that is called so.
    async fn default(&self) -> Result<Target, OpenError> {
        let mut names = self.volumes().await?.into_iter().map(|volume| volume.name);
        let default: Option<Name> = match (names.next(), names.next()) {
            (None, _) => return Err(OpenError::NotFound("there is no volume yet".to_owned())),
            (Some(only), None) => Some(only),
            (Some(first), Some(second)) => [first, second].into_iter().chain(names).find(is_default),
        };
        let volume = default.ok_or_else(|| {
            OpenError::NotFound(format!(
                "there are several volumes, and none is called {DEFAULT_NAME}: name one"
            ))
        })?;
        Ok(Target { volume, snapshot: None })
    }

    /// Probes the pool, unless that was done. The process remembers the result, also for the day when the pool is too full for it.
    pub(super) async fn punches(&self) -> bool {
        let client = self.client.clone();
        let probe = async || spawn_blocking(move || client.capabilities()).await?.map(|found| found.punch);
        self.punches.get_or_try_init(probe).await.is_ok_and(|punches| *punches)
    }

    /// What the server knows by this name.
    pub(super) async fn look_up(&self, target: &Target) -> Result<Found, OpenError> {
        let request = match &target.snapshot {
            None => OperatorRequest::VolumeShow { name: target.volume.clone() },
            Some(_) => OperatorRequest::SnapshotShow { target: target.clone() },
        };
        match self.ask(request).await? {
            OperatorReply::Volume(volume) => {
                let identity = Identity { volume: volume.id, snapshot: None };
                let zeroes_fast = offers_fast_zero(&volume.head, volume.chunk);
                let size_bytes = volume.size_bytes;
                Ok(Found { identity, size_bytes, zeroes_fast })
            }
            OperatorReply::Snapshot(snapshot) => {
                let identity = Identity { volume: snapshot.volume, snapshot: Some(snapshot.epoch) };
                // A writable view of it may do so, and need not say so before it is there.
                Ok(Found { identity, size_bytes: snapshot.size_bytes, zeroes_fast: false })
            }
            other => Err(unexpected(&other)),
        }
    }

    /// The logical sector size of a volume or snapshot, in bytes.
    pub(super) async fn sector_bytes(&self, identity: Identity) -> Result<u32, OpenError> {
        let own = identity.snapshot.map(|_| identity.into());
        for of in [(identity.volume, None)].into_iter().chain(own) {
            if let Some(bytes) = label::sector_bytes(&self.labels(of).await?) {
                return Ok(bytes);
            }
        }
        Ok(SECTOR_BYTES_DEFAULT)
    }

    /// The id from which the serial number of a volume or snapshot comes.
    pub(super) async fn first_id(&self, identity: Identity) -> Result<VolumeId, OpenError> {
        Ok(label::first_id(&self.labels(identity.into()).await?, identity.volume))
    }

    /// How a volume or snapshot is attached. Guests get plaintext, or a refusal.
    pub(super) async fn client_for(
        &self,
        identity: Identity,
        target: &Target,
    ) -> Result<csnap_client::ClientConfig, OpenError> {
        let labels = self.labels((identity.volume, None)).await?;
        let unlocked = Box::pin(self.client.unlocking(identity.volume, &labels)).await;
        unlocked.map_err(|error| OpenError::Refused(format!("cannot open {target}: {error}")))
    }

    async fn labels(&self, of: label::ObjectId) -> Result<label::Labels, OpenError> {
        match self
            .ask(OperatorRequest::Policy(PolicyRequest::Label { of, changes: Vec::new(), only_if: None }))
            .await?
        {
            OperatorReply::Policy(PolicyReply::Labels(mut rows)) => {
                Ok(rows.pop().map(|(_, labels)| labels).unwrap_or_default())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// The name that a volume or snapshot has now. Most likely it is still `last`.
    pub(super) async fn name_of(&self, identity: Identity, last: &Target) -> Result<Target, OpenError> {
        if self.look_up(last).await.is_ok_and(|found| found.identity == identity) {
            return Ok(last.clone());
        }
        let gone = || OpenError::NotFound(format!("{last} no longer exists"));
        let volume = self
            .volumes()
            .await?
            .into_iter()
            .find(|volume| volume.id == identity.volume)
            .ok_or_else(gone)?
            .name;
        let Some(epoch) = identity.snapshot else { return Ok(Target { volume, snapshot: None }) };
        let snapshots = self.snapshots(Some(&volume), usize::MAX).await?;
        snapshots
            .into_iter()
            .find(|snapshot| snapshot.epoch == epoch)
            .map(|snapshot| snapshot.target)
            .ok_or_else(gone)
    }

    /// What a client must know of a volume that it does not attach yet.
    pub(super) async fn geometry_of(&self, target: &Target) -> Result<Geometry, OpenError> {
        match self.ask(OperatorRequest::VolumeShow { name: target.volume.clone() }).await? {
            OperatorReply::Volume(volume) => Ok(volume.geometry()),
            other => Err(unexpected(&other)),
        }
    }
}

fn is_default(name: &Name) -> bool {
    name.as_str() == DEFAULT_NAME
}

pub(super) fn description(target: &Target) -> String {
    if target.snapshot.is_some() { format!("snapshot of {}", target.volume) } else { "volume".to_owned() }
}

/// Tells NBD clients of sectors that are larger than the default. Any other disk can be written by the byte.
pub(super) fn with_sectors(info: ExportInfo, sector_bytes: u32) -> ExportInfo {
    if sector_bytes == SECTOR_BYTES_DEFAULT { info } else { ExportInfo { block_min: sector_bytes, ..info } }
}

/// What the server says of a name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Found {
    pub(super) identity: Identity,
    pub(super) size_bytes: u64,
    pub(super) zeroes_fast: bool,
}

/// Zeroing an in-place volume first copies the chunks that a snapshot shares. A thin volume copies at most one chunk at each end.
///
/// The offer does not depend on a probe of the pool, which fails while the pool is full: a client that reconnects needs the same flags.
pub(super) fn offers_fast_zero(head: &Head, chunk: ChunkSize) -> bool {
    matches!(head, Head::Thin { .. }) && chunk.bytes() <= CARRIED_BYTES_MAX
}

impl Found {
    /// The description also says which one it is: whoever connects again can tell another one of the same name.
    pub(super) fn describe(self, target: &Target) -> ExportInfo {
        let Identity { volume, snapshot } = self.identity;
        let epoch = snapshot.map(|epoch| format!("@{epoch}")).unwrap_or_default();
        ExportInfo {
            name: target.to_string(),
            description: format!("{}, {}{epoch}", description(target), volume.file_name()),
            size_bytes: self.size_bytes,
            read_only: target.snapshot.is_some(),
            block_min: 1,
            block_preferred: 4096,
            // All connections share one attachment, and its flush covers whatever was written through it.
            multi_conn: true,
            fast_zero: self.zeroes_fast,
        }
    }
}

impl Mode {
    /// What stands behind the name of what is had like this.
    pub(super) fn suffix(self) -> &'static str {
        match self {
            Self::Own => "",
            Self::Scratch => SCRATCH,
            Self::InTurn => SHARED,
            Self::Multi => MULTI,
        }
    }

    /// What is had like this, by its name.
    pub(super) fn shown(self, of: &Target, info: ExportInfo) -> ExportInfo {
        let (what, info) = match self {
            Self::Own => return info,
            Self::Scratch => ("writable view", ExportInfo { read_only: false, ..info }),
            Self::InTurn => ("had in turn", info),
            Self::Multi => ("with several writers", ExportInfo { block_min: MULTI_BLOCK_BYTES, ..info }),
        };
        ExportInfo {
            name: format!("{of}{}", self.suffix()),
            description: format!("{what}, {}", info.description),
            ..info
        }
    }
}

pub(super) fn not_attached(error: RequestError) -> OpenError {
    match error {
        RequestError::Refused(refusal) => refused(&refusal),
        error => OpenError::Refused(error.to_string()),
    }
}

pub(super) fn not_done(error: OperatorError) -> OpenError {
    match error {
        OperatorError::Refused(refusal) => refused(&refusal),
        OperatorError::Local(error) => OpenError::Refused(error.to_string()),
    }
}

fn refused(refusal: &Refusal) -> OpenError {
    match refusal.kind {
        RefusalKind::NotFound => OpenError::NotFound(refusal.reason.clone()),
        RefusalKind::Busy => OpenError::Busy(refusal.reason.clone()),
        _ => OpenError::Refused(refusal.reason.clone()),
    }
}

pub(super) fn unexpected(reply: &OperatorReply) -> OpenError {
    tracing::debug!(?reply, "unexpected reply");
    OpenError::Refused(
        "unexpected reply from the server; check that all nodes run the same version of csnap".to_owned(),
    )
}
