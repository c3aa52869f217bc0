//! Powers a lost node off through a standard fence agent, such as `fence_ipmilan`.
//!
//! An agent reads `name=value` lines on its standard input. For the action `status` it exits with 0 if the node is on, and with 2 if it
//! is off. That answer must confirm the action `off`, unless the agent's metadata says that it has no action `status`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csnap_control::node::FenceConfig;
use csnap_proto::frame::FrameDecoder;
use csnap_proto::message::local::{FromAgent, ToAgent};
use csnap_proto::{Frame, RequestId, Term};
use csnap_transport::frames;
use csnap_transport::whole;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// For each action, on top of the waits that the agent's parameters set. `fence_azure_arm` and `fence_ovh` wait 150 s by default.
const ACTION_WITHIN: Duration = Duration::from_secs(300);

/// How much of an agent's output is shown. The reason is near the end, but often not in the last line.
const LINES_SHOWN: usize = 5;
const LINE_CHARS_SHOWN: usize = 300;

/// Several renewals of the node's lease, even a long one.
const QUORUM_WITHIN: Duration = Duration::from_secs(10);
const ASK_AGAIN: Duration = Duration::from_millis(50);

const STATUS_OFF: i32 = 2;

/// How to power one node off.
#[derive(Clone, Debug)]
pub struct FenceAgent {
    /// A path, or a name in `PATH` or `/usr/sbin`.
    pub program: PathBuf,
    /// Neither names nor values have line breaks.
    pub parameters: BTreeMap<String, String>,
}

fn search_path() -> String {
    format!("{}:/usr/sbin", std::env::var("PATH").unwrap_or_else(|_| "/usr/bin".to_owned()))
}

/// The parts of an agent's XML metadata that say what it can do.
#[derive(serde::Deserialize)]
struct Metadata {
    #[serde(rename = "@name", default)]
    name: String,
    actions: Actions,
}

#[derive(serde::Deserialize)]
struct Actions {
    action: Vec<Action>,
}

#[derive(serde::Deserialize)]
struct Action {
    #[serde(rename = "@name")]
    name: String,
}

impl FenceAgent {
    pub(super) fn of(config: &FenceConfig) -> Self {
        let parameters = config.parameters.iter().map(|(name, value)| (name.clone(), value.to_string()));
        Self { program: config.agent.clone(), parameters: parameters.collect() }
    }

    /// Whether this host has the program.
    #[must_use]
    pub fn is_installed(program: &Path) -> bool {
        std::env::split_paths(&search_path()).any(|dir| dir.join(program).is_file())
    }

    /// Returns when the node is confirmed off.
    pub(super) async fn power_off(&self) -> anyhow::Result<()> {
        let (name, off) = (self.program.display(), self.run("off").await?);
        ensure!(off.status.success(), "{name} ended with {}: {}", off.status, last_lines(&off));
        let status = self.run("status").await?;
        ensure!(
            status.status.code() == Some(STATUS_OFF) || self.lacks_status().await,
            "{name} does not confirm that the node is off: {}",
            last_lines(&status)
        );
        Ok(())
    }

    /// Whether the agent declares that it cannot report a status, as `fence_kdump` and `fence_ovh` do. Its action `off` then succeeds
    /// only when the node is fenced. That does not hold for the `fence_heuristics_*` agents, which fence nothing.
    async fn lacks_status(&self) -> bool {
        let Ok(metadata) = self.run("metadata").await else { return false };
        let parsed = quick_xml::de::from_reader::<_, Metadata>(&metadata.stdout[..]);
        let Some(Metadata { name, actions }) = parsed.ok().filter(|_| metadata.status.success()) else {
            return false;
        };
        let has = |wanted: &str| actions.action.iter().any(|action| action.name == wanted);
        has("off") && !has("status") && !name.starts_with("fence_heuristics")
    }

    /// Leaves the agent time for its own timeouts, such as `power_timeout`, `power_wait` and `delay`.
    fn time_limit(&self) -> Duration {
        let is_wait = |name: &str| ["timeout", "wait", "delay"].iter().any(|end| name.ends_with(end));
        let waits = self.parameters.iter().filter(|(name, _)| is_wait(name));
        let seconds = waits.filter_map(|(_, value)| value.trim_end_matches('s').parse::<u32>().ok());
        ACTION_WITHIN + Duration::from_secs(seconds.map(u64::from).sum())
    }

    async fn run(&self, action: &str) -> anyhow::Result<Output> {
        let lines: String = self.parameters.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
        let mut command = Command::new(&self.program);
        command.env("PATH", search_path());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let ran = async {
            let mut child = command.spawn()?;
            // A program that does not read its input fails by its exit status.
            let _ = child
                .stdin
                .take()
                .expect("it is piped")
                .write_all(format!("{lines}action={action}\n").as_bytes())
                .await;
            whole::wait(child, whole::LIMITS).await
        };
        let (name, limit) = (self.program.display(), self.time_limit());
        let ran = timeout(limit, ran)
            .await
            .ok()
            .with_context(|| format!("{name} did not finish within {} s", limit.as_secs()))?;
        ran.with_context(|| format!("cannot run {name}"))
    }
}

/// The end of an agent's output, as one line.
fn last_lines(output: &Output) -> String {
    let text = [&output.stdout[..], b"\n", &output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    // The standard agents end every complaint about a parameter with this advice, which is for their command line.
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.ends_with("Please use '-h' for usage"));
    let mut shown: Vec<String> =
        lines.rev().take(LINES_SHOWN).map(|line| line.chars().take(LINE_CHARS_SHOWN).collect()).collect();
    shown.reverse();
    if shown.is_empty() { "no output".to_owned() } else { shown.join(" | ").replace(char::is_control, " ") }
}

/// Waits until the lock service has renewed this node's lease anew. On the minority side of a partition it never does.
pub(super) async fn confirm_quorum(agent: &Path) -> anyhow::Result<()> {
    let asked = super::now();
    let confirmed = async {
        let (mut stream, mut decoder) = (UnixStream::connect(agent).await?, FrameDecoder::default());
        loop {
            frames::send(&mut stream, &Frame { id: RequestId(1), term: Term(0), message: ToAgent::Details })
                .await?;
            match frames::answer(&mut stream, &mut decoder, RequestId(1)).await?.message {
                FromAgent::Details(details) if details.lease_renewed_at >= Some(asked.0) => return Ok(()),
                FromAgent::Details(_) => sleep(ASK_AGAIN).await,
                _ => bail!("unexpected reply from the agent"),
            }
        }
    };
    timeout(QUORUM_WITHIN, confirmed)
        .await
        .ok()
        .context("the server's node cannot reach a majority of the lock service")?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_gets_the_time_that_its_parameters_ask_for() {
        let parameters =
            [("power_timeout", "600"), ("delay", "30s"), ("ipport", "623"), ("power_wait", "soon")];
        let parameters = parameters.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let agent = FenceAgent { program: "fence_ipmilan".into(), parameters };
        assert_eq!(agent.time_limit(), ACTION_WITHIN + Duration::from_secs(630));
    }
}
