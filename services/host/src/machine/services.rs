//! Runs an installed host's daemons: through systemd, or under a supervisor of our own where there is none.
//!
//! With either, a daemon runs only if its configuration file exists. So a restart also starts and stops it.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap_admin::installed::Installed;
use csnap_admin::{PoolName, agents, binary, fail};
use csnap_proto::Name;
use csnap_proto::message::local::ToAgent;
use csnap_transport::Account;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;

use super::files::{self, PUBLIC, Template, write_unless_present};
use super::units::{self, systemctl};
use super::{child, replica_dir, supervise};
use crate::core::record::Record;
use crate::core::service::{Service, daemon_of, split_daemon};

/// As in `packaging/csnap.sysusers`.
const USER: &str = "csnap";

const SYSUSERS: &str = include_str!("../../../../packaging/csnap.sysusers");

pub(crate) enum Manager {
    Systemd,
    /// With the root of the installation.
    Supervisor(PathBuf),
}

impl Manager {
    pub(crate) fn choose(root: Option<&Path>) -> anyhow::Result<Self> {
        if root.is_none() && !rustix::process::geteuid().is_root() {
            fail!(Denied, "installing into /etc/csnap needs root; use sudo, or pass --root");
        }
        if root.is_some() || !sd_notify::booted().unwrap_or(false) {
            return Ok(Self::Supervisor(std::path::absolute(root.unwrap_or(Path::new("/")))?));
        }
        let binary = binary::path()?;
        if binary
            .ancestors()
            .any(|path| path.metadata().is_ok_and(|found| found.permissions().mode() & 0o001 == 0))
        {
            fail!(
                Denied,
                "the user {USER} cannot run {}; copy it to /usr/local/bin, and run that copy",
                binary.display()
            );
        }
        Ok(Self::Systemd)
    }

    /// The one that runs an installed host's daemons.
    pub(crate) fn of(layout: &Installed) -> Self {
        match layout.root() == Path::new("/")
            && sd_notify::booted().unwrap_or(false)
            && !supervise::is_running(layout)
        {
            true => Self::Systemd,
            false => Self::Supervisor(layout.root().to_owned()),
        }
    }

    fn root(&self) -> &Path {
        match self {
            Self::Systemd => Path::new("/"),
            Self::Supervisor(root) => root,
        }
    }

    pub(crate) fn layout(&self) -> Installed {
        Installed::under(self.root())
    }

    /// Where a new lockd or store keeps its data.
    pub(crate) fn dir_of(&self, service: Service, replica_dir: Option<&str>) -> PathBuf {
        match service {
            Service::Lockd => self.layout().state.join("lockd"),
            Service::Store(_) => self
                .root()
                .join(replica_dir.expect("only a replicated pool has stores").trim_start_matches('/')),
        }
    }

    /// The same for a member, which may have moved its replica.
    pub(crate) fn dir_in(&self, record: &Record, node: &Name, service: Service) -> anyhow::Result<PathBuf> {
        let moved = record.members.get(node).and_then(|member| member.replica_dirs.get(&service.pool()));
        let usual = record.live_pool(service.pool())?.replica_dir;
        Ok(self.dir_of(service, moved.or(usual.as_ref()).map(String::as_str)))
    }

    /// The user and the group that the daemons run as. `None` if they run as the caller.
    pub(crate) fn account(&self) -> anyhow::Result<Option<(u32, u32)>> {
        let Self::Systemd = self else { return Ok(None) };
        let account = Account::Name(USER.to_owned());
        account.uid().and_then(|uid| Ok(Some((uid, account.gid()?)))).map_err(anyhow::Error::msg)
    }

    pub(crate) async fn create_account(&self) -> anyhow::Result<Option<(u32, u32)>> {
        if let Self::Systemd = self {
            let users = SYSUSERS.lines().filter(|line| !line.starts_with('#'));
            units::must_run(Command::new("systemd-sysusers").arg("--inline").args(users)).await?;
        }
        self.account()
    }

    /// Gives a lockd or a store its directory and its configuration.
    pub(crate) async fn set_up(
        &self,
        service: Service,
        dir: &Path,
        template: &Template<'_>,
    ) -> anyhow::Result<()> {
        let (file, account) = (files::config(template.layout, &service.daemon()), self.account()?);
        if service != Service::Lockd {
            replica_dir::create(&file, dir, account)?;
            self.wait_for_mount(&service.daemon(), dir).await?;
        }
        write_unless_present(&file, &template.service(service, dir), PUBLIC, account.map(|(_, gid)| gid))
    }

    /// Has a daemon wait at boot until a directory is mounted.
    pub(crate) async fn wait_for_mount(&self, daemon: &str, dir: &Path) -> anyhow::Result<()> {
        if let Self::Systemd = self { units::wait_for_mount(daemon, dir).await } else { Ok(()) }
    }

    /// Starts the daemons that do not run yet, and says how.
    pub(crate) async fn start(&self) -> anyhow::Result<String> {
        let Self::Systemd = self else { return supervise::start(self.root()).await };
        units::start_all().await.map(|()| "with systemd".to_owned())
    }

    /// Makes it possible to start the daemons of further pools. Returns whether those that exist must be started.
    pub(crate) async fn prepare_for_pools(&self) -> anyhow::Result<bool> {
        if let Self::Systemd = self { units::write_templates().await } else { Ok(false) }
    }

