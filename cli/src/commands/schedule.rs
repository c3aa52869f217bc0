//! `csnap schedule …`

use std::collections::BTreeMap;

use csnap::{
    BackupPlan, Cluster, Consent, Loss, Name, Rule, RunningBackup, Schedule, ScheduleChange, ScheduleChanged,
    ScheduleOptions, Scope, TimeOfDay,
};
use csnap_admin::fail;
use csnap_admin::text::{names, utc};
use csnap_proto::message::policy::is_pattern;
use serde_json::{Value, json};

use crate::{args, output};

type Pattern = (String, Rule, ScheduleOptions);
type Running = BTreeMap<Name, RunningBackup>;

pub(crate) async fn run(cluster: &Cluster, json: bool, command: args::Schedule) -> anyhow::Result<()> {
    match command {
        args::Schedule::Set { volumes, settings, consent } => {
            set(cluster, json, scope(&volumes)?, &(*settings).into(), consent.into()).await
        }
        args::Schedule::List => {
            let (patterns, schedules) = (cluster.schedule_patterns().await?, cluster.schedules().await?);
            let volumes = if schedules.iter().any(|it| it.options.backup.is_some()) {
                cluster.volumes().await?
            } else {
                Vec::new()
            };
            let running = Running::from_iter(
                volumes.iter().filter_map(|it| Some((it.name.clone(), it.running_backup()?))),
            );
            let with_progress = |schedule: &Schedule| {
                let mut shown = as_json(schedule);
                shown["running_backup"] = running_of(schedule, &running).map(|it| json!({ "node": it.node, "done_bytes": it.done_bytes, "total_bytes": it.total_bytes })).into();
                shown
            };
            if json {
                output::json(
                    &schedules.iter().map(with_progress).chain(patterns.iter().map(pattern_json)).collect(),
                )
            } else {
                show(&patterns, &schedules, &running)
            }
        }
        args::Schedule::Remove { volumes, if_exists, consent } => {
            let removed = match cluster.remove_schedule(&scope(&volumes)?, if_exists, consent.into()).await? {
                Some(Scope::Volumes(volumes)) => json!(volumes),
                Some(_) => json!(volumes),
                None => json!([]),
            };
            output::done(json, &json!({ "unscheduled": removed }))
        }
    }
}

fn scope(words: &[String]) -> anyhow::Result<Scope> {
    match words {
        [only] if is_pattern(only) => Ok(Scope::Pattern(only.clone())),
        _ if words.iter().any(|word| is_pattern(word)) => {
            fail!(Invalid, "give either volumes or one pattern")
        }
        _ => Ok(Scope::Volumes(words.iter().map(|word| word.parse::<Name>()).collect::<Result<_, _>>()?)),
    }
}

async fn set(
    cluster: &Cluster,
    json: bool,
    scope: Scope,
    change: &ScheduleChange,
    consent: Consent,
) -> anyhow::Result<()> {
    let with_losses = |mut shown: Value, losses: &[Loss]| {
        let deleted = |loss: &Loss| {
            if let Loss::Snapshot { snapshot } = loss { Some(snapshot.to_string()) } else { None }
        };
        (shown["deletes"], shown["losses"]) = (losses.iter().filter_map(deleted).collect(), json!(losses));
        shown
    };
    let ScheduleChanged { rule, options, schedules, losses, .. } =
        match cluster.change_schedule(&scope, change, consent).await {
            Err(error) if json => {
                return output::json(&with_losses(json!({}), &output::losses_of_dry_run(error.into())?));
            }
            changed => changed?,
        };
    let pattern = if let Scope::Pattern(pattern) = scope { Some((pattern, rule, options)) } else { None };
    if json {
        let shown = pattern.as_ref().map(pattern_json).or(schedules.first().map(as_json));
        return output::json(&shown.map(|shown| with_losses(shown, &losses)).into());
    }
    show(pattern.as_slice(), &schedules, &Running::new())
}

fn running_of<'a>(schedule: &Schedule, running: &'a Running) -> Option<&'a RunningBackup> {
    schedule.volumes.iter().find_map(|name| running.get(name))
}

