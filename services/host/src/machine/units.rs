//! The systemd units of an installed host.

use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap_admin::binary;
use csnap_transport::whole;
use tokio::process::Command;

use super::files::{self, PUBLIC, write_unless_present};

/// The package's own files, for a binary that was installed without the package. `online` comes last.
const UNITS: [(&str, &str); 6] = [
    ("store", include_str!("../../../../packaging/csnap-store.service")),
    ("lockd", include_str!("../../../../packaging/csnap-lockd.service")),
    ("agent", include_str!("../../../../packaging/csnap-agent.service")),
    ("devices", include_str!("../../../../packaging/csnap-devices.service")),
    ("host", include_str!("../../../../packaging/csnap-host.service")),
    ("online", include_str!("../../../../packaging/csnap-online.service")),
];

/// The daemons that each pool has, in the order of their start.
pub(crate) const OF_A_POOL: [&str; 3] = ["store", "agent", "devices"];

const PACKAGED_BINARY: &str = "/usr/bin/csnap";
const UNIT_DIR: &str = "/etc/systemd/system";

pub(super) fn name(daemon: &str) -> String {
    format!("csnap-{daemon}.service")
}

fn with_own_binary(text: &str) -> anyhow::Result<String> {
    Ok(text.replace(PACKAGED_BINARY, &quoted(binary::path()?)))
}

pub(super) async fn start_all() -> anyhow::Result<()> {
    for (daemon, text) in
        UNITS.iter().filter(|(daemon, _)| !Path::new("/lib/systemd/system").join(name(daemon)).exists())
    {
        write_unless_present(&Path::new(UNIT_DIR).join(name(daemon)), &with_own_binary(text)?, PUBLIC, None)?;
    }
    let [daemons @ .., online] = UNITS.map(|(daemon, _)| name(daemon));
    systemctl(["enable", "--now"].into_iter().chain(daemons.iter().map(String::as_str))).await?;
    // It waits for the pool, which may need hosts that are not installed yet.
    systemctl(["enable", "--now", "--no-block", &online]).await
}

/// The template of the further pools, from the unit of the first.
fn template(unit: &str) -> String {
    let text = OF_A_POOL
        .iter()
        .fold(unit.to_owned(), |text, kind| text.replace(&name(kind), &name(&format!("{kind}@%i"))));
    let text = text
        .replace("/etc/csnap/", "/etc/csnap/pools/%i/")
        .replace("\nDocumentation=", " (pool %i)\nBefore=csnap-online.service\nDocumentation=")
        .replace("\nRuntimeDirectory=csnap\n", "\nRuntimeDirectory=csnap csnap/pools/%i\n");
    format!("# csnap-host writes this file. Put changes into a drop-in.\n{text}")
}

/// Returns whether one was missing, as they are after the package was removed.
pub(super) async fn write_templates() -> anyhow::Result<bool> {
    let (mut was_missing, mut is_new) = (false, false);
    for (kind, text) in UNITS.iter().filter(|(kind, _)| OF_A_POOL.contains(kind)) {
        let file = Path::new(UNIT_DIR).join(name(&format!("{kind}@")));
        was_missing |= !file.exists();
        is_new |= files::write(&file, &with_own_binary(&template(text))?, PUBLIC, None)?;
    }
    if is_new {
        systemctl(["daemon-reload"]).await?;
    }
    Ok(was_missing)
}

/// The drop-in that names the directory which a daemon needs.
pub(super) fn mount_file(daemon: &str) -> PathBuf {
    Path::new(UNIT_DIR).join(name(daemon) + ".d/pool.conf")
}

/// Has a daemon wait at boot until a directory is mounted.
pub(super) async fn wait_for_mount(daemon: &str, dir: &Path) -> anyhow::Result<()> {
    let file = mount_file(daemon);
    std::fs::create_dir_all(file.parent().expect("it lies in a directory"))?;
    write_unless_present(&file, &format!("[Unit]\nRequiresMountsFor={}\n", quoted(dir)), PUBLIC, None)?;
    systemctl(["daemon-reload"]).await
}

/// Returns true if the daemon is disabled, or has run since the boot; so one that the operator has stopped stays stopped. Otherwise
/// asks systemd to start the daemon, or first the mounts that it requires.
///
/// If a mount `is_overdue`, the start job that waits for it is cancelled, because the guests of all pools are ordered after that job.
pub(crate) async fn ensure_started_once(daemon: &str, is_overdue: bool) -> anyhow::Result<bool> {
    let unit = name(daemon);
    let shown = show(&unit, "UnitFileState,InactiveExitTimestampMonotonic,Job,Requires").await?;
    let value = |key| shown.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
    if value("UnitFileState=") != "enabled" || value("InactiveExitTimestampMonotonic=") != "0" {
        return Ok(true);
    }
    let mut missing = Vec::new();
    for required in value("Requires=").split_whitespace().map(unquoted) {
        if show(&required, "ActiveState").await?.trim() != "ActiveState=active" {
            missing.push(required);
        }
    }
    // With this mode, a start is refused while the host shuts down.
    let start = ["start", "--no-block", "--job-mode=fail", "--"].into_iter();
    match (value("Job="), missing.is_empty()) {
        ("", true) => {
            tracing::info!("starting the {daemon}, which has not run since the boot");
            systemctl(start.chain([unit.as_str()])).await?;
        }
        ("", false) => systemctl(start.chain(missing.iter().map(String::as_str))).await?,
        (job, false) if is_overdue => {
            tracing::warn!("the {daemon} waits for {}; the boot goes on without it", missing.join(", "));
            systemctl(["cancel", job]).await?;
        }
        _ => {}
    }
    Ok(false)
}

async fn show(unit: &str, properties: &str) -> anyhow::Result<String> {
    output_of(Command::new("systemctl").args(["show", "--property", properties, "--", unit])).await
}

/// In a list, `systemctl show` quotes a name that has an escape, such as that of a mount with a hyphen in its path.
fn unquoted(unit: &str) -> String {
    unit.trim_matches('"').replace(r"\\", r"\")
}

/// For a unit file.
fn quoted(path: &Path) -> String {
    format!("\"{}\"", path.to_string_lossy().replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%"))
}

pub(super) async fn systemctl(arguments: impl IntoIterator<Item = &str>) -> anyhow::Result<()> {
    must_run(Command::new("systemctl").args(arguments)).await
}

pub(crate) async fn must_run(command: &mut Command) -> anyhow::Result<()> {
    output_of(command).await.map(drop)
}

/// Ends the program if the future is dropped.
async fn output_of(command: &mut Command) -> anyhow::Result<String> {
    let program = command.as_std().get_program().display().to_string();
    let output =
        whole::output(command.kill_on_drop(true)).await.with_context(|| format!("cannot run {program}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(
        output.status.success(),
        "{program} failed: {}",
        said.rsplit("csnap: ").next().unwrap_or_default()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
