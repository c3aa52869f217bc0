//! `csnap schedule …`

use std::path::Path;

use csnap_proto::Name;
use csnap_proto::limits::SNAPSHOTS_PER_CREATE_MAX;
use csnap_proto::message::policy::{PolicyRequest, Rule, ScheduleInfo};
use serde_json::{Value, json};

use super::snapshot::utc;
use crate::args::Schedule;
use crate::failure::fail;
use crate::operator::Session;
use crate::output;

pub(crate) async fn run(dir: &Path, json: bool, command: Schedule) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let done = match command {
        Schedule::Set { volumes, every, keep, keep_daily, keep_weekly, keep_monthly } => {
            set(
                &mut session,
                json,
                volumes,
                Rule { every_ms: every, keep, keep_daily, keep_weekly, keep_monthly },
            )
            .await
        }
        Schedule::List => show(json, &session.schedules().await?),
        Schedule::Remove { volumes, if_exists } => remove(&mut session, json, volumes, if_exists).await,
    };
    session.close().await;
    done
}

async fn set(session: &mut Session, json: bool, volumes: Vec<Name>, rule: Rule) -> anyhow::Result<()> {
    if volumes.len() > SNAPSHOTS_PER_CREATE_MAX {
        fail!(Invalid, "a schedule has at most {SNAPSHOTS_PER_CREATE_MAX} volumes, not {}", volumes.len());
    }
    let first = volumes[0].clone();
    let mut shared = session.schedules().await?;
    shared.retain(|schedule| schedule.volumes.iter().any(|name| volumes.contains(name)));
    shared.iter_mut().for_each(|schedule| schedule.volumes.retain(|name| !volumes.contains(name)));
    session.policy(PolicyRequest::ScheduleSet { volumes, rule }).await?;
    for left in shared.iter().filter(|schedule| !schedule.volumes.is_empty()) {
        output::note(format_args!(
            "the old schedule goes on for {}, no longer at one instant with these volumes",
            volumes_of(left)
        ));
    }
    let set = session.schedules().await?.into_iter().find(|schedule| schedule.volumes.contains(&first));
    if json { output::json(&set.as_ref().map(as_json).into()) } else { show(false, set.as_slice()) }
}

async fn remove(
    session: &mut Session,
    json: bool,
    mut volumes: Vec<Name>,
    if_exists: bool,
) -> anyhow::Result<()> {
    let schedules = session.schedules().await?;
    let is_scheduled = |name: &Name| schedules.iter().any(|schedule| schedule.volumes.contains(name));
    if let Some(name) = volumes.iter().find(|name| !is_scheduled(name) && !if_exists) {
        fail!(NotFound, "{name} has no schedule; see csnap schedule list");
    }
    volumes.retain(is_scheduled);
    volumes.sort();
    volumes.dedup();
    for volume in &volumes {
        session.policy(PolicyRequest::ScheduleRemove { volume: volume.clone() }).await?;
    }
    output::done(json, &json!({ "unscheduled": volumes }))
}

fn show(json: bool, schedules: &[ScheduleInfo]) -> anyhow::Result<()> {
    if json {
        return output::json(&schedules.iter().map(as_json).collect());
    }
    let row = |schedule: &ScheduleInfo| {
        let Rule { every_ms, keep, keep_daily, keep_weekly, keep_monthly } = schedule.rule;
        let mut row = vec![volumes_of(schedule), interval(every_ms)];
        row.extend([keep, keep_daily, keep_weekly, keep_monthly].map(|count| count.to_string()));
        let missed = schedule.missed_because.as_ref().map(|why| format!(" (missed: {why})"));
        row.extend([
            schedule.last_run.map_or("-".to_owned(), utc),
            utc(schedule.next_run) + &missed.unwrap_or_default(),
        ]);
        row
    };
    let headings = ["VOLUMES", "EVERY", "KEEP", "DAILY", "WEEKLY", "MONTHLY", "LAST RUN", "NEXT RUN"];
    output::print(&output::table(&headings, &schedules.iter().map(row).collect::<Vec<_>>()))
}

pub(crate) fn volumes_of(schedule: &ScheduleInfo) -> String {
    schedule.volumes.iter().map(Name::as_str).collect::<Vec<_>>().join(",")
}

/// In the largest unit that divides it.
fn interval(millis: u64) -> String {
    let units = [(604_800_000, "w"), (86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let (length, unit) =
        units.into_iter().find(|(length, _)| millis.is_multiple_of(*length)).unwrap_or((1, "ms"));
    format!("{}{unit}", millis / length)
}

fn as_json(schedule: &ScheduleInfo) -> Value {
    json!({
        "volumes": schedule.volumes,
        "every_ms": schedule.rule.every_ms,
        "keep": schedule.rule.keep,
        "keep_daily": schedule.rule.keep_daily,
        "keep_weekly": schedule.rule.keep_weekly,
        "keep_monthly": schedule.rule.keep_monthly,
        "last_run_ms": schedule.last_run.map(|at| at.0),
        "next_run_ms": schedule.next_run.0,
        "missed_because": schedule.missed_because,
    })
}
