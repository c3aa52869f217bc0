//! The daemons: each reads its configuration once, and runs until a signal.

use std::ffi::OsString;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use csnap::Cluster;
use csnap::observation::Site;
use csnap_admin::hosts::Hosts;
use csnap_admin::installed::{Installed, use_relays_under};
use csnap_admin::process::{block_on, ready_until, shutdown};
use csnap_admin::{agents, binary, exporters, pool};
use csnap_agent::shell::{Installation, Programs};
use csnap_agent::{Io, NodeConfig};
use csnap_host::machine::child::ERRORS_TO_STDOUT;
use csnap_host::machine::config::{check_at_start, local_access};
use csnap_lockd::shell::LockdConfig;
use csnap_nbd::shell::Stop;
use csnap_proto::message::local::{FAILURE_BYTES_MAX, ToAgent};
use csnap_storage::posix::Backend;
use csnap_store::shell::{LockdAddresses, StoreConfig};
use csnap_transport::Tls;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::args::Daemon;
use crate::monitor::endpoint;
use crate::supervisor;

/// Between looks whether the node has a repository, and before a runner of backups is started again.
const RUNNER_PAUSE: Duration = Duration::from_secs(2);

/// Between looks whether a scrub is due. The first look comes this long after the agent's start, when the guests have booted.
const SCRUBBER_PAUSE: Duration = Duration::from_secs(3600);

/// Between two looks at a running store's file.
const STORE_FILE_PAUSE: Duration = Duration::from_secs(1);

/// Descriptors that every daemon asks for, as far as the hard limit goes: of an exporter, which needs the most, a
/// connection takes one and each layer of a thin volume two. So many systemd allows a service.
const DESCRIPTORS: u64 = 524_288;

/// Tells `csnap up`, if it has started this daemon, the error that the daemon exits with.
pub(crate) fn tell_up(prefix: &str, error: &anyhow::Error) {
    if std::env::var_os(ERRORS_TO_STDOUT).is_some() {
        let _ = writeln!(std::io::stdout(), "{prefix}{}", csnap_admin::one_line(error));
    }
}

/// `csnap agent`
pub(crate) fn agent(daemon: &Daemon) -> anyhow::Result<()> {
    let (config, hosts) = begin(daemon)?;
    check_at_start(&config, &daemon.config)?;
    pool::check_address(&config.pool)?;
    pool::check_is_no_replica(&config.pool).with_context(|| format!("pool {}", config.pool.display()))?;
    let programs = Programs {
        // The server dies with its agent; the exporter does not, but with whoever supervises the agent.
        server: program("server", &daemon.config, Some(std::process::id()), &hosts)?,
        exporter: program("export", &daemon.config, daemon.supervisor_pid, &hosts)?,
    };
    let dir = config.agent_sock.parent().context("agent_sock is no file")?.to_owned();
    if let Some(address) = config.metrics_listen {
        endpoint::start(address, Site::of_node(&config, &daemon.config)?, dir.clone())?;
    }
    let file = std::path::absolute(&daemon.config)?;
    let (installed, installation) = (Installed::configured_by(&file), installation_of(daemon)?);
    let hook =
        installed.map_or(file, |node| node.host().config.join("agent.toml")).with_file_name("freeze-hook");
    let freezes = csnap::freeze::serve(hook, config.agent_sock.clone(), config.node.clone());
    // On a thread of its own, so that no slow disk delays the agent's lease.
    let runtime = csnap_transport::runtime::new()?;
    runtime.spawn(exporters::watch(config.agent_sock.clone()));
    std::thread::Builder::new()
        .name("csnap-freeze".into())
        .spawn(move || runtime.block_on(Box::pin(freezes)))?;
    let mirror_runner = program("mirror-runner", &daemon.config, Some(std::process::id()), &hosts)?;
    let (cluster, runtime) = (Cluster::new(&dir), csnap_transport::runtime::new()?);
    let has_mirror = move || runtime.block_on(Box::pin(csnap::mirror_runner::is_needed(&cluster)));
    std::thread::Builder::new()
        .name("csnap-mirrors".into())
        .spawn(move || keep_running(&mirror_runner, RUNNER_PAUSE, has_mirror))?;
    let runner = program("backup-runner", &daemon.config, Some(std::process::id()), &hosts)?;
    let has_repository = move || csnap::backup_runner::is_needed(&dir);
    std::thread::Builder::new()
        .name("csnap-backups".into())
        .spawn(move || keep_running(&runner, RUNNER_PAUSE, has_repository))?;
    let scrubber = program("scrubber", &daemon.config, Some(std::process::id()), &hosts)?;
    std::thread::Builder::new()
        .name("csnap-scrubs".into())
        .spawn(move || keep_running(&scrubber, SCRUBBER_PAUSE, || true))?;
    block_on(async {
        csnap_agent::shell::run(installation, config, programs, ready_until(shutdown()?)).await
    })
}

