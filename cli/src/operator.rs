//! A command's conversation with the server, through any agent under the directory.

mod policy;

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use csnap_client::{Operator, OperatorError, ServerSource};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Refusal, SnapshotInfo, VolumeInfo};
use csnap_proto::{InstanceId, Name, Target, Term};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::agents;
use crate::failure::fail;

/// A failover is a pause; one that lasts this long needs somebody to look at it.
const PATIENCE: Duration = Duration::from_secs(60);

/// After this long a person is told what is waited for.
const TELL_AFTER: Duration = Duration::from_secs(3);

/// Between attempts while a lost node is being fenced.
const FENCE_PAUSE: Duration = Duration::from_millis(100);

/// An operator's session with whichever server serves.
pub(crate) struct Session {
    operator: Operator,
    /// Socket of the agent that is asked for servers.
    pub(crate) agent: PathBuf,
    /// Its node.
    pub(crate) node: Name,
    /// This run of this process.
    pub(crate) instance: InstanceId,
    /// The newest term that serves.
    pub(crate) serves: watch::Receiver<Term>,
    has_policies: Option<bool>,
}

/// Sixteen random bytes.
pub(crate) fn draw() -> anyhow::Result<[u8; 16]> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| anyhow::anyhow!("cannot get random bytes: {error}"))?;
    Ok(bytes)
}

impl Session {
    /// Through whichever agent under `dir` has a server first; for its own part on the node of the first that answers.
    pub(crate) async fn open(dir: &Path) -> anyhow::Result<Self> {
        let (agent, status) = agents::any(dir).await?;
        let all = agents::find(dir)?.into_iter().map(|agent| agent.path).collect();
        Self::new(all, agent, status.node)
    }

    /// Through any of these nodes' agents; for its own part on the first.
    pub(crate) fn through_any(agents: &[(Name, PathBuf)]) -> anyhow::Result<Self> {
        let (node, agent) = agents.first().context("no agent is responding")?.clone();
        Self::new(agents.iter().map(|(_, socket)| socket.clone()).collect(), agent, node)
    }

    /// Through this agent.
    pub(crate) fn through(agent: PathBuf, node: Name) -> anyhow::Result<Self> {
        Self::new(vec![agent.clone()], agent, node)
    }

    fn new(all: Vec<PathBuf>, agent: PathBuf, node: Name) -> anyhow::Result<Self> {
        let instance = InstanceId(draw()?);
        let source = ServerSource::Agents(all);
        let serves = agents::serving_term(agent.clone());
        let operator = Operator::new(source, node.clone(), instance)?.told_by(serves.clone());
        Ok(Self { operator, agent, node, instance, serves, has_policies: None })
    }

    /// One request; waits over failovers and fences, and says what for.
    pub(crate) async fn request(&mut self, request: OperatorRequest) -> anyhow::Result<OperatorReply> {
        if request.is_mutating() {
            // Introduces the user, for the history.
            self.has_policies().await;
        }
        loop {
            match patiently(&self.agent, self.operator.request(request.clone())).await {
                Err(error) if error.downcast_ref().is_some_and(Refusal::is_for_fencing) => {
                    tokio::time::sleep(FENCE_PAUSE).await
                }
                answer => return answer,
            }
        }
    }

    /// How long a request took, once there was a server to ask.
    pub(crate) async fn timed(&mut self, request: OperatorRequest) -> anyhow::Result<Duration> {
        self.has_policies().await;
        patiently(&self.agent, self.operator.connect()).await?;
        let asked = Instant::now();
        self.request(request).await?;
        Ok(asked.elapsed())
    }

