//! Finds the agents under a directory by their sockets, and asks them single questions.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use csnap_proto::frame::FrameDecoder;
use csnap_proto::message::local::{AgentDetails, AgentStatus, FromAgent, NodeFeatures, ServerState, ToAgent};
use csnap_proto::{Frame, Name, RequestId, Term};
use csnap_transport::frames;
use tokio::net::UnixStream;
use tokio::sync::watch;

use super::installed::Installed;
use crate::error::{Code, Error, fail};

/// An agent answers within 100 ms; one that takes this long is frozen.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// An operation that has no other agent to turn to waits longer, because its host may only be overloaded.
pub const LAST_RESORT_WITHIN: Duration = Duration::from_secs(5);

/// An agent gives a request ten seconds.
pub const REQUEST_WITHIN: Duration = Duration::from_secs(15);

/// How often an operation asks which server is active. This is short beside a lease, and longer than most operations.
const LOOK_EVERY: Duration = Duration::from_millis(250);

pub const WHO_MAY: &str = "run the command as root, or as the user of the agent; on an installed host, the group csnap-view may run the commands that only look, while csnap-host is up";

/// A node's agent, up or not.
#[derive(Clone, Debug)]
pub struct AgentSocket {
    pub path: PathBuf,
    /// Name of the node, if its directory says so.
    pub node: Option<Name>,
}

/// Every agent's socket under `dir`, in node order, up or not. `dir` may also be one node's own directory.
pub fn find(dir: &Path) -> anyhow::Result<Vec<AgentSocket>> {
    let entries = std::fs::read_dir(dir).map_err(|error| {
        let cure = if error.kind() == ErrorKind::PermissionDenied { WHO_MAY } else { &cure_for_absence(dir) };
        Error::new(code_for(cure), format!("cannot read {}: {error}; {cure}", dir.display()))
    })?;
    let mut found = Vec::new();
    if dir.join("agent.sock").exists() {
        found.push(AgentSocket { path: dir.join("agent.sock"), node: None });
    }
    for entry in entries.flatten() {
        // A node's directory that is closed to this user is reported when its socket is tried.
        let is_closed = |error: std::io::Error| {
            error.kind() == ErrorKind::PermissionDenied
                && entry.file_name().as_encoded_bytes().starts_with(b"n")
        };
        let is_node = ["agent.toml", "agent.sock"]
            .iter()
            .any(|name| entry.path().join(name).try_exists().unwrap_or_else(is_closed));
        if let Some(node) = entry.file_name().to_str().and_then(|name| Name::new(name).ok())
            && is_node
        {
            found.push(AgentSocket { path: entry.path().join("agent.sock"), node: Some(node) });
        }
    }
    if found.is_empty() {
        fail!(Unavailable, "no agent found under {}: {}", dir.display(), cure_for_absence(dir));
    }
    found.sort_by_key(|agent| {
        let name = agent.node.as_ref().map(Name::as_str).unwrap_or_default().to_owned();
        (name.len(), name)
    });
    Ok(found)
}

/// One question and its answer.
pub async fn ask(socket: &Path, question: ToAgent, within: Duration) -> anyhow::Result<FromAgent> {
    let conversation = async {
        let mut stream = UnixStream::connect(socket).await?;
        let id = RequestId(1);
        frames::send(&mut stream, &Frame { id, term: Term(0), message: question }).await?;
        anyhow::Ok(frames::answer(&mut stream, &mut FrameDecoder::default(), id).await?.message)
    };
    let answer = tokio::time::timeout(within, conversation).await;
    answer
        .map_err(|_| anyhow::anyhow!("no answer in {} s", within.as_secs()))
        .and_then(|answer| answer)
        .with_context(|| format!("agent at {}", socket.display()))
}

/// The status of one agent.
pub async fn status(socket: &Path) -> anyhow::Result<AgentStatus> {
    status_within(socket, ANSWER_WITHIN).await
}

pub async fn status_within(socket: &Path, within: Duration) -> anyhow::Result<AgentStatus> {
    match ask(socket, ToAgent::Status, within).await? {
        FromAgent::Status(status) => Ok(*status),
        _ => bail!("unexpected reply from the agent at {}", socket.display()),
    }
}