fn installation_of(daemon: &Daemon) -> anyhow::Result<Installation> {
    let Some(node) = Installed::configured_by(&std::path::absolute(&daemon.config)?) else {
        return Ok(Installation::default());
    };
    let line = |file: &Path| anyhow::Ok(csnap_host::machine::config::read(file)?.trim().to_owned());
    let (mut installation, lockspace, id) =
        (Installation::default(), node.lockspace_file(), node.pool_id_file());
    if !node.pool.is_first() {
        installation.lockspace =
            Some(line(&lockspace)?.parse().with_context(|| lockspace.display().to_string())?);
    }
    installation.pool_id = id.exists().then(|| line(&id)).transpose()?;
    Ok(installation)
}

/// Backups, mirrors and scrubs have processes of their own, so that neither their load nor a fence of their reads affects the agent.
fn keep_running(program: &[OsString], pause: Duration, is_needed: impl Fn() -> bool) {
    loop {
        std::thread::sleep(pause);
        if is_needed()
            && let Err(error) = std::process::Command::new(&program[0])
                .args(&program[1..])
                .env_remove("NOTIFY_SOCKET")
                .status()
        {
            tracing::warn!("cannot start csnap {}: {error}", program[1].display());
        }
    }
}

/// `csnap scrubber`
pub(crate) fn scrubber(daemon: &Daemon) -> anyhow::Result<()> {
    let (config, _) = begin(daemon)?;
    let _ = rustix::process::nice(10);
    let scrub = csnap_runner::scrubber::run(&config.agent_sock, &config.pool, &config.state);
    block_on(tokio::task::LocalSet::new().run_until(Box::pin(scrub)))
}

