//! Makes the backups of schedules, applies their retention, and verifies their repository. Each node that has a repository runs this,
//! and the server gives one of them the turn.
//!
//! All progress is in the labels of the volumes and in the repository, so any node can continue another's work.
//!
//! This module is unstable. It is public only because the `csnap` binary runs it beside the agent.

mod agenda;
mod task;
mod upkeep;
mod watch;

use std::convert::Infallible;
use std::time::Duration;

use anyhow::anyhow;
use csnap_admin::installed::HostSummary;
use csnap_backup::core::RepositoryPolicy;
use csnap_keys::{Home, REPOSITORY};
use csnap_proto::message::policy::{PolicyRequest, TEXT_BYTES_MAX};
use csnap_proto::{Name, RequestToken};
use csnap_transport::os::draw;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use self::agenda::{Agenda, Job, Look};
use self::watch::Watch;
use super::handle::Repository;
use super::pace::Pace;
use super::state::{FAILURE, PROGRESS, last_id_key};
use crate::cluster::Cluster;
use crate::error::{Code, code_of};
use crate::label;
use crate::session::Session;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Looking for work takes at most this part of the time.
const LOOK_SHARE: u32 = 50;

/// While it has the turn, a node opens the repository anew this often, and gives way if that takes too long.
const PROBE_EVERY: Duration = Duration::from_secs(15);
const PROBE_WITHIN: Duration = Duration::from_secs(60);

/// A node that cannot open or write the repository lets its turn run out, and gives the others time for a look.
const AWAY_AFTER_FAILURE: Duration = Duration::from_secs(25);

/// Whether the node whose sockets are in `dir` has a repository.
#[must_use]
pub fn is_needed(dir: &std::path::Path) -> bool {
    Home::of(dir).peek().is_ok_and(|keyring| keyring.names_after(REPOSITORY).next().is_some())
}

/// Runs until this host's repositories change, or the process is fenced. It should then be started again.
pub async fn run(cluster: Cluster) -> anyhow::Result<()> {
    let (names, mut runners) = (cluster.repositories()?, JoinSet::new());
    for name in names.iter().cloned() {
        let (agenda, uploads, downloads) = Default::default();
        let runner = Runner {
            cluster: cluster.clone(),
            name,
            id: RequestToken(draw()),
            agenda,
            uploads,
            downloads,
            probe: None,
        };
        runners.spawn(Box::pin(runner.run()));
    }
    while cluster.repositories()? == names && runners.try_join_next().is_none() {
        sleep(LOOK_EVERY).await;
    }
    Ok(())
}

type Opened = (Repository, RepositoryPolicy);

/// Of one repository.
struct Runner {
    cluster: Cluster,
    name: Name,
    id: RequestToken,
    agenda: Agenda,
    uploads: Pace,
    downloads: Pace,
    /// An attempt to open the repository that has not ended yet.
    probe: Option<JoinHandle<anyhow::Result<Opened>>>,
}

/// A node that makes no progress leaves the turn to the others for a while.
#[derive(Debug, derive_more::Display)]
#[display("no progress for {} s; check the repository's mount or server there", _0.as_secs())]
struct Stalled(Duration);

impl Runner {
    async fn run(mut self) {
        loop {
            let Err(error) = self.watch().await;
            if is_fenced(&error) {
                return;
            }
            debug!("no backups to {} for now: {error:#}", self.name);
            self.agenda.on_cancelled();
            sleep(if error.is::<Stalled>() { PROBE_WITHIN } else { LOOK_EVERY }).await;
            // A mount that hangs keeps a thread for each request. But it may also have been replaced.
            if let Some(probe) = self.probe.take() {
                let _ = timeout(10 * PROBE_WITHIN, probe).await;
            }
        }
    }

