//! A daemon that `csnap up` or the supervisor keeps running: started, started again when it ends, stopped in order.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Context;
use csnap_admin::binary;
use csnap_admin::process::notice;
use csnap_transport::whole::LINE_BYTES_MAX;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::log;
use super::tell::tell_once;

/// A child that stays up this long starts again without waiting when it ends.
const HEALTHY_AFTER: Duration = Duration::from_secs(2);
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// A child that has failed so often in a row, which takes three seconds, does not wait for a predecessor's lock or port any more.
const FAILURES_HOPELESS: u32 = 6;

/// A child that was asked to end and has not is killed then: an agent gives its server three seconds.
const STOP_WITHIN: Duration = Duration::from_secs(4);

/// An exporter that has not ended by then is left to end with us.
pub const EXPORTERS_WITHIN: Duration = Duration::from_secs(5);

/// Set by `csnap up`, which reads the standard output of its daemons and of theirs.
pub const ERRORS_TO_STDOUT: &str = "CSNAP_UP_READS_ERRORS";

/// What is run.
pub struct Program {
    pub name: String,
    pub daemon: &'static str,
    pub config: PathBuf,
    pub log: PathBuf,
}

impl Program {
    fn spawn(&self) -> anyhow::Result<Child> {
        let log = File::options().create(true).append(true).mode(0o600).open(&self.log);
        let log = match log {
            // A full disk must not keep csnap from starting.
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => Stdio::null(),
            log => log.with_context(|| format!("cannot open {}", self.log.display()))?.into(),
        };
        let binary = binary::path()?;
        let mut child = Command::new(binary)
            .arg(self.daemon)
            .arg("--config")
            .arg(&self.config)
            .arg("--supervisor-pid")
            .arg(std::process::id().to_string())
            .env(ERRORS_TO_STDOUT, "1")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            // ^C on the terminal is ours alone; we stop children in order.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", binary.display()))?;
        tokio::spawn(relay(self.name.clone(), child.stdout.take().expect("it is piped")));
        Ok(child)
    }
}

/// Shows the errors that a child, and the children of an agent, exit with. They come through a pipe because the log may lie on a full disk.
async fn relay(name: String, errors: ChildStdout) {
    let (mut errors, mut line) = (BufReader::new(errors), Vec::new());
    while (&mut errors).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await.is_ok_and(|count| count > 0) {
        tell_once(&name, &format!("{name}: {}", String::from_utf8_lossy(&line).trim_end()));
        line.clear();
    }
}

/// A daemon that is kept running until it is asked to stop.
pub struct Supervised {
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
    /// How often in a row it has ended soon after its start.
    failures: Arc<AtomicU32>,
}

impl Supervised {
    pub fn start(program: Program) -> Self {
        tokio::spawn(log::keep_bounded(program.log.clone()));
        let ((stop, stopping), failures) = (watch::channel(false), Arc::default());
        Self { stop, task: tokio::spawn(keep(program, stopping, Arc::clone(&failures))), failures }
    }

    pub fn cannot_start(&self) -> bool {
        self.failures.load(Ordering::Relaxed) >= FAILURES_HOPELESS
    }

    pub fn ask_to_stop(&self) {
        self.stop.send_replace(true);
    }

    pub async fn stopped(self) {
        // The task ends with its child; a panic in it was reported by the runtime.
        let _ = self.task.await;
    }
}

async fn keep(program: Program, mut stopping: watch::Receiver<bool>, failures: Arc<AtomicU32>) {
    let mut backoff = BACKOFF_MIN;
    loop {
        let started = Instant::now();
        let ended = match program.spawn() {
            Ok(child) => match run(child, &mut stopping).await {
                Some(status) => {
                    format!("exited ({status}) and is being restarted; its log is {}", program.log.display())
                }
                None => return,
            },
            Err(error) => format!("does not start: {error:#}"),
        };
        let ended = format!("{} {ended}", program.name);
        if started.elapsed() >= HEALTHY_AFTER {
            backoff = BACKOFF_MIN;
            failures.store(0, Ordering::Relaxed);
            notice(ended);
        } else {
            backoff = (backoff * 2).min(BACKOFF_MAX);
            failures.fetch_add(1, Ordering::Relaxed);
            tell_once(&program.name, &ended);
        }
        tokio::select! {
            () = tokio::time::sleep(backoff) => {}
            _ = stopping.wait_for(|stop| *stop) => return,
        }
    }
}

/// Waits for the child's end; none if it was asked to end.
async fn run(mut child: Child, stopping: &mut watch::Receiver<bool>) -> Option<ExitStatus> {
    tokio::select! {
        status = child.wait() => return status.ok(),
        _ = stopping.wait_for(|stop| *stop) => {}
    }
    if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw) {
        // Not reaped yet, so the number is its own. An error means that it has ended.
        let _ = kill_process(pid, Signal::TERM);
    }
    if tokio::time::timeout(STOP_WITHIN, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
    None
}

pub async fn stop_all(children: Vec<Supervised>) {
    children.iter().for_each(Supervised::ask_to_stop);
    for child in children {
        child.stopped().await;
    }
}