fn show(patterns: &[Pattern], schedules: &[Schedule], running: &Running) -> anyhow::Result<()> {
    let row = |volumes: String,
               rule: &Rule,
               runs: [String; 2],
               options: &ScheduleOptions,
               pattern: Option<&String>| {
        let counts =
            [rule.keep, rule.keep_daily, rule.keep_weekly, rule.keep_monthly].map(|count| count.to_string());
        let notes = [
            options.at.as_ref().map(|at| format!("at {at}")),
            options.freeze.then(|| "freeze".to_owned()),
            options.backup.as_ref().map(describe_backups),
            pattern.map(|pattern| format!("by {pattern}")),
        ];
        let notes = notes.into_iter().flatten().collect::<Vec<_>>().join(", ");
        [&[volumes, output::interval(rule.every)][..], &counts, &runs, &[notes]].concat()
    };
    let of_pattern = |(pattern, rule, options): &Pattern| {
        row(pattern.clone(), rule, ["-"; 2].map(str::to_owned), options, None)
    };
    let of_schedule = |schedule: &Schedule| {
        let missed = schedule.missed_because.as_ref().map(|why| format!(" (missed: {why})"));
        let runs = [
            schedule.last_run.map_or("-".to_owned(), utc),
            utc(schedule.next_run) + &missed.unwrap_or_default(),
        ];
        let mut cells =
            row(names(&schedule.volumes), &schedule.rule, runs, &schedule.options, schedule.pattern.as_ref());
        if let Some((notes, backup)) = cells.last_mut().zip(running_of(schedule, running)) {
            *notes += &format!("; a backup is {backup}");
        }
        cells
    };
    let headings = ["VOLUMES", "EVERY", "KEEP", "DAILY", "WEEKLY", "MONTHLY", "LAST RUN", "NEXT RUN", ""];
    output::print(&output::table(
        &headings,
        &patterns.iter().map(of_pattern).chain(schedules.iter().map(of_schedule)).collect::<Vec<_>>(),
    ))
}

fn describe_backups(plan: &BackupPlan) -> String {
    let every = plan.every.map(|every| format!(" every {}", output::interval(every))).unwrap_or_default();
    let counts = plan.retention.counts().into_iter().zip(["newest", "daily", "weekly", "monthly"]);
    let kept: Vec<_> =
        counts.filter(|(count, _)| *count > 0).map(|(count, kind)| format!("{count} {kind}")).collect();
    format!(
        "backup to {}{every} (keep {})",
        plan.repository,
        if kept.is_empty() { "all".to_owned() } else { kept.join(", ") }
    )
}

fn backups_json(plan: &BackupPlan) -> Value {
    let mut shown = json!(plan.retention);
    shown["repository"] = json!(plan.repository);
    shown["every_ms"] = json!(plan.every.map(|every| every.as_millis()));
    shown
}

/// Like a schedule without volumes, which never runs.
fn pattern_json((pattern, rule, options): &Pattern) -> Value {
    json!({
        "volumes": [],
        "pattern": pattern,
        "every_ms": rule.every.as_millis(),
        "keep": rule.keep,
        "keep_daily": rule.keep_daily,
        "keep_weekly": rule.keep_weekly,
        "keep_monthly": rule.keep_monthly,
        "at": options.at.as_ref().map(TimeOfDay::to_string),
        "freeze": options.freeze,
        "backup": options.backup.as_ref().map(backups_json),
        "last_run_ms": null,
        "next_run_ms": null,
        "missed_because": null,
        "unfrozen_because": null,
        "running_backup": null,
    })
}

fn as_json(schedule: &Schedule) -> Value {
    let mut shown = pattern_json(&(String::new(), schedule.rule, schedule.options.clone()));
    shown["volumes"] = json!(schedule.volumes);
    shown["pattern"] = json!(schedule.pattern);
    shown["last_run_ms"] = json!(schedule.last_run.map(output::millis));
    shown["next_run_ms"] = json!(output::millis(schedule.next_run));
    shown["missed_because"] = json!(schedule.missed_because);
    shown["unfrozen_because"] = json!(schedule.unfrozen_because);
    shown
}
