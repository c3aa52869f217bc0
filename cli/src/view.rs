//! A command that only looks may run elsewhere: as root for the group `csnap-view`, and on a server for a witness.

use std::process::ExitCode;

use csnap::{Code, Severity};
use csnap_admin::installed::Installed;
use csnap_admin::{code_of, fail, one_line};
use csnap_host::commands::view;
use serde_json::json;

use crate::args::view::Look;
use crate::args::{self, Cli, Command};
use crate::{dispatch, output};

/// The command inside `csnap view-only`, unless it does more than look. Any other command passes unchanged.
pub(crate) fn unwrap(outer: Cli) -> Result<Cli, ExitCode> {
    let Command::ViewOnly { arguments } = outer.command else { return Ok(outer) };
    let mut inner = args::parse(["csnap".into()].into_iter().chain(arguments))?;
    if inner.look.is_none() {
        output::error(inner.json, &csnap::Error::new(Code::Denied, "this command needs root").into());
        return Err(ExitCode::from(1));
    }
    inner.dir = outer.dir;
    Ok(inner)
}

/// Returns the command's status, or `None` if it is to run in this process.
pub(crate) fn run_elsewhere(cli: &Cli) -> anyhow::Result<Option<ExitCode>> {
    let Some((look, host)) = cli.look.zip(cli.dir().ok().and_then(|dir| Installed::running_in(&dir))) else {
        return Ok(None);
    };
    if let Some(status) = view::ask_own_daemon(&host, arguments(cli, &host))? {
        return Ok(Some(status.into()));
    }
    if !host.is_witness() || look == Look::AtHosts {
        return Ok(None);
    } else if look == Look::Watch {
        fail!(Invalid, "this host is a witness; run the command on a server");
    }
    match dispatch::block_on(view::on_a_server(&host, arguments(cli, &host))) {
        Ok(captured) => {
            output::print(&captured.stdout)?;
            eprint!("{}", captured.stderr);
            Ok(Some(captured.status.into()))
        }
        Err(error) if matches!(cli.command, Command::Health) => unreached(cli.json, &error).map(Some),
        Err(error) => Err(error),
    }
}

/// This command's own arguments. The pool may have been chosen by the environment, which does not go along.
fn arguments(cli: &Cli, host: &Installed) -> Vec<String> {
    let all = Vec::from_iter(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()));
    let own = all
        .iter()
        .position(|word| word == "view-only")
        .and_then(|at| all[at + 1..].strip_prefix(&["--".to_owned()]));
    let own = own.unwrap_or(&all);
    let pool = cli.pool_name().or((!host.pool.is_first()).then_some(host.pool.as_str()));
    let pool = pool.filter(|_| own.iter().all(|word| !word.starts_with("--pool-name")));
    pool.map(|name| format!("--pool-name={name}")).into_iter().chain(own.iter().cloned()).collect()
}

/// The health of a witness that can ask no server.
fn unreached(json: bool, error: &anyhow::Error) -> anyhow::Result<ExitCode> {
    let (severity, cure) = match code_of(error) {
        Code::Unavailable => (Severity::Down, view::NO_SERVER_CURE),
        _ => (Severity::Unknown, "run the command as root"),
    };
    let (status, message) = (severity.as_str(), one_line(error));
    if json {
        let problem = json!({ "check": "server", "pool": "default", "severity": status, "message": message, "cure": cure, "command": null });
        output::json(
            &json!({ "status": status, "problems": [problem], "survivable_host_losses": 0, "backups": [], "verifications": [] }),
        )?;
    } else {
        output::print(&format!("{} server: {message}; {cure}\n", status.to_uppercase()))?;
    }
    Ok(ExitCode::from(severity as u8))
}