/// `csnap backup-runner` and `csnap mirror-runner`
pub(crate) fn runner(
    daemon: &Daemon,
    run: impl AsyncFnOnce(Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (config, _) = begin(daemon)?;
    // Guests come first.
    let _ = rustix::process::nice(5);
    let cluster = Cluster::new(config.agent_sock.parent().context("agent_sock is no file")?);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(Box::pin(run(cluster)));
    runtime.shutdown_background();
    result
}

/// `csnap server --config`
pub(crate) fn server(daemon: &Daemon) -> anyhow::Result<()> {
    let (config, _) = begin(daemon)?;
    let (backend, pool_id) = (backend(config.io), installation_of(daemon)?.pool_id);
    block_on(async { csnap_server::shell::run(config, backend, pool_id, Box::pin(shutdown()?)).await })
}

fn backend(io: Io) -> Backend {
    match io {
        Io::Auto => Backend::Auto,
        Io::Uring => Backend::Uring,
        Io::Threads => Backend::Threads,
    }
}

/// `csnap lockd`
pub(crate) fn lockd(daemon: &Daemon) -> anyhow::Result<()> {
    let (text, _) = read(daemon)?;
    let config = LockdConfig::parse(&text, &daemon.config)?;
    block_on(async { csnap_lockd::shell::run(config, Box::pin(ready_until(shutdown()?))).await })
}

/// `csnap store --config`
pub(crate) fn store(store: &crate::args::Store) -> anyhow::Result<()> {
    let daemon = store.daemon().context("csnap store needs a command or --config FILE")?;
    // As for the exporter: the kernel may need this process in order to free memory.
    let _ = rustix::process::configure_io_flusher_behavior(true);
    let config = StoreConfig::parse(&read(&daemon)?.0, &daemon.config)?;
    let lockds = follow_lockds(daemon.config.clone(), config.lockd.clone())?;
    csnap_host::machine::replica_dir::claim(&daemon.config, &config.dir)?;
    block_on(async { csnap_store::shell::run(config, lockds, Box::pin(ready_until(shutdown()?))).await })
}

/// Follows `lockd` in a store's file, so that a witness comes and goes without a restart. A file with a mistake changes nothing.
fn follow_lockds(file: PathBuf, first: Vec<SocketAddr>) -> anyhow::Result<LockdAddresses> {
    let (publish, addresses) = tokio::sync::watch::channel(first);
    let mut last = String::new();
    let mut look = move || {
        let text = csnap_host::machine::config::read(&file)?;
        if text != last {
            publish
                .send_replace(StoreConfig::parse(&Hosts::default().resolve_in(&text, &file)?, &file)?.lockd);
            last = text;
        }
        anyhow::Ok(())
    };
    std::thread::Builder::new().name("csnap-config".into()).spawn(move || {
        loop {
            std::thread::sleep(STORE_FILE_PAUSE);
            let _ = look();
        }
    })?;
    Ok(addresses)
}

/// `csnap host`
pub(crate) fn host(daemon: &Daemon) -> anyhow::Result<()> {
    start(daemon)?;
    csnap_host::daemon::run(&daemon.config, env!("CSNAP_VERSION"), daemon.supervisor_pid.is_some())
}

/// `csnap devices`
pub(crate) fn devices(daemon: &Daemon) -> anyhow::Result<()> {
    // The kernel may need a reconnection in order to free memory.
    let _ = rustix::process::configure_io_flusher_behavior(true);
    let (config, _) = begin(daemon)?;
    csnap_devices::service::run(config.node, &config.agent_sock)
}

/// `csnap export`
pub(crate) fn export(daemon: &Daemon) -> anyhow::Result<()> {
    // A device of this machine may lie on a volume of ours: then the kernel frees memory by writing to us, and must not have us wait
    // for that. Without the right to say so it is no different than it was.
    let _ = rustix::process::configure_io_flusher_behavior(true);
    let result = begin(daemon).and_then(|(config, _)| run_exporter(config, daemon.take_over.is_some()));
    if let (Some(agent), Err(error)) = (&daemon.take_over, &result) {
        let mut reason = csnap_admin::one_line(error);
        reason.truncate(reason.floor_char_boundary(FAILURE_BYTES_MAX));
        // Without the reason, the agent still learns of the exit.
        let _ = block_on(agents::request_within(
            agent,
            ToAgent::TakeOverFailed { reason },
            agents::ANSWER_WITHIN,
        ));
    }
    result
}

fn run_exporter(config: NodeConfig, takes_over: bool) -> anyhow::Result<()> {
    let (mut local, backend) = (local_access(&config)?, backend(config.io));
    let runtime = csnap_exporter::runtime().context("cannot start")?;
    local.is_pool_shared = runtime.block_on(pool::open(&config.pool))?.toml.shared;
    let result = runtime.block_on(async {
        csnap_exporter::run(config, local, backend, takes_over, Box::pin(exporter_stop()?)).await
    });
    runtime.shutdown_background();
    result
}

/// What every daemon of a node does first, while it has one thread.
fn begin(daemon: &Daemon) -> anyhow::Result<(NodeConfig, Hosts)> {
    let (text, hosts) = read(daemon)?;
    let config = NodeConfig::parse(&text, &daemon.config)?;
    let tls = config.tls.clone();
    csnap_storage::replicated::use_tls(move || {
        Tls::load(&tls?).inspect_err(|why| tracing::error!("{why}")).ok()
    });
    let file = daemon.config.clone();
    csnap_storage::replicated::use_locator(move || {
        let keys: toml::Table = csnap_host::machine::config::read(&file).ok()?.parse().ok()?;
        csnap_storage::replicated::Address::of(keys.get("pool")?.as_str()?.as_ref())?.ok()
    });
    Ok((config, hosts))
}

/// The configuration with numeric addresses, and the host names that were in it.
fn read(daemon: &Daemon) -> anyhow::Result<(String, Hosts)> {
    start(daemon)?;
    let text = csnap_host::machine::config::read(&daemon.config)?;
    let mut hosts = daemon.resolved.clone().unwrap_or_default();
    Ok((hosts.resolve_in(&text, &daemon.config)?, hosts))
}

/// Ties the process to its supervisor, logs to stderr, and raises what it may have open.
fn start(daemon: &Daemon) -> anyhow::Result<()> {
    if let Some(supervisor) = daemon.supervisor_pid {
        supervisor::tie_to(supervisor)?;
    }
    let filter = std::env::var("RUST_LOG").ok().and_then(|text| text.parse().ok());
    let filter: Targets = filter.unwrap_or_else(|| Targets::new().with_default(tracing::Level::INFO));
    // What cannot be logged is dropped: to complain about it on the same stderr would end the process.
    let log = tracing_subscriber::fmt::layer()
        .log_internal_errors(false)
        .with_writer(std::io::stderr)
        .with_ansi(false);
    tracing_subscriber::registry().with(filter).with(log).init();
    raise_descriptors();
    if let Some(node) = Installed::configured_by(&std::path::absolute(&daemon.config)?) {
        use_relays_under(&node.run);
    }
    Ok(())
}

/// The soft limit of descriptors is made for programs that use `select`.
pub(crate) fn raise_descriptors() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.map_or(DESCRIPTORS, |maximum| maximum.min(DESCRIPTORS));
    if limit.current.is_some_and(|current| current < wanted) {
        let raised = Rlimit { current: Some(wanted), maximum: limit.maximum };
        if let Err(error) = setrlimit(Resource::Nofile, raised) {
            tracing::warn!("cannot raise the open file limit to {wanted}: {error}");
        }
    }
}

/// This very binary as another daemon.
fn program(
    daemon: &str,
    config: &Path,
    supervisor: Option<u32>,
    hosts: &Hosts,
) -> anyhow::Result<Vec<OsString>> {
    let config = config.canonicalize().with_context(|| config.display().to_string())?;
    let mut words: Vec<OsString> =
        vec![binary::path()?.into(), daemon.into(), "--config".into(), config.into()];
    words.extend(supervisor.into_iter().flat_map(|pid| ["--supervisor-pid".into(), pid.to_string().into()]));
    words.extend(hosts.encode().into_iter().flat_map(|hosts| ["--resolved".into(), hosts.into()]));
    Ok(words)
}

/// As [`shutdown`], or a soft stop at SIGUSR1: that gives guests errors, so it is no signal that a terminal sends.
fn exporter_stop() -> anyhow::Result<impl Future<Output = Stop>> {
    let (shutdown, mut soft) = (shutdown()?, signal(SignalKind::user_defined1())?);
    Ok(async move {
        tokio::select! {
            () = shutdown => Stop::Restart,
            _ = soft.recv() => Stop::Soft,
        }
    })
}
