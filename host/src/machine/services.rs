//! Runs an installed host's daemons: through systemd, or under a supervisor of our own where there is none.
//!
//! With either, a daemon runs only if its configuration file exists. So a restart also starts and stops it.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap::internal::installed::Installed;
use csnap::internal::{agents, binary, fail};
use csnap_proto::message::local::ToAgent;
use csnap_transport::Account;
use tokio::process::Command;

use super::files::{self, PUBLIC, Template, write_unless_present};
use super::{child, replica_dir, supervise};
use crate::core::record::Service;

/// As in `packaging/csnap.sysusers`.
const USER: &str = "csnap";

/// The package's own files, for a binary that was installed without the package.
const SYSUSERS: &str = include_str!("../../../packaging/csnap.sysusers");
const UNITS: [(&str, &str); 6] = [
    ("csnap-store.service", include_str!("../../../packaging/csnap-store.service")),
    ("csnap-lockd.service", include_str!("../../../packaging/csnap-lockd.service")),
    ("csnap-agent.service", include_str!("../../../packaging/csnap-agent.service")),
    ("csnap-devices.service", include_str!("../../../packaging/csnap-devices.service")),
    ("csnap-host.service", include_str!("../../../packaging/csnap-host.service")),
    ("csnap-online.service", include_str!("../../../packaging/csnap-online.service")),
];
const PACKAGED_BINARY: &str = "/usr/bin/csnap";
const UNIT_DIR: &str = "/etc/systemd/system";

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
            Service::Store => self
                .root()
                .join(replica_dir.expect("only a replicated pool has stores").trim_start_matches('/')),
        }
    }

    /// The user and the group that the daemons run as. `None` if they run as the caller.
    pub(crate) fn account(&self) -> anyhow::Result<Option<(u32, u32)>> {
        let Self::Systemd = self else { return Ok(None) };
        let account = Account::Name(USER.to_owned());
        account.uid().and_then(|uid| Ok(Some((uid, account.gid()?)))).map_err(anyhow::Error::msg)
    }

    pub(crate) async fn create_account(&self) -> anyhow::Result<Option<(u32, u32)>> {
        if let Self::Systemd = self {
            must_run(
                "systemd-sysusers",
                ["--inline"].into_iter().chain(SYSUSERS.lines().filter(|line| !line.starts_with('#'))),
            )
            .await?;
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
        let (file, account) = (files::config(template.layout, service.daemon()), self.account()?);
        if service == Service::Store {
            replica_dir::create(&file, dir, account)?;
            self.wait_for_mount("store", dir).await?;
        }
        write_unless_present(&file, &template.service(service, dir), PUBLIC, account.map(|(_, gid)| gid))
    }

    /// Has a daemon wait at boot until a directory is mounted.
    pub(crate) async fn wait_for_mount(&self, daemon: &str, dir: &Path) -> anyhow::Result<()> {
        let Self::Systemd = self else { return Ok(()) };
        let drop_ins = Path::new(UNIT_DIR).join(format!("csnap-{daemon}.service.d"));
        std::fs::create_dir_all(&drop_ins)?;
        write_unless_present(
            &drop_ins.join("pool.conf"),
            &format!("[Unit]\nRequiresMountsFor={}\n", quoted(dir)),
            PUBLIC,
            None,
        )?;
        must_run("systemctl", ["daemon-reload"]).await
    }

    /// Starts the daemons that do not run yet, and says how.
    pub(crate) async fn start(&self) -> anyhow::Result<String> {
        let Self::Systemd = self else { return supervise::start(self.root()).await };
        for (name, text) in
            UNITS.iter().filter(|(name, _)| !Path::new("/lib/systemd/system").join(name).exists())
        {
            write_unless_present(
                &Path::new(UNIT_DIR).join(name),
                &text.replace(PACKAGED_BINARY, &quoted(binary::path()?)),
                PUBLIC,
                None,
            )?;
        }
        let [daemons @ .., online] = UNITS.map(|(name, _)| name);
        must_run("systemctl", ["enable", "--now"].into_iter().chain(daemons)).await?;
        // It waits for the pool, which may need hosts that are not installed yet.
        must_run("systemctl", ["enable", "--now", "--no-block", online]).await?;
        Ok("with systemd".to_owned())
    }

    pub(crate) async fn restart(&self, daemon: &str) -> anyhow::Result<()> {
        let Self::Systemd = self else { return supervise::restart(&self.layout(), daemon).await };
        let unit = format!("csnap-{daemon}");
        must_run("systemctl", ["enable", "--no-reload", &unit]).await?;
        must_run("systemctl", ["restart", &unit]).await
    }

    /// Stops a daemon for good, and keeps its file under another name. The exporter goes with the agent.
    pub(crate) async fn retire(&self, daemon: &str) -> anyhow::Result<()> {
        let layout = self.layout();
        if daemon == "agent" {
            // It may be gone already.
            let _ =
                agents::ask(&layout.run.join("agent.sock"), ToAgent::StopExporter, child::EXPORTERS_WITHIN)
                    .await;
        }
        files::set_aside(&files::config(&layout, daemon), "retired")?;
        if daemon == "agent" {
            // It has the same file, and must not keep the node's name. A host of an earlier release may lack it.
            let _ = self.stop("devices").await;
        }
        self.stop(daemon).await
    }

    async fn stop(&self, daemon: &str) -> anyhow::Result<()> {
        let layout = self.layout();
        match self {
            Self::Systemd => must_run("systemctl", ["stop", &format!("csnap-{daemon}")]).await,
            Self::Supervisor(_) if supervise::is_running(&layout) => {
                supervise::restart(&layout, daemon).await
            }
            Self::Supervisor(_) => Ok(()),
        }
    }
}

/// For a unit file.
fn quoted(path: &Path) -> String {
    format!("\"{}\"", path.to_string_lossy().replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%"))
}

async fn must_run(program: &str, arguments: impl IntoIterator<Item = &str>) -> anyhow::Result<()> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .await
        .with_context(|| format!("cannot run {program}"))?;
    anyhow::ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
