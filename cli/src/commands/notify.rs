//! `csnap notify`

use std::io::IsTerminal;
use std::path::Path;

use csnap_admin::fail;
use csnap_host::commands::notify::{self, Row, Target, Trial};
use serde_json::json;

use crate::args::notify::Notify;
use crate::output;

pub(crate) async fn run(dir: &Path, json: bool, command: Notify) -> anyhow::Result<()> {
    match command {
        Notify::Add { name, webhook, mail, from, program } => {
            let target = match (webhook, program) {
                (Some(url), _) => Target::webhook(&if url == "-" { read_address()? } else { url })?,
                (_, Some(path)) => Target::program(&path)?,
                _ => Target::mail(&mail, from.as_deref())?,
            };
            notify::add(dir, &name, target).await?;
            if !json {
                output::note(format_args!("to try it from every host, run csnap notify test {name}"));
            }
            output::done(json, &json!({ "added": name }))
        }
        Notify::List if json => output::json(&json!(notify::list(dir)?)),
        Notify::List => {
            let cells = |Row { name, kind, target, waiting }: Row| {
                vec![name.to_string(), kind.to_owned(), target, waiting.to_string()]
            };
            let rows = Vec::from_iter(notify::list(dir)?.into_iter().map(cells));
            output::print(&output::table(&["NAME", "KIND", "TARGET", "WAITING"], &rows))
        }
        Notify::Test { name } => show_trials(json, &notify::test(dir, name).await?),
        Notify::Remove { name } => {
            notify::remove(dir, &name).await?;
            output::done(json, &json!({ "removed": name }))
        }
    }
}

fn read_address() -> anyhow::Result<String> {
    if std::io::stdin().is_terminal() {
        return Ok(rpassword::prompt_password("The webhook's address: ")?);
    }
    Ok(std::io::stdin().lines().next().transpose()?.unwrap_or_default())
}

fn show_trials(json: bool, trials: &[Trial]) -> anyhow::Result<()> {
    if json {
        output::json(&json!(trials))?;
    } else {
        let line = |Trial { receiver, node, error }: &Trial| {
            format!("{receiver} from {node}: {}\n", error.as_deref().unwrap_or("sent"))
        };
        output::print(&String::from_iter(trials.iter().map(line)))?;
    }
    match trials.iter().filter(|trial| trial.error.is_some()).count() {
        0 => Ok(()),
        failed => fail!(Failed, "{failed} of {} test messages were not sent", trials.len()),
    }
}
