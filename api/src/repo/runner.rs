//! Makes the backups of schedules, and applies their retention. Each node that has a repository runs this, and the server gives one of
//! them the turn.
//!
//! All progress is in the labels of the volumes and in the repository, so any node can continue another's work.
//!
//! Not part of the API: this is visible only because the `csnap` binary runs it beside the agent.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap_backup::ErrorKind;
use csnap_backup::shell::millis;
use csnap_proto::message::label::RECEIVED;
use csnap_proto::message::operate::SnapshotInfo;
use csnap_proto::message::policy::{PolicyRequest, TEXT_BYTES_MAX};
use csnap_proto::{Epoch, Name, RequestToken, VolumeId};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::catalog::expired;
use super::handle::Repository;
use super::state::{FAILURE, LAST_RUN};
use crate::cluster::Cluster;
use crate::error::{Code, code_of, one_line};
use crate::internal::random::draw;
use crate::schedule::{self, BackupPlan};
use crate::session::Session;
use crate::{base, label};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Looking for work, and tidying up, each take at most this part of the time.
const UPKEEP_SHARE: u32 = 50;

const RETRY_UPKEEP_AFTER: Duration = Duration::from_secs(60);

/// The pause after a failure doubles from the first of these to the second.
const RETRY_AFTER: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(600)];

/// Keeps the snapshots of an unfinished backup, so that it is resumed and not overtaken by each new run.
const PENDING: &str = "schedule/pending";

/// Whether the node whose sockets are in `dir` has a repository.
#[must_use]
pub fn is_needed(dir: &std::path::Path) -> bool {
    super::settings::names(dir).is_ok_and(|names| !names.is_empty())
}

/// Runs until this host's repositories change, or the process is fenced. It should then be started again.
pub async fn run(cluster: Cluster) -> anyhow::Result<()> {
    let (names, mut runners) = (cluster.repositories()?, JoinSet::new());
    for name in names.iter().cloned() {
        let (cluster, id) = (cluster.clone(), RequestToken(draw()?));
        let runner = Runner {
            cluster,
            name,
            id,
            failed: BTreeMap::new(),
            is_untidy: false,
            tidy_at: Instant::now(),
            tidy_failure: None,
        };
        runners.spawn(Box::pin(runner.run()));
    }
    while cluster.repositories()? == names && runners.try_join_next().is_none() {
        sleep(LOOK_EVERY).await;
    }
    Ok(())
}

/// Of one repository.
struct Runner {
    cluster: Cluster,
    name: Name,
    id: RequestToken,
    /// By the first volume of a schedule: when it failed, and the pause until its next attempt.
    failed: BTreeMap<VolumeId, (Instant, Duration)>,
    /// A backup was made since the retention was last applied.
    is_untidy: bool,
    tidy_at: Instant,
    /// Why that last failed.
    tidy_failure: Option<String>,
}

/// A schedule that backs up to the repository.
struct Task {
    volumes: Vec<(VolumeId, Name)>,
    plan: BackupPlan,
    /// The time of its last run, if that wants a backup.
    due_ms: Option<u64>,
}

impl Runner {
    async fn run(mut self) {
        loop {
            match self.watch().await {
                Err(error) if is_fenced(&error) => return,
                Err(error) => debug!("no backups to {} for now: {error:#}", self.name),
            }
            sleep(LOOK_EVERY).await;
        }
    }

