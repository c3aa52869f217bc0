//! The one binary of csnap: the daemons, the operator's commands, and `up`, which runs everything on one machine.
//!
//! It holds no state. Exit status: 0 done, 1 refused or failed (one line on stderr: what, why, what to do), 2 usage.

mod agents;
mod args;
mod binary;
mod cluster;
mod commands;
mod daemon;
mod device;
mod failure;
mod group;
mod hosts;
mod image;
mod installed;
mod lock;
mod lockds;
mod monitor;
mod names;
mod operator;
mod output;
mod owners;
mod pool;
#[cfg(test)]
mod reference;
mod size;
mod stores;
mod supervisor;
mod up;

use std::process::ExitCode;

use args::{AttachUse, Cluster, Command, LockdUse, ServerUse};

fn main() -> ExitCode {
    // The test build unwinds, and would go on without a task that panicked. It must end as the release build does.
    if cfg!(panic = "unwind") {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            print(panic);
            std::process::abort();
        }));
    }
    let _ = binary::path();
    let cli = match args::parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    let dir = cli.dir();
    owners::trust_for(&cli.command, &dir);
    let result = match cli.command {
        Command::Store(store) if store.action.is_none() => {
            daemon::store(&store).inspect_err(|error| daemon::tell_up("", error))
        }
        Command::Up(up) => up::run(&dir, up),
        Command::Cluster(Cluster::Supervise { root }) => cluster::supervise(&root),
        Command::Health => match commands::block_on(monitor::health::run(&dir, cli.json)) {
            Ok(status) => return status,
            Err(error) => Err(error),
        },
        Command::Lockd(lockd) => match lockd.usage() {
            Ok(LockdUse::Daemon(daemon)) => {
                daemon::lockd(&daemon).inspect_err(|error| daemon::tell_up("", error))
            }
            Ok(LockdUse::Action(_)) | Err(_) => commands::run(&dir, cli.json, Command::Lockd(lockd)),
        },
        Command::Agent(daemon) => daemon::agent(&daemon).inspect_err(|error| daemon::tell_up("", error)),
        Command::Export(daemon) => {
            daemon::export(&daemon).inspect_err(|error| daemon::tell_up("exporter: ", error))
        }
        Command::Server(server) => match server.usage() {
            Ok(ServerUse::Daemon(daemon)) => {
                daemon::server(&daemon).inspect_err(|error| daemon::tell_up("server: ", error))
            }
            Ok(ServerUse::Action(_)) | Err(_) => commands::run(&dir, cli.json, Command::Server(server)),
        },
        Command::Attach(attach) => match attach.usage() {
            Ok(AttachUse::Keep(remote, device)) => device::keep(remote, device, attach.shape),
            _ => commands::run(&dir, cli.json, Command::Attach(attach)),
        },
        Command::Lock(lock) => return lock::run(&dir, cli.json, lock),
        Command::Kv(kv) => return lock::run_kv(&dir, cli.json, kv),
        command => commands::run(&dir, cli.json, command),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::error(cli.json, &error);
            ExitCode::from(1)
        }
    }
}
