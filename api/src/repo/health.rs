//! What `csnap health` says about backups and restores. It reads only labels, so it works on a node without the repository.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use csnap_admin::Cure;
use csnap_admin::text::{self, system_time};
use csnap_proto::message::label::DRAFT;
use csnap_proto::{Name, WallMillis};

use super::records::Wanted;
use super::state::{Check, FAILURE, UPKEEP, WANTED};
use crate::schedule::Schedule;
use crate::volume::Volume;

/// A backup is overdue after two intervals and this.
const GRACE: Duration = Duration::from_secs(300);

const VERIFICATION_OVERDUE_AFTER: Duration = Duration::from_secs(7 * 86_400);

/// A message and its cure.
type Trouble = (String, Cure);

/// The last verification of a repository that a schedule uses.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastVerification {
    /// The repository.
    pub repository: Name,
    /// When it began.
    pub time: SystemTime,
    /// What it has found, or why a later one has failed.
    pub trouble: Option<String>,
}

/// `volumes` are sorted by name.
fn find<'a>(volumes: &'a [Volume], name: &Name) -> Option<&'a Volume> {
    volumes.binary_search_by_key(&name, |volume| &volume.name).ok().map(|nth| &volumes[nth])
}

/// Each volume that has scheduled backups, with its repository.
fn backed_up<'a>(
    schedules: &'a [Schedule],
    volumes: &'a [Volume],
) -> impl Iterator<Item = (&'a Volume, &'a Name)> {
    schedules.iter().flat_map(|schedule| {
        schedule
            .volumes
            .iter()
            .filter_map(|name| Some((find(volumes, name)?, &schedule.options.backup.as_ref()?.repository)))
    })
}

pub(crate) fn verifications(schedules: &[Schedule], volumes: &[Volume]) -> Vec<LastVerification> {
    let checks = backed_up(schedules, volumes).filter_map(|(volume, repository)| {
        Some((repository, Check::parse(volume.labels.get(&Check::key(repository))?)?))
    });
    let newest = BTreeMap::from_iter(BTreeSet::from_iter(checks));
    let describe = |(repository, Check { at_ms, trouble }): (&Name, Check)| LastVerification {
        repository: repository.clone(),
        time: system_time(WallMillis(at_ms)),
        trouble: (!trouble.is_empty()).then(|| format!("the verification of {repository} {trouble}")),
    };
    newest.into_iter().map(describe).collect()
}

/// `known` are the repositories that some running host has, if the cluster knows its hosts.
pub(crate) fn troubles(
    schedules: &[Schedule],
    volumes: &[Volume],
    known: Option<&BTreeSet<Name>>,
) -> Vec<Trouble> {
    let mut missing = BTreeSet::from_iter(backed_up(schedules, volumes).map(|(_, repository)| repository));
    missing.retain(|repository| known.is_some_and(|known| !known.contains(repository)));
    let mut all = Vec::from_iter(missing.iter().copied().map(of_missing));
    let served = schedules.iter().filter(|it| !missing.iter().any(|repository| it.backs_up_to(repository)));
    all.extend(served.filter_map(|schedule| of_schedule(schedule, volumes)));
    let upkeep = backed_up(schedules, volumes)
        .filter_map(|(volume, repository)| Some((repository, volume.labels.get(UPKEEP)?)));
    for (repository, why) in BTreeMap::from_iter(upkeep) {
        all.push((format!("in {repository}, {why}"), "it is retried by itself".into()));
    }
    for LastVerification { repository, time, trouble } in verifications(schedules, volumes) {
        let is_overdue = time.elapsed().is_ok_and(|age| age > VERIFICATION_OVERDUE_AFTER);
        let trouble = trouble.or_else(|| {
            is_overdue.then(|| format!("the last verification of {repository} is {} old", text::age(time)))
        });
        all.extend(
            trouble.map(|trouble| (trouble, Cure::csnap("run", format!("repo verify {repository} --quick")))),
        );
    }
    let safe = BTreeSet::from_iter(backed_up(schedules, volumes).map(|(volume, _)| &volume.name));
    all.extend(volumes.iter().filter_map(|volume| of_restored(volume, volumes, safe.contains(&volume.name))));
    all
}