    async fn watch(&mut self) -> anyhow::Result<Infallible> {
        let mut session = self.cluster.session().await?;
        session.require_extended_policies().await?;
        let (repository, runner) = (self.name.clone(), self.id);
        let turn = |renews| PolicyRequest::BackupTurn { repository: repository.clone(), runner, renews };
        loop {
            let began = Instant::now();
            let has_work = self.tasks(&mut session).await?.iter().any(|task| task.due_ms.is_some());
            let pause = (UPKEEP_SHARE * began.elapsed()).clamp(LOOK_EVERY, 10 * LOOK_EVERY);
            if (has_work || self.must_tidy()) && session.policy(turn(false)).await.is_ok() {
                let mut own = self.cluster.session().await?;
                let keep_turn = async {
                    while own.policy(turn(true)).await.is_ok() {
                        sleep(LOOK_EVERY).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = keep_turn => anyhow::bail!("another node has the turn"),
                    done = Box::pin(self.work(&mut session)) => done?,
                }
            }
            session
                .during(async {
                    sleep(pause).await;
                    Ok(())
                })
                .await?;
        }
    }

    fn upkeep(&self) -> anyhow::Result<()> {
        self.tidy_failure
            .clone()
            .map_or(Ok(()), |why| Err(anyhow::Error::msg(why).context("the upkeep has failed")))
    }

    fn must_tidy(&self) -> bool {
        self.is_untidy && self.tidy_at <= Instant::now()
    }

    async fn tasks(&self, session: &mut Session) -> anyhow::Result<Vec<Task>> {
        let mut schedules = schedule::list(session).await?;
        schedules.retain(|schedule| {
            schedule.options.backup.as_ref().is_some_and(|plan| plan.repository == self.name)
        });
        if schedules.is_empty() {
            return Ok(Vec::new());
        }
        let ids: BTreeMap<_, _> =
            session.volumes().await?.into_iter().map(|volume| (volume.name, volume.id)).collect();
        let (labels, prefix) = (label::list(session, false).await?, format!("{} ", self.name));
        let done_ms = |id| labels.get(&(id, None))?.get(LAST_RUN)?.strip_prefix(&prefix)?.parse().ok();
        let task = |schedule: schedule::Schedule| {
            let plan = schedule.options.backup?;
            let volumes: Vec<_> = schedule
                .volumes
                .into_iter()
                .map(|name| Some((*ids.get(&name)?, name)))
                .collect::<Option<_>>()?;
            let period =
                |time_ms: u64| u128::from(time_ms) / plan.every.unwrap_or_default().as_millis().max(1);
            let is_paused =
                self.failed.get(&volumes.first()?.0).is_some_and(|(at, pause)| at.elapsed() < *pause);
            let due_ms = schedule.last_run.map(millis).filter(|run_ms| {
                !is_paused && volumes.iter().any(|(id, _)| done_ms(*id).map(period) != Some(period(*run_ms)))
            });
            Some(Task { volumes, plan, due_ms })
        };
        Ok(schedules.into_iter().filter_map(task).collect())
    }

    async fn work(&mut self, session: &mut Session) -> anyhow::Result<()> {
        for Task { volumes, due_ms, .. } in self.tasks(session).await? {
            let (Some(run_ms), first) = (due_ms, volumes[0].0) else { continue };
            let result = self.back_up(session, &volumes, run_ms).await;
            let pause =
                self.failed.remove(&first).map_or(RETRY_AFTER[0], |(_, last)| RETRY_AFTER[1].min(2 * last));
            match result {
                Err(error) if is_fenced(&error) => return Err(error),
                Err(_) => drop(self.failed.insert(first, (Instant::now(), pause))),
                Ok(()) => self.is_untidy = true,
            }
            report(session, &volumes, result.context("the next one has failed").and(self.upkeep())).await?;
        }
        if self.must_tidy() {
            let (began, mut tasks) = (Instant::now(), self.tasks(session).await?);
            tasks.retain(|task| !task.plan.retention.keeps_all());
            let before = self.tidy_failure.take();
            if !tasks.is_empty() {
                let pool = session.pool_toml().await?.id.to_string();
                self.tidy_failure =
                    session.during(self.tidy(pool, &tasks)).await.err().map(|error| one_line(&error));
            }
            tasks.retain(|task| before != self.tidy_failure && !self.failed.contains_key(&task.volumes[0].0));
            for task in tasks {
                report(session, &task.volumes, self.upkeep()).await?;
            }
            self.is_untidy = self.tidy_failure.is_some();
            let least = if self.is_untidy { RETRY_UPKEEP_AFTER } else { Duration::ZERO };
            self.tidy_at = began + least.max(UPKEEP_SHARE * began.elapsed());
        }
        Ok(())
    }

    async fn back_up(
        &self,
        session: &mut Session,
        volumes: &[(VolumeId, Name)],
        run_ms: u64,
    ) -> anyhow::Result<()> {
        let repository = session.during(async { Ok(self.cluster.repository(&self.name).await?) }).await?;
        let (group, is_resumed) = snapshots_to_back_up(session, volumes).await?;
        base::keep(session, PENDING, &Vec::from_iter(group.iter().map(|it| (it.volume, it.epoch)))).await?;
        let result = Box::pin(repository.back_up_group(session, &group, None, true)).await;
        // A newer snapshot may be readable.
        let is_of_source = |error: &anyhow::Error| {
            error.downcast_ref::<csnap_backup::Error>().is_some_and(|error| error.kind == ErrorKind::Source)
        };
        if result.as_ref().err().is_none_or(is_of_source) {
            let all = Vec::from_iter(volumes.iter().map(|(id, _)| (*id, Epoch(u64::MAX))));
            base::release_before(session, PENDING, &all).await?;
        }
        let id = result?.backup.id;
        info!("backed up {} to {} as {id}", group[0].target, self.name);
        // After an older snapshot, the last run is still due.
        let done =
            format!("{} {}", self.name, if is_resumed { run_ms.min(group[0].created.0) } else { run_ms });
        for (id, _) in volumes {
            label::set(session, (*id, None), LAST_RUN.to_owned(), Some(done.clone())).await?;
        }
        Ok(())
    }

    async fn tidy(&self, pool: String, tasks: &[Task]) -> anyhow::Result<()> {
        let repository = self.cluster.repository(&self.name).await?.of_cluster(pool);
        let mut rules = BTreeMap::new();
        for Task { volumes, plan, .. } in tasks {
            rules.extend(volumes.iter().map(|(id, _)| (id.0, plan.retention)));
        }
        let records = repository.records().await?;
        let mut suspects = repository.core.suspects(&records, true).await?;
        if !suspects.is_empty() {
            repository.correct_last_backups(&Vec::from_iter(suspects.iter().map(|id| (*id, None)))).await;
        }
        for id in expired(&records, &suspects, |it| {
            rules.get(&it.image.volume_id).copied().filter(|_| it.record.scheduled)
        }) {
            repository.core.forget(id).await?;
            suspects.remove(&id);
        }
        match repository.prune(Repository::ABANDONED_AFTER).await.map_err(anyhow::Error::from) {
            // Then another host prunes, with another key.
            Err(error) if code_of(&error) == Code::Denied => {}
            pruned => drop(pruned?),
        }
        ensure!(suspects.is_empty(), "the repository has damaged backups; see csnap repo verify");
        Ok(())
    }
}

fn is_fenced(error: &anyhow::Error) -> bool {
    crate::error::reason_of(error) == Some(crate::Reason::Fenced)
}

/// The snapshots of an unfinished backup, and `true`; or else those of the newest run that all the volumes have.
async fn snapshots_to_back_up(
    session: &mut Session,
    volumes: &[(VolumeId, Name)],
) -> anyhow::Result<(Vec<SnapshotInfo>, bool)> {
    let (pending, labels) = (base::kept(session, PENDING).await?, label::list(session, true).await?);
    let mut runs: BTreeMap<_, Vec<SnapshotInfo>> = BTreeMap::new();
    for (id, name) in volumes {
        for snapshot in session.snapshots(Some(name)).await? {
            ensure!(snapshot.volume == *id, "{name} was renamed");
            let is_received =
                labels.get(&(*id, Some(snapshot.epoch))).is_some_and(|all| all.contains_key(RECEIVED));
            let name = snapshot.target.snapshot.clone().filter(|name| name.as_str().starts_with("auto-"));
            if name.is_some() && !is_received && !snapshot.is_deleted() {
                runs.entry((name, snapshot.created)).or_default().push(snapshot);
            }
        }
    }
    runs.into_values()
        .filter(|group| group.len() == volumes.len())
        .map(|group| (pending.contains(&(group[0].volume, group[0].epoch)), group))
        .max_by_key(|(is_pending, group)| (*is_pending, group[0].epoch))
        .map(|(is_pending, group)| (group, is_pending))
        .context("the schedule's snapshots were deleted or renamed")
}

/// Leaves the result where `csnap health` finds it, on any node.
async fn report(
    session: &mut Session,
    volumes: &[(VolumeId, Name)],
    result: anyhow::Result<()>,
) -> anyhow::Result<()> {
    let failure = result.err().map(|error| {
        warn!("backups of {}: {error:#}", volumes[0].1);
        let mut text = format!("{error} on node {}: {}", session.node, error.root_cause())
            .replace(char::is_control, " ");
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text
    });
    for (id, _) in volumes {
        label::set(session, (*id, None), FAILURE.to_owned(), failure.clone()).await?;
    }
    Ok(())
}
