//! Which jobs are due for one repository.

use std::collections::BTreeMap;
use std::time::Duration;

use csnap_backup::core::inventory::Census;
use csnap_proto::{Name, VolumeId};
use tokio::time::Instant;

use super::task::Task;
use super::upkeep;
use crate::error::{Code, code_of};
use crate::repo::census::View;
use crate::repo::state::LAST;
use crate::session::Session;

/// Each takes about 100 MiB.
const BACKUPS_AT_ONCE: usize = 3;

/// The pause after a failure doubles from the first of these to the second.
const RETRY_AFTER: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(600)];

/// The retention takes at most this part of the time.
const RETENTION_SHARE: u32 = 10;

/// A backup that did not fit begins anew, so it takes at most this part of the time.
const FUTILE_SHARE: u32 = 4;

/// The inventory is refreshed this often, and the retention applied, even if nothing has happened.
const UPKEEP_EVERY: Duration = Duration::from_secs(3600);

#[derive(Clone)]
pub(super) enum Job {
    Backup(Task),
    Inventory,
    Retention { is_full: bool },
    Verification,
}

/// Only one job with each key runs at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Backup(VolumeId),
    Inventory,
    Retention,
    Verification,
}

impl Job {
    fn key(&self) -> Key {
        match self {
            Self::Backup(task) => Key::Backup(task.volumes[0].0),
            Self::Inventory => Key::Inventory,
            Self::Retention { .. } => Key::Retention,
            Self::Verification => Key::Verification,
        }
    }
}

/// What the cluster wants of the repository.
pub(super) struct Look {
    /// The one whose last backup is the oldest comes first.
    tasks: Vec<Task>,
    census: Census,
    /// A schedule uses the repository, or has done so.
    pub(super) is_used: bool,
    wants_verification: bool,
}

impl Look {
    pub(super) async fn take(session: &mut Session, repository: &Name) -> anyhow::Result<Self> {
        let (view, last) = (View::take(session).await?, format!("{LAST}{repository}"));
        let (tasks, census) = (Task::all(&view, repository), view.census(session, repository).await?);
        let has_pattern =
            census.patterns.iter().any(|pattern| pattern["backup"]["repository"] == repository.as_str());
        let has_backups = tasks.iter().any(|task| view.label(task.volumes[0].0, &last).is_some());
        Ok(Self {
            wants_verification: has_backups && upkeep::is_verification_due(&view, repository),
            is_used: has_pattern || !tasks.is_empty(),
            census,
            tasks,
        })
    }
}

#[derive(Default)]
pub(super) struct Agenda {
    running: BTreeMap<Key, (Job, Instant)>,
    /// When each job may begin again, and its last pause if it failed.
    pauses: BTreeMap<Key, (Instant, Option<Duration>)>,
    /// The census that the inventory has, and since when.
    stored: Option<(Census, Instant)>,
    /// Nothing has happened since the retention was applied.
    is_tidy: bool,
    /// A backup has failed for lack of space since then.
    is_full: bool,
}

impl Agenda {
    pub(super) fn due(&self, look: &Look) -> Vec<Job> {
        let may_begin = |job: &Job| {
            !self.running.contains_key(&job.key())
                && self.pauses.get(&job.key()).is_none_or(|(until, _)| *until <= Instant::now())
        };
        let room = BACKUPS_AT_ONCE - self.running.range(..Key::Inventory).count();
        let backups = look.tasks.iter().filter(|task| task.due_ms.is_some()).cloned().map(Job::Backup);
        let is_stored = self
            .stored
            .as_ref()
            .is_some_and(|(census, since)| *census == look.census && since.elapsed() < UPKEEP_EVERY);
        let upkeep = [
            (look.is_used && !is_stored).then_some(Job::Inventory),
            (look.is_used && !self.is_tidy).then_some(Job::Retention { is_full: self.is_full }),
            look.wants_verification.then_some(Job::Verification),
        ];
        backups.filter(may_begin).take(room).chain(upkeep.into_iter().flatten().filter(may_begin)).collect()
    }

    pub(super) fn running(&self) -> Vec<Job> {
        self.running.values().map(|(job, _)| job.clone()).collect()
    }

    pub(super) fn on_started(&mut self, job: &Job, look: &Look) {
        self.running.insert(job.key(), (job.clone(), Instant::now()));
        match job {
            Job::Inventory => {
                (self.stored, self.is_tidy) = (Some((look.census.clone(), Instant::now())), false)
            }
            Job::Retention { .. } => (self.is_tidy, self.is_full) = (true, false),
            Job::Backup(_) | Job::Verification => {}
        }
    }

    pub(super) fn on_ended(&mut self, job: &Job, failure: Option<&anyhow::Error>) {
        let took = self.running.remove(&job.key()).expect("it was started").1.elapsed();
        let last_retry = self.pauses.remove(&job.key()).and_then(|(_, retry)| retry);
        let retry = failure.map(|_| last_retry.map_or(RETRY_AFTER[0], |last| RETRY_AFTER[1].min(2 * last)));
        let pause = match (job, failure) {
            (Job::Backup(_), None) => return self.is_tidy = false,
            (Job::Backup(_), Some(error)) if code_of(error) == Code::NoSpace => {
                (self.is_tidy, self.is_full) = (false, true);
                self.pauses.remove(&Key::Retention);
                FUTILE_SHARE * took
            }
            (Job::Retention { .. }, _) => (RETENTION_SHARE * took).min(UPKEEP_EVERY),
            (Job::Verification, None) => UPKEEP_EVERY,
            (Job::Verification, Some(_)) => FUTILE_SHARE * took,
            (Job::Backup(_) | Job::Inventory, _) => Duration::ZERO,
        };
        if failure.is_some() {
            self.repeat(job);
        }
        self.pauses.insert(job.key(), (Instant::now() + pause.max(retry.unwrap_or_default()), retry));
    }

    /// The node has lost its turn.
    pub(super) fn on_cancelled(&mut self) {
        std::mem::take(&mut self.running).values().for_each(|(job, _)| self.repeat(job));
    }

    /// The labels of the volumes say whether the other jobs are still due.
    fn repeat(&mut self, job: &Job) {
        match job {
            Job::Inventory => self.stored = None,
            Job::Retention { is_full } => (self.is_tidy, self.is_full) = (false, self.is_full || *is_full),
            Job::Backup(_) | Job::Verification => {}
        }
    }
}