    pub(crate) async fn restart(&self, daemon: &str) -> anyhow::Result<()> {
        let Self::Systemd = self else { return supervise::restart(&self.layout(), daemon).await };
        let (unit, (kind, pool)) = (units::name(daemon), split_daemon(daemon));
        systemctl(["enable", "--no-reload", &unit]).await?;
        // The agent of a further pool may wait for a mount, which must not hold up the other pools.
        let may_wait = !pool.is_first() && kind != "store";
        systemctl(["restart", &unit].into_iter().chain(may_wait.then_some("--no-block"))).await
    }

    pub(crate) async fn start_unless_running(&self, daemon: &str) -> anyhow::Result<()> {
        match self {
            Self::Systemd => systemctl(["start", &units::name(daemon)]).await,
            Self::Supervisor(_) => {
                supervise::allow(&self.layout(), daemon);
                Ok(())
            }
        }
    }

    /// Stops a daemon until its next restart.
    pub(crate) async fn stop(&self, daemon: &str) -> anyhow::Result<()> {
        match self {
            Self::Systemd => systemctl(["stop", &units::name(daemon)]).await,
            Self::Supervisor(_) => supervise::stop(&self.layout(), daemon).await,
        }
    }

    /// Stops a pool's agent, and kills its exporter, which could finish no request any more.
    pub(crate) async fn kill_node(&self, pool: PoolName) -> anyhow::Result<()> {
        let daemon = daemon_of("agent", pool);
        if let Self::Systemd = self {
            self.stop(&daemon).await?;
            // It fails if no process is left.
            let _ = systemctl(["kill", "--signal=KILL", &units::name(&daemon)]).await;
            return Ok(());
        }
        let status = agents::status(&self.layout().of_pool(pool).run.join("agent.sock")).await;
        self.stop(&daemon).await?;
        let own =
            status.iter().flat_map(|status| status.nodes.iter().filter(|node| node.node == status.node));
        for pid in own.filter_map(|node| Pid::from_raw(node.info.export_pid?.cast_signed())) {
            // It may have exited.
            let _ = kill_process(pid, Signal::KILL);
        }
        Ok(())
    }

    /// Makes a store use another directory from its next start on. It no longer waits for the former one's mount.
    pub(crate) async fn change_dir(&self, service: Service, dir: &Path) -> anyhow::Result<()> {
        let (daemon, file) = (service.daemon(), files::config(&self.layout(), &service.daemon()));
        if let Self::Systemd = self {
            files::set_aside(&units::mount_file(&daemon), "former")?;
        }
        self.wait_for_mount(&daemon, dir).await?;
        files::set_aside(&file.with_extension("mount"), "former")?;
        let mut keys: toml_edit::DocumentMut = super::config::read(&file)?.parse()?;
        keys["dir"] = toml_edit::value(dir.to_string_lossy().as_ref());
        files::write(&file, &keys.to_string(), PUBLIC, None)?;
        replica_dir::remember_mount(&file, dir)
    }

    /// Stops a daemon for good, and keeps its file under another name. The exporter and the device service go with the agent.
    pub(crate) async fn retire(&self, daemon: &str) -> anyhow::Result<()> {
        let (layout, (kind, pool)) = (self.layout(), split_daemon(daemon));
        if kind == "agent" {
            // It may be gone already.
            let socket = layout.of_pool(pool).run.join("agent.sock");
            let _ = agents::ask(&socket, ToAgent::StopExporter, child::EXPORTERS_WITHIN).await;
        }
        files::set_aside(&files::config(&layout, daemon), "retired")?;
        if kind != "agent" {
            return self.stop(daemon).await;
        }
        self.stop(&daemon_of("devices", pool)).await?;
        self.kill_node(pool).await
    }

    /// For the host daemon itself.
    pub(crate) async fn retire_own_daemon(&self) -> anyhow::Result<()> {
        files::set_aside(&files::config(&self.layout(), "host"), "retired")?;
        // The stop also kills this `systemctl`, which runs in the same unit.
        let _ = self.stop("host").await;
        Ok(())
    }

    /// Stops all daemons but the host daemon for good.
    pub(crate) async fn retire_node(&self) -> anyhow::Result<()> {
        for pool in files::further_pools(&self.layout()) {
            self.forget_pool(pool).await?;
        }
        for daemon in ["agent", "lockd", "store"] {
            self.retire(daemon).await?;
        }
        Ok(())
    }

    /// Stops the daemons of a further pool, and removes its configuration and the agent's state. Its data stays. So do the guests'
    /// bindings: without them, a guest that still runs would count as new when the pool returns, and would get a changed disk.
    pub(crate) async fn forget_pool(&self, pool: PoolName) -> anyhow::Result<()> {
        assert!(!pool.is_first(), "its directories have the host's own files");
        self.prepare_for_pools().await?;
        self.retire(&daemon_of("agent", pool)).await?;
        self.retire(&daemon_of("store", pool)).await?;
        if let Self::Systemd = self {
            for daemon in units::OF_A_POOL.map(|kind| daemon_of(kind, pool)) {
                // Most have none.
                let _ = std::fs::remove_file(units::mount_file(&daemon));
                systemctl(["disable", &units::name(&daemon)]).await?;
            }
        }
        let Installed { state, config, .. } = self.layout().of_pool(pool);
        for file in ["agent/agent.state", "agent/cluster"] {
            files::set_aside(&state.join(file), "former")?;
        }
        if config.exists() {
            std::fs::remove_dir_all(&config)
                .with_context(|| format!("cannot remove {}", config.display()))?;
        }
        Ok(())
    }
}
