//! The backup of one schedule.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap_backup::shell::{System, millis};
use csnap_backup::{ErrorKind, Host};
use csnap_proto::message::label::{PENDING, RECEIVED};
use csnap_proto::message::operate::SnapshotInfo;
use csnap_proto::message::policy::local_time;
use csnap_proto::{Epoch, Name, VolumeId, WallMillis};
use tracing::info;

use super::watch::Watch;
use crate::relocate::is_in_transit;
use crate::repo::census::View;
use crate::repo::handle::Repository;
use crate::repo::pace::Pace;
use crate::repo::records::{LastRun, Progress, Wanted};
use crate::repo::state::{LAST_RUN, PROGRESS, WANTED};
use crate::schedule::{BackupPlan, Schedule};
use crate::session::Session;
use crate::{base, label};

/// The first report of progress comes after the first of these. The pauses then grow to the second.
const REPORT_AFTER: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(10)];

/// A schedule that backs up to the repository.
#[derive(Clone)]
pub(super) struct Task {
    /// At least one.
    pub(super) volumes: Vec<(VolumeId, Name)>,
    pub(super) plan: BackupPlan,
    /// The time of its last run, if that wants a backup.
    pub(super) due_ms: Option<u64>,
}

impl Task {
    /// The one whose last backup is the oldest comes first.
    pub(super) fn all(view: &View, repository: &Name) -> Vec<Self> {
        let done_ms = |id| {
            let run = LastRun::decode(view.label(id, LAST_RUN)?)?;
            (run.repository == *repository).then_some(run.at_ms)
        };
        let task = |schedule: &Schedule| {
            let plan = schedule.options.backup.clone().filter(|plan| plan.repository == *repository)?;
            let volumes: Vec<_> = schedule
                .volumes
                .iter()
                .filter(|name| !is_in_transit(name))
                .map(|name| Some((view.volume(name)?.id, name.clone())))
                .collect::<Option<_>>()?;
            let at = schedule.options.to_wire().at;
            let period = |time_ms: u64| match plan.every.filter(|every| !every.is_zero()) {
                Some(every) => {
                    u128::from(local_time(at.as_ref(), WallMillis(time_ms)).0) / every.as_millis().max(1)
                }
                None => u128::from(time_ms),
            };
            let due_ms = schedule.last_run.map(millis).filter(|run_ms| {
                volumes.iter().any(|(id, _)| done_ms(*id).map(period) != Some(period(*run_ms)))
            });
            (!volumes.is_empty()).then_some(Self { volumes, plan, due_ms })
        };
        let mut tasks = Vec::from_iter(view.schedules.iter().filter_map(task));
        tasks.sort_by_cached_key(|task| done_ms(task.volumes[0].0));
        tasks
    }

    pub(super) async fn back_up(
        &self,
        session: &mut Session,
        repository: &Repository,
        pace: &Pace,
        watch: &Watch,
    ) -> anyhow::Result<()> {
        let run_ms = self.due_ms.expect("only a task that is due is started");
        let (group, is_resumed) = snapshots_to_back_up(session, &self.volumes).await?;
        base::keep(session, PENDING, &Vec::from_iter(group.iter().map(|it| (it.volume, it.epoch)))).await?;
        let report = async {
            loop {
                tokio::time::sleep(REPORT_AFTER[0]).await;
                let _ = self.report_progress(repository, watch).await;
            }
        };
        let result = tokio::select! {
            result = Box::pin(repository.back_up_group(session, &group, pace, true)) => result,
            never = Box::pin(report) => never,
        };
        // A newer snapshot may be readable, or may fit.
        let is_final = |error: &anyhow::Error| {
            error
                .downcast_ref::<csnap_backup::Error>()
                .is_some_and(|error| matches!(error.kind, ErrorKind::Source | ErrorKind::NoSpace))
        };
        if result.as_ref().err().is_none_or(is_final) {
            let all = Vec::from_iter(self.volumes.iter().map(|(id, _)| (*id, Epoch(u64::MAX))));
            base::release_before(session, PENDING, &all).await?;
        }
        let id = result?.backup.id;
        info!("backed up {} to {} as {id}", group[0].target, repository.name);
        // After an older snapshot, the last run is still due.
        let at_ms = if is_resumed { run_ms.min(group[0].created.0) } else { run_ms };
        let done = LastRun { repository: repository.name.clone(), at_ms }.encode();
        for (id, _) in &self.volumes {
            label::set(session, (*id, None), LAST_RUN.to_owned(), Some(done.clone())).await?;
            if label::of(session, (*id, None))
                .await?
                .get(WANTED)
                .and_then(|text| Wanted::decode(text))
                .is_some_and(|wanted| !wanted.needs_own_schedule)
            {
                label::set(session, (*id, None), WANTED.to_owned(), None).await?;
            }
        }
        Ok(())
    }

    async fn report_progress(&self, repository: &Repository, watch: &Watch) -> anyhow::Result<Infallible> {
        let (mut session, mut pause) = (repository.cluster.session().await?, Duration::ZERO);
        loop {
            let (done_bytes, total_bytes) = watch.progress();
            let text =
                Progress { node: session.node.clone(), done_bytes, total_bytes, at_ms: System.now_ms() }
                    .encode();
            label::set(&mut session, (self.volumes[0].0, None), PROGRESS.to_owned(), Some(text)).await?;
            pause = REPORT_AFTER[1].min(pause + REPORT_AFTER[0]);
            session.pause(pause).await?;
        }
    }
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
