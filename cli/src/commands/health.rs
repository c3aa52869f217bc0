//! `csnap health`

use std::io::IsTerminal;
use std::process::ExitCode;

use csnap::{Health, LastBackup, LastVerification, Problem, Severity};
use csnap_admin::text::age;
use serde_json::{Value, json};

use crate::output;

pub(crate) fn show(json: bool, health: &Health) -> anyhow::Result<ExitCode> {
    if json {
        let problem = |Problem { check, severity, message, cure, command, pool, .. }: &Problem| json!({ "check": check, "pool": pool.as_deref().unwrap_or("default"), "severity": severity.as_str(), "message": message, "cure": cure, "command": command });
        let problems: Value = health.problems.iter().map(problem).collect();
        let mut shown = json!({ "status": health.severity().as_str(), "problems": problems });
        shown["survivable_host_losses"] = health.survivable_losses.into();
        shown["backups"] = health.backups.iter().map(backup_json).collect();
        shown["verifications"] = health.verifications.iter().map(verification_json).collect();
        output::json(&shown)?;
    } else if health.problems.is_empty() {
        output::print("ok\n")?;
    } else {
        output::print(
            &health
                .problems
                .iter()
                .map(|problem| format!("{problem}; {}\n", problem.cure))
                .collect::<String>(),
        )?;
    }
    // On standard error, because scripts compare the output with "ok".
    if !json && std::io::stderr().is_terminal() && health.severity() < Severity::Down {
        output::note(format_args!("the cluster {}", losses(health.survivable_losses)));
    }
    if let Some(LastBackup { volume, repository, taken, .. }) =
        health.backups.iter().min_by_key(|last| last.taken)
        && !json
        && std::io::stderr().is_terminal()
    {
        output::note(format_args!(
            "the oldest last backup is that of {volume} to {repository}: {} old",
            age(*taken)
        ));
        for LastVerification { repository, time, .. } in
            health.verifications.iter().filter(|last| last.trouble.is_none())
        {
            output::note(format_args!(
                "the last verification of {repository} is {} old, and found no fault",
                age(*time)
            ));
        }
    }
    Ok(ExitCode::from(health.severity() as u8))
}

fn losses(count: usize) -> String {
    match count {
        0 => "survives 0 losses: the failure of one host can stop it".to_owned(),
        1 => "survives the loss of any one host".to_owned(),
        _ => format!("survives the loss of any {count} hosts"),
    }
}

fn verification_json(last: &LastVerification) -> Value {
    json!({ "repository": last.repository, "time_ms": output::millis(last.time), "trouble": last.trouble })
}

fn backup_json(last: &LastBackup) -> Value {
    json!({
        "volume": last.volume,
        "repository": last.repository,
        "taken_ms": output::millis(last.taken),
        "age_seconds": last.taken.elapsed().unwrap_or_default().as_secs(),
    })
}
