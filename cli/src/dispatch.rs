//! Runs a command that is not a daemon, until it is done or interrupted.

use std::convert::Infallible;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use csnap::observation::Site;
use csnap::{BackupOptions, Cluster, Reason, ReceiveOptions, SendOptions};
use csnap_admin::stores::{Stores, use_certificate_under};
use serde_json::json;
use tokio::time::sleep;

use crate::args::repo::BackupUse;
use crate::args::{self, Command, Config, LockdUse, ServerUse};
use crate::commands::{
    attach, cert, check, cluster, config, du, guest, health, history, key, lockd, lockspace, manual, mirror,
    node, notify, pool, repo, salvage, schedule, snapshot, status, top, transfer, trash, volume, web,
};
use crate::monitor::metrics;
use crate::{daemon, output, stores};

/// How long a command waits before it asks whether the stores are the reason.
const EXPLAIN_AFTER: Duration = Duration::from_secs(4);

pub(crate) fn run(dir: &Path, json: bool, command: Command) -> anyhow::Result<ExitCode> {
    // An installation brings its own certificate.
    if let Command::Cluster(install @ (args::Cluster::Install { .. } | args::Cluster::Join { .. })) = command
    {
        return block_on(explained(dir, cluster::run(dir, json, install))).map(|()| ExitCode::SUCCESS);
    }
    use_certificate_under(dir, |why| output::note(why));
    // A reader of a thin volume keeps its layers open.
    daemon::raise_descriptors();
    let cluster = &Cluster::new(dir).on_event(output::event);
    match command {
        Command::Health => {
            return health::show(json, &block_on(async { Ok(cluster.health_of_all_pools().await) })?);
        }
        Command::Web(options) => csnap_admin::process::block_on(Box::pin(web::run(dir, json, options)))?,
        Command::Cluster(args::Cluster::Recover { .. })
        | Command::Pool(args::Pool::List)
        | Command::Top
        | Command::Notify(_)
        | Command::Report { .. }
        | Command::Status { .. }
        | Command::Store(_)
        | Command::Key(
            args::key::Key::Add { .. } | args::key::Key::Seal(_) | args::key::Key::Export { .. },
        )
        | Command::Repo(_) => block_on(dispatch(cluster, json, command))?,
        _ => block_on(explained(dir, dispatch(cluster, json, command)))
            .map_err(|error| name_other_pools(cluster, error))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// A volume that this pool lacks may be in another.
fn name_other_pools(cluster: &Cluster, error: anyhow::Error) -> anyhow::Error {
    let is_absent =
        error.downcast_ref::<csnap::Error>().is_some_and(|error| error.reason() == Some(Reason::Absent));
    let own = cluster.pool_name();
    let others = Vec::from_iter(cluster.pools().iter().map(Cluster::pool_name).filter(|name| *name != own));
    if !is_absent || others.is_empty() {
        return error;
    }
    error.context(format!("in the pool {own} (for another, add --pool-name {})", others.join(" or ")))
}

/// Until it is done, or Ctrl-C.
pub(crate) fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    // Two threads: an import reads its file while the volume's own tasks go on.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.context("cannot start")?;
    let command = Box::pin(command);
    let result = runtime.block_on(async {
        tokio::select! {
            biased;
            result = command => result,
            _ = tokio::signal::ctrl_c() => bail!("interrupted; the request may still complete"),
        }
    });
    // Background tasks must not delay the exit.
    runtime.shutdown_background();
    result
}

/// Says once why a command takes long, if the stores are the reason.
fn explained(
    dir: &Path,
    command: impl Future<Output = anyhow::Result<()>>,
) -> impl Future<Output = anyhow::Result<()>> {
    let explain = async {
        sleep(EXPLAIN_AFTER).await;
        if let Some(stores) = Stores::under(dir) {
            loop {
                match stores.survey().await.outage() {
                    Some(why) => break output::note(format_args!("waiting for the stores: {why}")),
                    None => sleep(EXPLAIN_AFTER).await,
                }
            }
        }
        std::future::pending::<Infallible>().await
    };
    let command = Box::pin(command);
    async {
        tokio::select! {
            result = command => result,
            never = explain => match never {},
        }
    }
}

async fn dispatch(cluster: &Cluster, json: bool, command: Command) -> anyhow::Result<()> {
    let dir = cluster.dir();
    match command {
        Command::Volume(command) => volume::run(cluster, json, command).await,
        Command::Snapshot(command) => snapshot::run(cluster, json, command).await,
        Command::Schedule(command) => schedule::run(cluster, json, command).await,
        Command::Trash(command) => trash::run(cluster, json, command).await,
        Command::Clone { source, name, if_not_exists, labels, encryption } => {
            volume::clone(cluster, json, &source, &name, if_not_exists, &labels.to_map(), encryption.wanted())
                .await
        }
        Command::Du { volume, why } => du::run(cluster, json, volume, why).await,
        Command::Scrub { volume } => snapshot::verify(json, cluster.scrub(volume.as_ref()).await?).await,
        Command::History => history::show(json, &cluster.history().await?),

        Command::Attach(command) => attach::run(cluster, json, &command).await,
        Command::Detach { device } => output::done(
            json,
            &json!({ "detached": csnap_devices::detach(dir, &device).await?.to_string_lossy() }),
        ),
        Command::Qemu(disk) => guest::qemu(cluster, json, &disk).await,
        Command::Libvirt(disk) => guest::libvirt(cluster, json, &disk).await,

        Command::Diff { from, to } => transfer::diff(cluster, json, &from, &to).await,
        Command::Backup(backup) => match backup.usage().map_err(anyhow::Error::msg)? {
            BackupUse::File(snapshot, file) => {
                let consent = args::consent::of(backup.force, backup.dry_run);
                let options = BackupOptions::new().consent(consent).keep_base(backup.keep_base.clone());
                transfer::backup(cluster, json, snapshot, file, &options).await
            }
            BackupUse::Repository(snapshots, name) => {
                Box::pin(repo::backup(
                    cluster,
                    json,
                    &snapshots,
                    name,
                    backup.rate.filter(|rate| *rate > 0),
                    args::consent::of(backup.force, backup.dry_run),
                ))
                .await
            }
        },
        Command::Restore(restore) => Box::pin(repo::restore(cluster, json, restore)).await,
        Command::Key(command) => Box::pin(key::run(cluster, json, command)).await,
        Command::Mirror(command) => Box::pin(mirror::run(cluster, json, command)).await,
        Command::Repo(command) => Box::pin(repo::run(cluster, json, command)).await,
        Command::Send { what, rate, resume, keep_base } => {
            let options = SendOptions::new()
                .bytes_per_second(rate.filter(|rate| *rate > 0))
                .resume_at(resume)
                .keep_base(keep_base);
            transfer::send(cluster, &what, options).await
        }
        Command::Receive { name, layout, resumable, keep } => {
            transfer::receive(
                cluster,
                json,
                &name,
                layout
                    .map_or_else(ReceiveOptions::new, |layout| ReceiveOptions::new().layout(layout.into()))
                    .resumable(resumable)
                    .retention(keep.retention()),
            )
            .await
        }

        Command::Status { watch } => status::run(cluster, json, watch).await,
        Command::Metrics => output::print(&metrics::text(&Site::under(dir)?, dir).await?),
        Command::Top => top::run(dir, json).await,
        Command::Notify(command) => notify::run(dir, json, command).await,
        Command::Report { out } => {
            let (file, missing) =
                csnap_host::commands::report::write(dir, out, env!("CSNAP_VERSION")).await?;
            let file = file.to_string_lossy();
            missing.iter().for_each(|(node, why)| output::note(format_args!("{node} is left out: {why}")));
            let missing = Vec::from_iter(missing.into_keys());
            if json {
                output::json(&json!({ "file": file, "missing": missing }))
            } else {
                output::print(&format!("wrote {file}\n"))
            }
        }
        Command::Node(command) => node::run(cluster, json, command).await,
        Command::Server(server) => match server.usage() {
            Ok(ServerUse::Action(action)) => node::server(cluster, json, action).await,
            Ok(ServerUse::Daemon(_)) | Err(_) => bail!("csnap server needs a command"),
        },
        Command::Pool(command) => pool::run(cluster, json, command).await,
        Command::Cluster(command) => cluster::run(dir, json, command).await,
        Command::Config(Config::Check { file }) => config::run(&file, json),
        Command::Cert(command) => cert::run(dir, json, command),
        Command::Store(store) => {
            stores::run(dir, json, store.action.context("a daemon is not a command")?).await
        }
        Command::Lockd(lockd) => match lockd.usage() {
            Ok(LockdUse::Action(action)) => lockd::run(dir, json, action).await,
            Ok(LockdUse::Daemon(_)) | Err(_) => bail!("csnap lockd needs a command"),
        },
        Command::Lockspace(command) => lockspace::run(dir, json, command).await,

        Command::Check { pool, repair, data } => check::run(&pool, json, repair, data).await,
        Command::Salvage { pool, to } => salvage::run(&pool, &to, json).await,
        Command::Completions { shell } => manual::completions(shell),
        Command::Manpages { to } => manual::pages(&to),
        Command::Lock(_)
        | Command::Kv(_)
        | Command::Health
        | Command::Web(_)
        | Command::ViewOnly { .. }
        | Command::Up(_)
        | Command::Agent(_)
        | Command::Host(_)
        | Command::Devices(_)
        | Command::BackupRunner(_)
        | Command::MirrorRunner(_)
        | Command::Scrubber(_)
        | Command::Export(_) => {
            bail!("internal error: this command was dispatched to the wrong handler")
        }
    }
}
