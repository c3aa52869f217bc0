//! Keeps this host's keyring unsealed and up to date, and exchanges its master keys with another host. A witness gets none, nor does a host
//! that is leaving.
//!
//! Invariant: the daemon's thread never waits for a TPM, which can take many seconds for each try.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use csnap_admin::{Cure, binary, one_line};
use csnap_keys::{Home, Keyring, Seal, Standing, Summary};
use csnap_proto::Name;
use csnap_transport::whole;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::notify;
use super::repositories::involves_witness;
use super::state::{Daemon, TICK};
use crate::core::host::Host;
use crate::wire::{Report, Request};

/// After a sealed keyring has failed to change, the pause doubles within this range.
const RETRY: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(300)];

/// Lets one change of the keyring run at a time, and remembers the last one's failure.
#[derive(Default)]
pub(super) struct Changes(Mutex<Option<Failure>>);

struct Failure {
    why: String,
    at: Instant,
    pause: Duration,
    /// If this has changed, the operator has stepped in.
    was_locked: bool,
}

pub(super) fn home(host: &Daemon) -> Home {
    Home::of(&host.layout.run)
}

/// Runs work that changes the keyring on another thread.
pub(super) async fn change<T: Send + 'static>(
    host: &Daemon,
    work: impl FnOnce(&Home) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (mut last, home) = (host.keyring_changes.0.lock().await, home(host));
    last.take_if(|failure| failure.was_locked != home.is_locked());
    if let Some(failure) = last.as_ref().filter(|failure| failure.at.elapsed() < failure.pause) {
        anyhow::bail!(failure.why.clone());
    }
    let for_thread = home.clone();
    let result = tokio::task::spawn_blocking(move || work(&for_thread)).await?;
    let pause = last.as_ref().map_or(RETRY[0], |failure| RETRY[1].min(failure.pause * 2));
    let failure =
        |error| Failure { why: one_line(error), at: Instant::now(), pause, was_locked: home.is_locked() };
    *last = result.as_ref().err().filter(|_| home.seal() != Seal::None).map(failure);
    result
}

pub(super) async fn run(host: &Daemon) -> Infallible {
    loop {
        let home = home(host);
        let opened = match home.needs_update() {
            true => change(host, |home| Ok(home.update(|keyring| keyring.clone())?)).await,
            false if home.has_former_files() && !runs_replaced_agent() => {
                change(host, |home| Ok(home.finish_migration().and_then(|()| home.peek())?)).await
            }
            false => home.peek().map_err(Into::into),
        };
        if let Some(keyring) = opened.as_ref().ok().filter(|_| !is_leaving(host)) {
            host.note("save the receivers", notify::keep_secrets(host, keyring).await);
        }
        host.note("load the keyring", opened.map(drop));
        sleep(TICK).await;
    }
}

/// Whether an agent on this host is still of the release before an upgrade.
fn runs_replaced_agent() -> bool {
    let is_agent = |pid: &u32| {
        let words = whole::text(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        words
            .split_once('\0')
            .is_some_and(|(program, rest)| program.ends_with("csnap") && rest.starts_with("agent\0"))
    };
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(is_agent).any(|pid| binary::is_run_by(pid).is_ok_and(|is_current| !is_current))
}

/// Deletes all secrets. No change is under way meanwhile, and none follows, because the host is leaving.
pub(super) async fn forget(host: &Daemon) -> anyhow::Result<()> {
    host.has_left.set(true);
    let _turn = host.keyring_changes.0.lock().await;
    Ok(home(host).forget()?)
}

fn is_leaving(host: &Daemon) -> bool {
    host.has_left.get()
        || host
            .record()
            .is_ok_and(|record| record.members.get(&host.node).is_some_and(|own| own.is_dismissed()))
}

/// Whether this host may have the keys of volumes and of repositories.
pub(super) fn may_have_keys(host: &Daemon) -> bool {
    !host.layout.is_witness() && !is_leaving(host)
}

/// A host that cannot read its keys has none.
pub(super) fn of_this_host(host: &Daemon) -> Option<Summary> {
    may_have_keys(host).then(|| home(host).peek().map(|keyring| keyring.summary()).unwrap_or_default())
}

/// Returns the result.
pub(super) async fn merge(host: &Daemon, other: Keyring) -> anyhow::Result<Keyring> {
    anyhow::ensure!(may_have_keys(host), "{} takes no master key", host.node);
    home(host).peek()?;
    let merge = move |own: &mut Keyring| {
        own.merge(other);
        own.clone()
    };
    change(host, |home| Ok(home.update(merge)?)).await
}

/// A request that fails is repeated in the next round.
pub(super) async fn exchange(host: &Daemon, other: &Host, theirs: &Summary) -> anyhow::Result<()> {
    let own =
        home(host).peek().ok().filter(|own| own.summary() != *theirs && !involves_witness(host, &other.name));
    let Some(own) = own else { return Ok(()) };
    csnap_keys::keep_out_of_core_dumps();
    match host.ask(other, &Request::MergeKeys(own)).await {
        Ok(merged) => merge(host, merged).await.map(drop),
        Err(_) => Ok(()),
    }
}

pub(crate) fn of_hosts<'a>(
    reports: impl Iterator<Item = (&'a Name, &'a Report)>,
) -> BTreeMap<String, BTreeSet<String>> {
    let usable = |keys: &Summary| {
        keys.iter().filter(|(_, (_, it))| *it != Standing::Retired).map(|(id, _)| id.to_string()).collect()
    };
    reports.filter_map(|(name, report)| Some((name.to_string(), usable(report.keys.as_ref()?)))).collect()
}

/// The problem of a host whose operator may believe that a TPM guards its keyring.
pub(super) fn lacks_tpm((name, report): (&Name, &Report)) -> Option<(String, Cure)> {
    (report.seal == Some(Seal::KeyFileUnasked)).then(|| {
        (
            format!("the keyring of {name} is sealed without a TPM, so its system disk alone opens it"),
            Cure::csnap(format!("on {name}, run"), "key seal"),
        )
    })
}
