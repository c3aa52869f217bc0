//! One operation's conversation with the server, across failovers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use csnap_admin::{agents, pool};
use csnap_client::{ClientConfig, Operator, OperatorError, ServerSource};
use csnap_pool::term::PoolToml;
use csnap_proto::limits::NAME_BYTES_MAX;
use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{
    OperatorReply, OperatorRequest, Refusal, ServerStatus, SnapshotInfo, VolumeInfo,
};
use csnap_proto::message::owner::{self, Obstacle, OwnerReply};
use csnap_proto::message::policy::{Marked, PolicyReply, PolicyRequest, Usage};
use csnap_proto::{InstanceId, Name, Target, Term, VolumeId};
use nix::unistd::{Uid, User};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::consent::Consent;
use crate::error::{Error, Result, fail};
use crate::event::Events;
use crate::instance::Instance;

/// A failover that lasts this long needs an operator.
const SERVER_WITHIN: Duration = Duration::from_secs(60);

/// After this long the caller is told why there is no server.
const EXPLAIN_AFTER: Duration = Duration::from_secs(3);

/// How long an operation waits for the end of its session. The rest happens in the background.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// Between attempts while a lost node is being fenced, or a `+shared` attachment may be ending.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// After its last connection has closed, a `+shared` volume is synced, and then reserved for 3 s.
const SHARED_USE_ENDS_WITHIN: Duration = Duration::from_secs(8);

/// An exporter gives up the volume of a guest that has exited well within this time.
pub(crate) const OWNERSHIP_ENDS_WITHIN: Duration = Duration::from_secs(1);

pub(crate) struct Session {
    instance: Instance,
    /// The socket of the agent of `node`, on which this process counts as running.
    pub(crate) agent: PathBuf,
    pub(crate) node: Name,
    /// The newest term that serves.
    serves: watch::Receiver<Term>,
    consent: Consent,
    pub(crate) events: Events,
}

impl Session {
    /// Finds the server through any of the agents `all`. It connects at the first request.
    pub(crate) fn new(all: Vec<PathBuf>, agent: PathBuf, node: Name, events: Events) -> anyhow::Result<Self> {
        Self::of_user(user(), all, agent, node, events)
    }

    pub(crate) fn of_user(
        user: String,
        all: Vec<PathBuf>,
        agent: PathBuf,
        node: Name,
        events: Events,
    ) -> anyhow::Result<Self> {
        let serves = agents::serving_term(agent.clone());
        let operator = |id| {
            let mut operator =
                Operator::new(ServerSource::Agents(all), node.clone(), id)?.told_by(serves.clone());
            operator.introduce(user.clone());
            Ok(operator)
        };
        Ok(Self {
            instance: Instance::new(operator)?,
            agent,
            node,
            serves,
            consent: Consent::Withheld,
            events,
        })
    }

    /// Ends the session, and passes on the operation's result.
    pub(crate) async fn finish<T>(mut self, result: anyhow::Result<T>) -> Result<T> {
        self.close().await;
        Ok(result?)
    }

    pub(crate) async fn close(&mut self) {
        if let Some(ending) = self.instance.end() {
            let _ = timeout(CLOSE_WITHIN, ending).await;
        }
    }

