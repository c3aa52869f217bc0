//! The path of this program, for starting it again.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use csnap_transport::whole;

const LOOK_EVERY: Duration = Duration::from_secs(1);

static PATH: OnceLock<PathBuf> = OnceLock::new();

/// The path as it was at the first call, which `main` makes. After an upgrade it leads to the new binary, whereas the kernel then
/// reports the old file as deleted or moved.
pub fn path() -> io::Result<&'static PathBuf> {
    if let Some(path) = PATH.get() {
        return Ok(path);
    }
    let path = std::env::current_exe()?;
    Ok(PATH.get_or_init(|| path))
}

/// Whether a process runs the file that is at [`path`] now.
pub fn is_run_by(pid: u32) -> io::Result<bool> {
    let (running, installed) = (std::fs::metadata(format!("/proc/{pid}/exe"))?, path()?.metadata()?);
    Ok((running.dev(), running.ino()) == (installed.dev(), installed.ino()))
}

/// Ends when a new binary is installed and works. The daemon is then started again.
pub async fn replaced() {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        if let (Ok(false), Ok(path)) = (is_run_by(std::process::id()), path())
            && whole::output(tokio::process::Command::new(path).arg("--version"))
                .await
                .is_ok_and(|output| output.status.success())
        {
            return tracing::info!("restarting with the new binary");
        }
    }
}
