//! The one binary of csnap: the daemons, the operator's commands, and `up`, which runs everything on one machine.
//!
//! It parses, calls the crate `csnap`, and prints. It holds no state. Exit status: 0 done, 1 refused or failed (one line on stderr: what, why, what to do), 2 usage.

mod args;
mod commands;
mod daemon;
mod dispatch;
mod lock;
mod monitor;
mod output;
#[cfg(test)]
mod reference;
mod stores;
mod supervisor;
mod up;
mod view;

use std::process::ExitCode;

use args::{AttachUse, Cli, Cluster, Command, LockdUse, ServerUse};

/// The status that a shell reports for a program that SIGPIPE has ended.
const KILLED_BY_SIGPIPE: u8 = 141;

fn main() -> ExitCode {
    // The test build unwinds, and would go on without a task that panicked. It must end as the release build does.
    if cfg!(panic = "unwind") {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            print(panic);
            std::process::abort();
        }));
    }
    let _ = csnap_admin::binary::path();
    csnap_admin::process::on_notice(|text| output::note(text));
    let cli = match args::parse(std::env::args_os()).and_then(view::unwrap) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    let json = cli.json;
    run(cli).or_else(|error| output::dry_run(json, error).map(|()| ExitCode::SUCCESS)).unwrap_or_else(
        |error| {
            if error.is::<output::Closed>() {
                return ExitCode::from(KILLED_BY_SIGPIPE);
            }
            output::error(json, &error);
            ExitCode::from(1)
        },
    )
}

fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    if let Some(status) = view::run_elsewhere(&cli)? {
        return Ok(status);
    }
    let (dir, Cli { json, command, .. }) = (&cli.pool_dir()?, cli);
    if !command.is_daemon() {
        csnap_admin::lockds::trust_owners(dir);
        csnap_admin::installed::use_relays_under(dir);
    }
    let tell_up = |prefix| move |error: &anyhow::Error| daemon::tell_up(prefix, error);
    match command {
        Command::Store(store) if store.action.is_none() => daemon::store(&store).inspect_err(tell_up(""))?,
        Command::Lockd(lockd) if let Ok(LockdUse::Daemon(daemon)) = lockd.usage() => {
            daemon::lockd(&daemon).inspect_err(tell_up(""))?
        }
        Command::Agent(daemon) => daemon::agent(&daemon).inspect_err(tell_up(""))?,
        Command::Export(daemon) => daemon::export(&daemon).inspect_err(tell_up("exporter: "))?,
        Command::Server(server) if let Ok(ServerUse::Daemon(daemon)) = server.usage() => {
            daemon::server(&daemon).inspect_err(tell_up("server: "))?
        }
        Command::Attach(ref attach) if let Ok(AttachUse::Keep(remote, device)) = attach.usage() => {
            csnap_devices::keep(remote, device, attach.shape())?
        }
        Command::Host(daemon) => daemon::host(&daemon)?,
        Command::Devices(daemon) => daemon::devices(&daemon)?,
        Command::BackupRunner(daemon) => daemon::runner(&daemon, csnap::backup_runner::run)?,
        Command::MirrorRunner(daemon) => daemon::runner(&daemon, csnap::mirror_runner::run)?,
        Command::Scrubber(daemon) => daemon::scrubber(&daemon)?,
        Command::Up(up) => up::run(dir, up)?,
        Command::Cluster(Cluster::Supervise { root }) => csnap_host::machine::supervise::supervise(&root)?,
        Command::Lock(lock) => return Ok(lock::run(dir, json, lock)),
        Command::Kv(kv) => return Ok(lock::run_kv(dir, json, kv)),
        command => return dispatch::run(dir, json, command),
    }
    Ok(ExitCode::SUCCESS)
}