    /// A request that answers nothing but that it is done.
    pub(crate) async fn done(&mut self, request: OperatorRequest) -> anyhow::Result<()> {
        match self.request(request).await? {
            OperatorReply::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Does `work`, which may take hours, and keeps the session open meanwhile: what it stands for ends with it.
    pub(crate) async fn during<T>(
        &mut self,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        tokio::select! {
            done = work => done,
            ended = self.operator.stay() => match ended? {},
        }
    }

    /// One volume.
    pub(crate) async fn volume(&mut self, name: &Name) -> anyhow::Result<VolumeInfo> {
        match self.request(OperatorRequest::VolumeShow { name: name.clone() }).await? {
            OperatorReply::Volume(volume) => Ok(volume),
            other => Err(unexpected(&other)),
        }
    }

    /// One snapshot.
    pub(crate) async fn snapshot(&mut self, target: Target) -> anyhow::Result<SnapshotInfo> {
        match self.request(OperatorRequest::SnapshotShow { target }).await? {
            OperatorReply::Snapshot(snapshot) => Ok(snapshot),
            other => Err(unexpected(&other)),
        }
    }

    /// Every volume, by name.
    pub(crate) async fn volumes(&mut self) -> anyhow::Result<Vec<VolumeInfo>> {
        let mut all: Vec<VolumeInfo> = Vec::new();
        loop {
            let after = all.last().map(|last| last.name.clone());
            let reply = self.request(OperatorRequest::VolumeList { after }).await?;
            let OperatorReply::Volumes { rows, more } = reply else { return Err(unexpected(&reply)) };
            let over = !more || rows.is_empty();
            all.extend(rows);
            if over {
                return Ok(all);
            }
        }
    }

    /// Snapshots of a volume, or of all, by volume and age.
    pub(crate) async fn snapshots(&mut self, of: Option<&Name>) -> anyhow::Result<Vec<SnapshotInfo>> {
        let mut all: Vec<SnapshotInfo> = Vec::new();
        loop {
            let after = all.last().map(|last| (last.target.volume.clone(), last.epoch));
            let reply = self.request(OperatorRequest::SnapshotList { volume: of.cloned(), after }).await?;
            let OperatorReply::Snapshots { rows, more } = reply else { return Err(unexpected(&reply)) };
            let over = !more || rows.is_empty();
            all.extend(rows);
            if over {
                return Ok(all);
            }
        }
    }

    /// Gives the session back.
    pub(crate) async fn close(self) {
        self.operator.close().await;
    }
}

/// One request that answers nothing but that it is done, in a session of its own.
pub(crate) async fn done(dir: &Path, request: OperatorRequest) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    session.done(request).await?;
    session.close().await;
    Ok(())
}

/// The server answered another question than the one that was asked.
pub(crate) fn unexpected(_reply: &OperatorReply) -> anyhow::Error {
    anyhow::anyhow!("unexpected reply from the server; check that all nodes run the same version of csnap")
}

/// What needs a server, for as long as a failover may take; a person is told what `agent` knows of why there is none.
async fn patiently<T>(
    agent: &Path,
    asking: impl Future<Output = Result<T, OperatorError>>,
) -> anyhow::Result<T> {
    let telling = async {
        tokio::time::sleep(TELL_AFTER).await;
        if std::io::stderr().is_terminal()
            && let Some(why) = vacancy(agent).await
        {
            eprintln!("csnap: waiting for a server: {why}");
        }
        std::future::pending::<std::convert::Infallible>().await
    };
    let answer = tokio::select! {
        answer = tokio::time::timeout(PATIENCE, asking) => answer,
        never = telling => match never {},
    };
    match answer {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(OperatorError::Refused(refusal))) => Err(refusal.into()),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => {
            let why = vacancy(agent).await.unwrap_or_else(|| "the server is not responding".to_owned());
            fail!(
                Unavailable,
                "no server available after {} s: {why}; see csnap status and the logs",
                PATIENCE.as_secs()
            )
        }
    }
}

async fn vacancy(agent: &Path) -> Option<String> {
    match agents::status(agent).await.context("the agent is not responding either") {
        Ok(status) => status
            .vacancy
            .or_else(|| status.nodes.into_iter().find(|node| node.node == status.node)?.info.trouble),
        Err(error) => Some(format!("{error:#}")),
    }
}
