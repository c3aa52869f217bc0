//! Powers a lost node off through a standard fence agent, such as `fence_ipmilan`.
//!
//! An agent reads `name=value` lines on its standard input. For the action `status` it exits with 0 if the node is on, and with 2 if it
//! is off. Only that answer counts, whatever the action `off` has reported.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csnap_proto::frame::FrameDecoder;
use csnap_proto::message::local::{FromAgent, ToAgent};
use csnap_proto::{Frame, RequestId, Term};
use csnap_transport::frames;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// For each action. The agents' own timeouts are shorter by default.
const ACTION_WITHIN: Duration = Duration::from_secs(120);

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

impl FenceAgent {
    /// Whether this host has the program.
    #[must_use]
    pub fn is_installed(program: &Path) -> bool {
        std::env::split_paths(&search_path()).any(|dir| dir.join(program).is_file())
    }

    /// Returns when the node is confirmed off.
    pub(super) async fn power_off(&self) -> anyhow::Result<()> {
        let (name, off) = (self.program.display(), self.run("off").await?);
        ensure!(off.status.success(), "{name} ended with {}: {}", off.status, last_line(&off));
        let status = self.run("status").await?;
        ensure!(
            status.status.code() == Some(STATUS_OFF),
            "{name} does not confirm that the node is off: {}",
            last_line(&status)
        );
        Ok(())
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
            child.wait_with_output().await
        };
        let name = self.program.display();
        let ran = timeout(ACTION_WITHIN, ran)
            .await
            .ok()
            .with_context(|| format!("{name} did not finish within {} s", ACTION_WITHIN.as_secs()))?;
        ran.with_context(|| format!("cannot run {name}"))
    }
}

fn last_line(output: &Output) -> String {
    let text = [&output.stdout[..], b"\n", &output.stderr].concat();
    String::from_utf8_lossy(&text)
        .lines()
        .rfind(|line| !line.trim().is_empty())
        .unwrap_or("no output")
        .replace(char::is_control, " ")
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