/// Polls the agent for the newest term that serves, until all receivers are dropped. Guests may be waiting for an operation, so it must
/// not wait for a frozen server longer than they would.
pub fn serving_term(socket: PathBuf) -> watch::Receiver<Term> {
    let (newest, serves) = watch::channel(Term(0));
    tokio::spawn(async move {
        while tokio::time::timeout(LOOK_EVERY, newest.closed()).await.is_err() {
            let server = status(&socket).await.ok().and_then(|status| status.server);
            if let Some(server) = server.filter(|server| server.state == ServerState::Ready) {
                newest.send_replace(server.term);
            }
        }
    });
    serves
}

/// The first agent that answers, with its status.
pub async fn any(dir: &Path) -> anyhow::Result<(PathBuf, AgentStatus)> {
    let (agents, mut last) = (find(dir)?, None);
    let within = if agents.len() == 1 { LAST_RESORT_WITHIN } else { ANSWER_WITHIN };
    for agent in agents {
        match status_within(&agent.path, within).await {
            Ok(status) => return Ok((agent.path, status)),
            Err(error) => last = Some(error),
        }
    }
    let last = last.context("no agent")?;
    let cure = cure_for(&last);
    bail!(Error::new(
        code_for(cure),
        format!("no agent under {} is responding: {last:#}; {cure}", dir.display())
    ))
}

/// The cure for a directory in which no agent has run.
fn cure_for_absence(dir: &Path) -> String {
    let has = |node: &Installed, file| node.config.join(file).exists();
    match Installed::running_in(dir) {
        Some(node) if has(&node, "agent.toml") => {
            let instance = if node.pool.is_first() { String::new() } else { format!("@{}", node.pool) };
            format!("mount the pool if it is not mounted, and see systemctl status csnap-agent{instance}")
        }
        Some(node) if node.is_witness() => {
            "this host is a witness, so run the command on a server".to_owned()
        }
        Some(node) if has(&node, "agent.toml.retired") => {
            "this host was removed from its cluster; it can join again with a token".to_owned()
        }
        _ => "run csnap up there, or pass --dir".to_owned(),
    }
}

fn code_for(cure: &str) -> Code {
    if cure == WHO_MAY { Code::Denied } else { Code::Unavailable }
}

/// The cure for an error of [`status`].
pub fn cure_for(error: &anyhow::Error) -> &'static str {
    match error.downcast_ref::<std::io::Error>().map(std::io::Error::kind) {
        // An agent hangs up on a user whom only the socket's group lets in.
        Some(
            ErrorKind::PermissionDenied
            | ErrorKind::ConnectionReset
            | ErrorKind::UnexpectedEof
            | ErrorKind::BrokenPipe,
        ) => WHO_MAY,
        Some(_) => "start the agent or csnap up, or pass --dir",
        None => "see the agent's log",
    }
}

/// What the binaries of all live nodes understand. Fails unless the agent knows which nodes are live.
pub async fn supported(socket: &Path) -> anyhow::Result<Vec<(Name, NodeFeatures)>> {
    match ask(socket, ToAgent::Supported, REQUEST_WITHIN).await? {
        FromAgent::Supported(nodes) => Ok(nodes),
        FromAgent::Failed { reason } => bail!("{reason}"),
        _ => bail!("unexpected reply from the agent at {}", socket.display()),
    }
}

/// What the agent knows of the binaries of all live nodes.
pub async fn details(socket: &Path, within: Duration) -> anyhow::Result<AgentDetails> {
    match ask(socket, ToAgent::Details, within).await? {
        FromAgent::Details(details) => Ok(details),
        _ => bail!("unexpected reply from the agent at {}", socket.display()),
    }
}

/// A request whose only answer is success or failure.
pub async fn request(socket: &Path, request: ToAgent) -> anyhow::Result<()> {
    request_within(socket, request, REQUEST_WITHIN).await
}

pub async fn request_within(socket: &Path, request: ToAgent, within: Duration) -> anyhow::Result<()> {
    match ask(socket, request, within).await? {
        FromAgent::Done => Ok(()),
        FromAgent::Failed { reason } => bail!("{reason}"),
        _ => bail!("unexpected reply from the agent at {}", socket.display()),
    }
}