    /// Sends one request. Waits through failovers, while a lost node is being fenced, and while a `+shared` attachment ends.
    pub(crate) async fn request(&mut self, request: OperatorRequest) -> anyhow::Result<OperatorReply> {
        let mut first_refused = None;
        loop {
            let asking = Box::pin(self.instance.operator().request(request.clone()));
            let refusal: Refusal = match with_server(&self.agent, &self.events, asking).await {
                Ok(OperatorReply::Owner(OwnerReply::Losses(losses))) => {
                    // A guest that has just exited is still an owner for a moment.
                    if losses.is_empty()
                        || first_refused.get_or_insert_with(Instant::now).elapsed() >= OWNERSHIP_ENDS_WITHIN
                    {
                        self.consent.check(losses.into_iter().map(crate::owner::loss).collect())?;
                        return Err(unexpected());
                    }
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
                Ok(reply) => return Ok(reply),
                Err(error) => error.downcast()?,
            };
            let obstacle = self.instance.operator().obstacle();
            let passes_within = match obstacle {
                Some(Obstacle::Fencing) => Duration::MAX,
                Some(Obstacle::SharedUse) => SHARED_USE_ENDS_WITHIN,
                Some(Obstacle::Owned) => OWNERSHIP_ENDS_WITHIN,
                Some(Obstacle::Attached) | None => Duration::ZERO,
            };
            first_refused.take_if(|_| obstacle == Some(Obstacle::Fencing));
            if first_refused.get_or_insert_with(Instant::now).elapsed() >= passes_within {
                return Err(Error::refused(refusal, obstacle).into());
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// States whether this session's snapshots and rollbacks may stop or override guests. The server works out which guests those are.
    pub(crate) fn set_consent(&mut self, consent: Consent) {
        self.consent = consent;
        let stated = match consent {
            Consent::Withheld => owner::Consent::Withheld,
            Consent::Given => owner::Consent::Given,
            Consent::DryRun => owner::Consent::DryRun,
        };
        self.instance.operator().set_consent(stated);
    }

    /// Also returns how long the request took, once there was a server to ask.
    pub(crate) async fn timed(
        &mut self,
        request: OperatorRequest,
    ) -> anyhow::Result<(OperatorReply, Duration)> {
        with_server(&self.agent, &self.events, Box::pin(self.instance.operator().connect())).await?;
        let asked = Instant::now();
        Ok((self.request(request).await?, asked.elapsed()))
    }

    /// A request whose only answer is success.
    pub(crate) async fn done(&mut self, request: OperatorRequest) -> anyhow::Result<()> {
        match self.request(request).await? {
            OperatorReply::Done => Ok(()),
            _ => Err(unexpected()),
        }
    }

    /// Renews the session during `work`, which may take hours. A hidden or blocked volume belongs to the session.
    pub(crate) async fn during<T>(
        &mut self,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        tokio::select! {
            done = work => done,
            never = Box::pin(report_outages(&self.agent, &self.events)) => match never {},
            ended = Box::pin(self.instance.operator().stay()) => match ended? {},
        }
    }

    /// Renews the session for this long.
    pub(crate) async fn pause(&mut self, duration: Duration) -> anyhow::Result<()> {
        self.during(async {
            sleep(duration).await;
            Ok(())
        })
        .await
    }

    /// How this operation attaches volumes. If the process dies, its agent has them released.
    pub(crate) async fn attach_config(&self) -> anyhow::Result<ClientConfig> {
        self.attach_config_as(self.instance.id).await
    }

    pub(crate) async fn attach_config_as(&self, instance: InstanceId) -> anyhow::Result<ClientConfig> {
        agents::request(&self.agent, ToAgent::WriterHello { instance }).await?;
        Ok(ClientConfig { instance, ..self.pool_config().await? })
    }

    /// The pool's location and kind. Not for attaching, because the agent does not watch the process.
    pub(crate) async fn pool_config(&self) -> anyhow::Result<ClientConfig> {
        let path = pool::path_of(&self.agent).await?;
        let shared = pool::open(&path).await?.toml.shared;
        let servers = ServerSource::Agents(vec![self.agent.clone()]);
        let config = ClientConfig::new(servers, path, self.node.clone(), self.instance.id);
        Ok(ClientConfig { shared, demands_checksums: true, serves: self.serves.clone(), ..config })
    }

    /// The server also measures the volumes' files for this.
    pub(crate) async fn status(&mut self) -> anyhow::Result<ServerStatus> {
        match self.request(OperatorRequest::Status).await? {
            OperatorReply::Status(status) => Ok(*status),
            _ => Err(unexpected()),
        }
    }

    pub(crate) async fn volume(&mut self, name: &Name) -> anyhow::Result<VolumeInfo> {
        self.request_volume(OperatorRequest::VolumeShow { name: name.clone() }).await
    }

    /// A request that is answered with a volume.
    pub(crate) async fn request_volume(&mut self, request: OperatorRequest) -> anyhow::Result<VolumeInfo> {
        match self.request(request).await? {
            OperatorReply::Volume(volume) => Ok(volume),
            _ => Err(unexpected()),
        }
    }

    pub(crate) async fn snapshot(&mut self, target: &Target) -> anyhow::Result<SnapshotInfo> {
        expect_snapshot(target)?;
        match self.request(OperatorRequest::SnapshotShow { target: target.clone() }).await? {
            OperatorReply::Snapshot(snapshot) => Ok(snapshot),
            _ => Err(unexpected()),
        }
    }

    /// Every volume, sorted by name.
    pub(crate) async fn volumes(&mut self) -> anyhow::Result<Vec<VolumeInfo>> {
        let mut all: Vec<VolumeInfo> = Vec::new();
        loop {
            let after = all.last().map(|last| last.name.clone());
            let reply = self.request(OperatorRequest::VolumeList { after }).await?;
            let OperatorReply::Volumes { rows, more } = reply else { return Err(unexpected()) };
            let is_last = !more || rows.is_empty();
            all.extend(rows);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// The snapshots of one volume or of all, sorted by volume and age.
    pub(crate) async fn snapshots(&mut self, of: Option<&Name>) -> anyhow::Result<Vec<SnapshotInfo>> {
        let mut all: Vec<SnapshotInfo> = Vec::new();
        loop {
            let after = all.last().map(|last| (last.target.volume.clone(), last.epoch));
            let reply = self.request(OperatorRequest::SnapshotList { volume: of.cloned(), after }).await?;
            let OperatorReply::Snapshots { rows, more } = reply else { return Err(unexpected()) };
            let is_last = !more || rows.is_empty();
            all.extend(rows);
            if is_last {
                return Ok(all);
            }
        }
    }

    pub(crate) async fn pool_toml(&self) -> anyhow::Result<PoolToml> {
        Ok(pool::open(&pool::path_of(&self.agent).await?).await?.toml)
    }

    pub(crate) async fn policy(&mut self, request: PolicyRequest) -> anyhow::Result<OperatorReply> {
        self.request(OperatorRequest::Policy(request)).await
    }

    /// Every row of a paged list. `after` makes the request for the page that follows a row.
    pub(crate) async fn list<T>(
        &mut self,
        after: impl Fn(Option<&T>) -> PolicyRequest,
        rows: fn(PolicyReply) -> Option<Vec<T>>,
    ) -> anyhow::Result<Vec<T>> {
        let mut all = Vec::new();
        loop {
            let request = after(all.last());
            let OperatorReply::Policy(reply) = self.policy(request).await? else { return Err(unexpected()) };
            match rows(reply).ok_or_else(unexpected)? {
                page if page.is_empty() => return Ok(all),
                page => all.extend(page),
            }
        }
    }

    /// The snapshots that are held or damaged.
    pub(crate) async fn marked(&mut self) -> anyhow::Result<Vec<Marked>> {
        self.list(
            |last| PolicyRequest::MarkedList { after: last.map(|last: &Marked| last.snapshot) },
            |reply| if let PolicyReply::Marked(rows) = reply { Some(rows) } else { None },
        )
        .await
    }

    /// Each volume's space as the last [`Self::status`] measured it, and its limit.
    pub(crate) async fn usage(&mut self) -> anyhow::Result<BTreeMap<VolumeId, Usage>> {
        let rows = self.list::<Usage>(
            |last| PolicyRequest::UsageList { after: last.map(|last| last.volume) },
            |reply| if let PolicyReply::Usage(rows) = reply { Some(rows) } else { None },
        );
        Ok(rows.await?.into_iter().map(|usage| (usage.volume, usage)).collect())
    }
}

pub(crate) fn unexpected() -> anyhow::Error {
    anyhow::anyhow!("unexpected reply from the server; check that all nodes run the same version of csnap")
}

pub(crate) fn expect_snapshot(target: &Target) -> anyhow::Result<()> {
    if target.snapshot.is_none() {
        fail!(Invalid, "{target} is a volume; expected a snapshot name, VOL@SNAP");
    }
    Ok(())
}

/// The volume itself, as opposed to its snapshots.
pub(crate) fn live(volume: &Name) -> Target {
    Target { volume: volume.clone(), snapshot: None }
}

/// Gives `asking` as long as a failover may take, and reports why there is no server.
async fn with_server<T>(
    agent: &Path,
    events: &Events,
    asking: impl Future<Output = Result<T, OperatorError>>,
) -> anyhow::Result<T> {
    let explaining = async {
        sleep(EXPLAIN_AFTER).await;
        if let Some(why) = why_no_server(agent).await {
            events.waiting(&format!("waiting for a server: {why}"));
        }
        std::future::pending::<std::convert::Infallible>().await
    };
    let answer = tokio::select! {
        answer = timeout(SERVER_WITHIN, asking) => answer,
        never = explaining => match never {},
    };
    match answer {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(OperatorError::Refused(refusal))) => Err(refusal.into()),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => {
            let why = why_no_server(agent).await.unwrap_or_else(|| "the server is not responding".to_owned());
            let seconds = SERVER_WITHIN.as_secs();
            fail!(Unavailable, "no server available after {seconds} s: {why}; see csnap status and the logs")
        }
    }
}

/// Says once for each outage that the work waits. A failover is too short to be reported.
async fn report_outages(agent: &Path, events: &Events) -> std::convert::Infallible {
    let mut looks_in_vain = 0_u32;
    loop {
        sleep(EXPLAIN_AFTER).await;
        let outage = match agents::status(agent).await {
            Ok(status) => status.vacancy,
            Err(error) => Some(format!("the agent is not responding: {error:#}")),
        };
        looks_in_vain = if outage.is_some() { looks_in_vain.saturating_add(1) } else { 0 };
        if let Some(why) = outage.filter(|_| looks_in_vain == 3) {
            events.notice(&format!("waiting for a server: {why}"));
        }
    }
}

async fn why_no_server(agent: &Path) -> Option<String> {
    match agents::status(agent).await.context("the agent is not responding either") {
        Ok(status) => status
            .vacancy
            .or_else(|| status.nodes.into_iter().find(|node| node.node == status.node)?.info.trouble),
        Err(error) => Some(format!("{error:#}")),
    }
}

/// The user that the history names. Under sudo, that is the person and not root.
fn user() -> String {
    let uid = Uid::current();
    let sudo = std::env::var("SUDO_USER").ok().filter(|name| uid.is_root() && !name.is_empty());
    let mut name = sudo.or_else(|| Some(User::from_uid(uid).ok()??.name)).unwrap_or_else(|| uid.to_string());
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
    name
}
