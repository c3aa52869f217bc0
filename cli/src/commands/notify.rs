//! `csnap notify`

use std::io::IsTerminal;
use std::path::Path;
use std::time::{Duration, SystemTime};

use csnap_admin::fail;
use csnap_admin::text::utc;
use csnap_host::commands::notify::{self, Destination, Row, Target, Trial};
use csnap_host::machine::config::read_secret_input;
use serde_json::json;

use crate::args::notify::Notify;
use crate::output;

pub(crate) async fn run(dir: &Path, json: bool, command: Notify) -> anyhow::Result<()> {
    match command {
        Notify::Add { name, webhook, format, header, mail, from, program } => {
            let mut input = None;
            let mut secret =
                |value: String, what| if value == "-" { read_secret(&mut input, what) } else { Ok(value) };
            let mut destination = Destination::from(match (webhook, program) {
                (Some(url), _) => Target::webhook(&secret(url, "address")?)?,
                (_, Some(path)) => Target::program(&path)?,
                _ => Target::mail(&mail, from.as_deref())?,
            });
            if let Some(header) = header {
                destination = destination.with_header(&secret(header, "header, as NAME: VALUE")?)?;
            }
            notify::add(dir, &name, destination.with_format(format)).await?;
            if !json {
                output::note(format_args!("to try it from every host, run csnap notify test {name}"));
            }
            output::done(json, &json!({ "added": name }))
        }
        Notify::List if json => output::json(&json!(notify::list(dir)?)),
        Notify::List => {
            let receivers = notify::list(dir)?;
            if let Some(until_ms) = receivers.first().and_then(|row| row.paused_until_ms) {
                let until = utc(SystemTime::UNIX_EPOCH + Duration::from_millis(until_ms.unsigned_abs()));
                output::note(format_args!(
                    "nothing is sent until {until}; to end the pause, run csnap notify resume"
                ));
            }
            let cells = |Row { name, kind, target, waiting, format, .. }: Row| {
                let format = format.map_or("-".to_owned(), |format| format.to_string());
                vec![name.to_string(), kind.to_owned(), target, waiting.to_string(), format]
            };
            let rows = Vec::from_iter(receivers.into_iter().map(cells));
            output::print(&output::table(&["NAME", "KIND", "TARGET", "WAITING", "FORMAT"], &rows))
        }
        Notify::Pause { length } => {
            let until = notify::pause(dir, length).await?;
            if !json {
                output::note(format_args!("nothing is sent until {}", utc(until)));
            }
            output::done(
                json,
                &json!({ "paused_until_ms": until.duration_since(SystemTime::UNIX_EPOCH)?.as_millis() }),
            )
        }
        Notify::Resume => {
            notify::pause(dir, Duration::ZERO).await?;
            output::done(json, &json!({ "paused_until_ms": null }))
        }
        Notify::Test { name } => show_trials(json, &notify::test(dir, name).await?),
        Notify::Remove { name } => {
            notify::remove(dir, &name).await?;
            output::done(json, &json!({ "removed": name }))
        }
    }
}

/// Asks on the terminal, or takes the next line of standard input. `input` keeps the lines that are left.
fn read_secret(input: &mut Option<std::vec::IntoIter<String>>, what: &str) -> anyhow::Result<String> {
    csnap_keys::keep_out_of_core_dumps();
    if std::io::stdin().is_terminal() {
        return Ok(rpassword::prompt_password(format!("The webhook's {what}: "))?);
    }
    if input.is_none() {
        let text = read_secret_input()?;
        let lines = text.trim_start_matches('\u{feff}').lines().filter(|line| !line.trim().is_empty());
        *input = Some(Vec::from_iter(lines.map(str::to_owned)).into_iter());
    }
    Ok(input.as_mut().and_then(Iterator::next).unwrap_or_default())
}

fn show_trials(json: bool, trials: &[Trial]) -> anyhow::Result<()> {
    if json {
        output::json(&json!(trials))?;
    } else {
        let line = |Trial { receiver, node, error, outcome }: &Trial| {
            format!("{receiver} from {node}: {}\n", error.as_deref().or(*outcome).unwrap_or_default())
        };
        output::print(&String::from_iter(trials.iter().map(line)))?;
    }
    match trials.iter().filter(|trial| trial.error.is_some()).count() {
        0 => Ok(()),
        failed => fail!(Failed, "{failed} of {} test messages have failed", trials.len()),
    }
}
