//! Runs a command as the host daemon's user for somebody who may only look. The new process refuses every other command.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use csnap_admin::binary;
use csnap_admin::installed::Installed;
use csnap_transport::whole;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

/// The longest list of arguments, as JSON.
pub(crate) const REQUEST_BYTES_MAX: usize = 4096;

const ENDS_WITHIN: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
pub struct Captured {
    pub stdout: String,
    pub stderr: String,
    pub status: u8,
}

/// The socket is abstract, because the daemons' user could swap a file in `/run/csnap`. Each side checks the other's user.
pub(crate) fn address(layout: &Installed) -> io::Result<SocketAddr> {
    let config = layout.host().config.canonicalize()?;
    SocketAddr::from_abstract_name(format!(
        "csnap-view-{}",
        blake3::hash(config.as_os_str().as_encoded_bytes())
    ))
}

pub(crate) fn command(layout: &Installed, arguments: &[String]) -> io::Result<Command> {
    let mut command = Command::new(binary::path()?);
    command.arg("--dir").arg(layout.host().run).args(["view-only", "--"]).args(arguments);
    command.env_clear().current_dir("/").kill_on_drop(true);
    Ok(command)
}

/// As a shell reports it.
pub(crate) fn status_of(status: std::process::ExitStatus) -> u8 {
    status.code().and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX)
}

pub(crate) async fn capture(layout: &Installed, arguments: &[String]) -> anyhow::Result<Captured> {
    let output = tokio::time::timeout(ENDS_WITHIN, whole::output(&mut command(layout, arguments)?)).await;
    let output = output.ok().with_context(|| format!("no answer in {} s", ENDS_WITHIN.as_secs()))??;
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    Ok(Captured { stdout, stderr, status: status_of(output.status) })
}