/// The troubles that keep a volume from having a good scheduled backup.
pub(crate) fn by_volume(
    schedules: &[Schedule],
    volumes: &[Volume],
    known: Option<&BTreeSet<Name>>,
) -> BTreeMap<Name, String> {
    let (verified, mut all) = (verifications(schedules, volumes), BTreeMap::new());
    for (schedule, plan) in schedules.iter().filter_map(|it| Some((it, it.options.backup.as_ref()?))) {
        let missing =
            known.filter(|known| !known.contains(&plan.repository)).map(|_| of_missing(&plan.repository));
        let damage = || verified.iter().find(|last| last.repository == plan.repository)?.trouble.clone();
        let trouble =
            missing.or_else(|| of_schedule(schedule, volumes)).map(|(message, _)| message).or_else(damage);
        all.extend(schedule.volumes.iter().cloned().zip(trouble.into_iter().cycle()));
    }
    all
}

fn of_missing(repository: &Name) -> Trouble {
    (
        format!("no running host has the repository {repository}, so its scheduled backups are not made"),
        Cure::csnap("start a host that has it, or add it again; see", "repo add --help"),
    )
}

fn of_restored(
    Volume { name, labels, owners, .. }: &Volume,
    volumes: &[Volume],
    is_backed_up: bool,
) -> Option<Trouble> {
    if labels.contains_key(DRAFT) {
        return None;
    }
    let Wanted { original, .. } =
        Wanted::decode(labels.get(WANTED)?).filter(|wanted| !is_backed_up || wanted.needs_own_schedule)?;
    let lack = if is_backed_up {
        "follows a pattern instead of the schedule that it had"
    } else {
        "is no longer backed up"
    };
    // A copy beside its original is only for inspection, unless a guest runs on it.
    (original == *name || find(volumes, &original).is_none() || !owners.is_empty()).then(|| {
        (
            format!("{name} was restored from scheduled backups, and {lack}"),
            Cure::csnap(
                "give it a schedule with --backup-to, or to accept that, run",
                format!("schedule remove {name}"),
            ),
        )
    })
}

fn of_schedule(schedule: &Schedule, volumes: &[Volume]) -> Option<Trouble> {
    let (plan, last_run) = schedule.options.backup.as_ref().zip(schedule.last_run)?;
    let (members, repository) =
        (Vec::from_iter(schedule.volumes.iter().filter_map(|name| find(volumes, name))), &plan.repository);
    let last =
        |volume: &&Volume| Some(volume.last_backups().find(|last| last.repository == *repository)?.taken);
    let (oldest, names) = (members.iter().map(last).min()?, text::names(&schedule.volumes));
    let state = match oldest {
        Some(taken) => format!("the last good backup of {names} to {repository} is {} old", text::age(taken)),
        None => format!("{names} has no backup in {repository} yet"),
    };
    let running = members
        .iter()
        .find_map(|volume| volume.running_backup())
        .map(|running| format!("wait for the backup that is {running}"));
    if let Some(why) = members.iter().find_map(|volume| volume.labels.get(FAILURE)) {
        return Some((
            format!("{state}, and {why}"),
            running.unwrap_or("it is retried by itself".to_owned()).into(),
        ));
    }
    let overdue_after = 2 * plan.every.unwrap_or_default().max(schedule.rule.every) + GRACE;
    let cure = running.map_or_else(
        || {
            Cure::csnap(
                format!("check that a node that is up has {repository}, unless other backups are running in"),
                "schedule list",
            )
        },
        Cure::from,
    );
    // A time in the future is that of a wrong clock, and must not silence the warning.
    let is_overdue = |taken: SystemTime| {
        taken.elapsed().map_or_else(
            |ahead| ahead.duration() > overdue_after,
            |age| taken < last_run && age > overdue_after,
        )
    };
    oldest.is_none_or(is_overdue).then_some((state, cure))
}
