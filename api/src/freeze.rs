//! Syncs a node's mounted devices and runs its freeze hook when the server asks for it.
//!
//! This module is unstable. It is public only because the `csnap` binary runs it beside the agent.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, anyhow};
use csnap_admin::{agents, devices};
use csnap_control::exporter::opened_names;
use csnap_proto::message::operate::OperatorReply;
use csnap_proto::message::policy::{
    FREEZE_SECONDS_MAX, FROZEN_SECONDS_MAX, PolicyReply, PolicyRequest, TEXT_BYTES_MAX,
};
use csnap_proto::{Name, VolumeId};
use csnap_transport::whole;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use crate::event::Events;
use crate::session::{Session, unexpected};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Serves for ever. The hook may be installed and removed at any time.
pub async fn serve(hook: PathBuf, agent_sock: PathBuf, node: Name) {
    let freezes = async {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if can_freeze(&hook, &agent_sock)
                && let Err(error) = follow_server(&hook, &agent_sock, &node).await
            {
                tracing::debug!("cannot wait for freeze requests: {error:#}");
            }
        }
    };
    tokio::join!(freezes, thaw_for_killed_guards(&hook, &agent_sock));
}

fn can_freeze(hook: &Path, agent_sock: &Path) -> bool {
    hook.exists() || agent_sock.with_file_name(devices::SOCKET).exists()
}

async fn thaw_for_killed_guards(hook: &Path, agent_sock: &Path) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        if hook.exists()
            && !marked(agent_sock, "frozen").is_empty()
            && let Err(error) = guard(hook, agent_sock).status().await
        {
            tracing::warn!("cannot start /bin/sh to thaw guests: {error}");
        }
    }
}

async fn follow_server(hook: &Path, agent_sock: &Path, node: &Name) -> anyhow::Result<()> {
    let connect =
        || Session::new(vec![agent_sock.to_owned()], agent_sock.to_owned(), node.clone(), Events::default());
    let (mut session, mut held, mut guard) = (connect()?, None, None);
    while held.is_some() || can_freeze(hook, agent_sock) {
        let reply = tokio::select! {
            reply = session.policy(PolicyRequest::AwaitFreeze(held.clone())) => reply?,
            Some(()) = thaw_begins(&mut guard) => {
                held = held.map(|(id, _)| (id, Err("the freeze has ended early".to_owned())));
                // The session's request is still open.
                (session, guard) = (connect()?, None);
                continue;
            }
        };
        let OperatorReply::Policy(PolicyReply::Freeze(job)) = reply else { return Err(unexpected()) };
        if job.as_ref().map(|(id, _)| id) == held.as_ref().map(|(id, _)| id) {
            continue;
        }
        drop((held.take(), guard.take()));
        if let Some((id, volumes)) = job {
            let frozen = Box::pin(sync_and_freeze(&mut session, hook, agent_sock, &volumes)).await;
            let reason = |error: anyhow::Error| {
                let why = crate::error::one_line(&error);
                why[..why.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
            };
            held = Some((id, frozen.map(|child| guard = child).map_err(reason)));
        }
    }
    Ok(())
}

/// A file system that is mounted on this host is only synced, so it needs no hook and no thaw.
async fn sync_and_freeze(
    session: &mut Session,
    hook: &Path,
    agent_sock: &Path,
    volumes: &[Name],
) -> anyhow::Result<Option<Child>> {
    let mut unsynced = Ok(());
    for name in volumes {
        let id = session.volume(name).await?.id;
        unsynced = unsynced.and(match session.during(sync(agent_sock, id)).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(anyhow!(
                "{name} is not mounted there, and there is no file freeze-hook beside its agent.toml"
            )),
            Err(error) => Err(error.context(format!("cannot sync {name}"))),
        });
    }
    if !hook.exists() {
        return unsynced.map(|()| None);
    }
    let volumes = as_opened(session, agent_sock, volumes).await?;
    session.during(freeze(hook, agent_sock, &volumes)).await.map(Some)
}

/// Returns whether the volume is mounted on this host. A device service that is down delays nothing.
async fn sync(agent_sock: &Path, volume: VolumeId) -> anyhow::Result<bool> {
    let Ok(stream) = UnixStream::connect(agent_sock.with_file_name(devices::SOCKET)).await else {
        return Ok(false);
    };
    let (request, within) = (devices::Request::Sync { volume }, Duration::from_secs(FREEZE_SECONDS_MAX));
    tokio::time::timeout(within, devices::ask_on(stream, &request)).await.context("timed out")?
}

/// The guard closes its output before it thaws, and when it is killed.
async fn thaw_begins(guard: &mut Option<Child>) -> Option<()> {
    let _ = guard.as_mut()?.stdout.as_mut()?.read_u8().await;
    Some(())
}

/// A hypervisor knows a volume by the name that it opened. After renames, the present one may even be that of another guest's disk.
async fn as_opened(session: &mut Session, agent_sock: &Path, volumes: &[Name]) -> anyhow::Result<Vec<Name>> {
    let opened = tokio::time::timeout(agents::ANSWER_WITHIN, opened_names(agent_sock)).await;
    let opened = opened
        .ok()
        .and_then(Result::ok)
        .context("the exporter does not answer; see csnap node restart-exporter")?;
    let mut names = Vec::new();
    for name in volumes {
        let id = session.volume(name).await?.id;
        let mut known = opened.get(&(id, None)).into_iter().flatten();
        names.push(known.next().unwrap_or(name).clone());
        anyhow::ensure!(
            known.next().is_none(),
            "{name} was opened both before and after a rename; detach it once"
        );
    }
    Ok(names)
}

/// The volumes whose last thaw has failed, each with the file in which the guard has noted that.
pub(crate) fn failed_thaws(agent_sock: &Path) -> Vec<(String, PathBuf)> {
    marked(agent_sock, "failed")
}

fn marked(agent_sock: &Path, state: &str) -> Vec<(String, PathBuf)> {
    let prefix = agent_sock.with_extension(format!("freeze-{state}-")).to_string_lossy().into_owned();
    let files = agent_sock
        .parent()
        .and_then(|dir| dir.read_dir().ok())
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    files.filter_map(|file| Some((file.to_str()?.strip_prefix(&prefix)?.to_owned(), file))).collect()
}

fn guard(hook: &Path, agent_sock: &Path) -> Command {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", include_str!("freeze-guard.sh"), "csnap-freeze"])
        .args([hook, &agent_sock.with_extension("freeze")])
        .args([FREEZE_SECONDS_MAX, FROZEN_SECONDS_MAX].map(|seconds| seconds.to_string()))
        .process_group(0);
    command
}

/// Starts `freeze-guard.sh`, which thaws when the result is dropped.
async fn freeze(hook: &Path, agent_sock: &Path, volumes: &[Name]) -> anyhow::Result<Child> {
    let mut guard = guard(hook, agent_sock)
        .args(volumes.iter().map(Name::as_str))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start /bin/sh")?;
    let mut line = Vec::new();
    BufReader::new(guard.stdout.as_mut().expect("it is piped").take(whole::LINE_BYTES_MAX))
        .read_until(b'\n', &mut line)
        .await?;
    match String::from_utf8_lossy(&line).split_once(' ') {
        Some(("0", _)) => Ok(guard),
        Some(("137", _)) => anyhow::bail!("it was killed, or took more than {FREEZE_SECONDS_MAX} s"),
        Some((status, said)) => {
            anyhow::bail!("exit status {status}: {}", said.replace(char::is_control, " "))
        }
        None => anyhow::bail!("it was killed, or could not be started; see the agent's log"),
    }
}