    async fn watch(&mut self) -> anyhow::Result<Infallible> {
        let mut session = self.cluster.session().await?;
        let (repository, runner) = (self.name.clone(), self.id);
        let turn = |renews| PolicyRequest::BackupTurn { repository: repository.clone(), runner, renews };
        let mut unreached_since = None;
        loop {
            let (look, mut pause) = self.look(&mut session).await?;
            let due = self.agenda.due(&look);
            let mut wants_turn = !due.is_empty() && !self.is_namesake(&mut session).await?;
            // A host that has never reached the repository may lack its disk. It reports that only if no other host makes the backup.
            if wants_turn
                && !self.cluster.has_opened(&self.name)
                && session.during(self.open()).await.is_err()
            {
                let has_backup = due.iter().any(|job| matches!(job, Job::Backup(_)));
                unreached_since = has_backup.then(|| unreached_since.unwrap_or_else(Instant::now));
                wants_turn = unreached_since.is_some_and(|since| since.elapsed() > PROBE_WITHIN);
                pause = PROBE_EVERY;
            } else {
                unreached_since = None;
            }
            if wants_turn && session.policy(turn(false)).await.is_ok() {
                let mut own = self.cluster.session().await?;
                let keep_turn = async {
                    while own.policy(turn(true)).await.is_ok() {
                        sleep(LOOK_EVERY).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = keep_turn => anyhow::bail!("another node has the turn"),
                    away = Box::pin(self.work(&mut session)) => pause += away?,
                }
            }
            session.pause(pause).await?;
        }
    }

    /// Whether another host means another repository by the name, and the pool has no backup in this host's.
    async fn is_namesake(&self, session: &mut Session) -> anyhow::Result<bool> {
        if HostSummary::read(self.cluster.dir())
            .is_none_or(|hosts| !hosts.ambiguous_repositories.contains(&self.name))
        {
            return Ok(false);
        }
        let key = last_id_key(&self.cluster.settings(&self.name)?.key);
        Ok(label::list(session, false).await?.values().all(|labels| !labels.contains_key(&key)))
    }

    /// Also returns the pause until the next look.
    async fn look(&self, session: &mut Session) -> anyhow::Result<(Look, Duration)> {
        let began = Instant::now();
        let mut look = Look::take(session, &self.name).await?;
        look.is_used = self.cluster.remember_schedule(&self.name, look.is_used);
        Ok((look, (LOOK_SHARE * began.elapsed()).clamp(LOOK_EVERY, 10 * LOOK_EVERY)))
    }

    /// Returns when nothing runs, and nothing is due, with the time for which to leave the turn to others.
    async fn work(&mut self, session: &mut Session) -> anyhow::Result<Duration> {
        let (mut running, mut probed_at) = (JoinSet::new(), Instant::now());
        loop {
            let (look, pause) = self.look(session).await?;
            let due = self.agenda.due(&look);
            if due.is_empty() && running.is_empty() {
                return Ok(Duration::ZERO);
            }
            if !due.is_empty() || probed_at.elapsed() > PROBE_EVERY {
                due.iter().for_each(|job| self.agenda.on_started(job, &look));
                match session.during(self.open()).await {
                    Ok(opened) => due
                        .into_iter()
                        .for_each(|job| drop(running.spawn(self.carry_out(job, opened.clone())))),
                    Err(error) => {
                        for job in if error.is::<Stalled>() { self.agenda.running() } else { due } {
                            self.on_ended(session, &job, Some(&error)).await?;
                        }
                        give_way_after(error)?;
                        if running.is_empty() {
                            return Ok(AWAY_AFTER_FAILURE);
                        }
                    }
                }
                probed_at = Instant::now();
            }
            if let Ok(Some(ended)) =
                session.during(async { Ok(timeout(pause, running.join_next()).await) }).await?
            {
                let (job, result) = ended?;
                self.on_ended(session, &job, result.as_ref().err()).await?;
                let is_denied = result.as_ref().is_err_and(|error| code_of(error) == Code::Denied);
                result.or_else(give_way_after)?;
                if is_denied && running.is_empty() && matches!(job, Job::Backup(_)) {
                    return Ok(AWAY_AFTER_FAILURE);
                }
            }
        }
    }

    async fn open(&mut self) -> anyhow::Result<Opened> {
        let (cluster, name) = (self.cluster.clone(), self.name.clone());
        let probe = self.probe.insert(tokio::spawn(async move {
            let repository = cluster.repository(&name).await?;
            repository.core.ping().await?;
            let policy = repository.core.policy().await?;
            Ok((repository, policy))
        }));
        let opened = timeout(PROBE_WITHIN, probe).await.map_err(|_| anyhow!(Stalled(PROBE_WITHIN)))?;
        self.probe = None;
        let (repository, policy) = opened??;
        [&self.uploads, &self.downloads].into_iter().for_each(|pace| pace.limit_to(policy.bytes_per_second));
        Ok((repository, policy))
    }

    fn carry_out(
        &self,
        job: Job,
        (repository, policy): Opened,
    ) -> impl Future<Output = (Job, anyhow::Result<()>)> + use<> {
        let (uploads, watch) = (self.uploads.clone(), Watch::new());
        let downloads =
            if matches!(job, Job::Verification) { self.downloads.clone() } else { Pace::default() };
        let repository = watch.over(repository, downloads);
        async move {
            let work = async {
                let session = &mut repository.cluster.session().await?;
                match &job {
                    Job::Backup(task) => task.back_up(session, &repository, &uploads, &watch).await,
                    Job::Inventory => repository.store_inventory(session).await,
                    Job::Retention { is_full } => {
                        upkeep::apply_retention(session, &repository, policy, *is_full).await
                    }
                    Job::Verification => upkeep::verify(session, &repository, policy).await,
                }
            };
            let result = watch.unless_stalled(Box::pin(work)).await;
            (job, result)
        }
    }

    /// Leaves the result of a backup where `csnap health` finds it, on any node.
    async fn on_ended(
        &mut self,
        session: &mut Session,
        job: &Job,
        failure: Option<&anyhow::Error>,
    ) -> anyhow::Result<()> {
        self.agenda.on_ended(job, failure);
        failure.inspect(|error| warn!("backups to {}: {error:#}", self.name));
        let Job::Backup(task) = job else { return Ok(()) };
        let text = failure.map(|error| label_text("the next one has failed", session, error));
        for (id, _) in &task.volumes {
            label::set(session, (*id, None), PROGRESS.to_owned(), None).await?;
            label::set(session, (*id, None), FAILURE.to_owned(), text.clone()).await?;
        }
        Ok(())
    }
}

/// Passes on the errors that end this node's turn.
fn give_way_after(error: anyhow::Error) -> anyhow::Result<()> {
    if is_fenced(&error) || error.is::<Stalled>() { Err(error) } else { Ok(()) }
}

pub(crate) fn is_fenced(error: &anyhow::Error) -> bool {
    crate::error::reason_of(error) == Some(crate::Reason::Fenced)
}

fn label_text(what: &str, session: &Session, error: &anyhow::Error) -> String {
    let mut text =
        format!("{what} on node {}: {}", session.node, error.root_cause()).replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text
}
