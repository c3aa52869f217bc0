//! Images in a container, read by qemu-img. It writes them to the volume over NBD.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::fd::OwnedFd;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csnap_client::Volume;
use serde::Deserialize;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::process::Command;

use super::limits::{NOT_FOUND, limited};
use super::signature::Format;
use super::{headers, target};

/// qemu-img gets the open file as its standard input, so it reads the very file whose header was checked, whatever that is called.
const IMAGE: &str = "/dev/stdin";

/// qemu-img gets the NBD connection as its standard output, so there is no socket that another process could connect to.
const TARGET: &str = "driver=nbd,server.type=fd,server.str=1";

/// Reading the header takes milliseconds.
const INFO_WITHIN: Duration = Duration::from_secs(30);

/// Processor time for any run, and for each GiB of the file. A file of compressed zeros takes the most.
const CPU_SECONDS: u64 = 30;
const CPU_SECONDS_PER_GIB: u64 = 1200;

/// The longest output of qemu-img. The map of an image with two million extents fits.
const OUTPUT_BYTES_MAX: u64 = 256 << 20;

/// Exit statuses of `qemu-img check` for an image that is whole: no fault, leaked clusters, and no check for this format.
const CHECK_PASSED: [i32; 3] = [0, 3, 63];

/// A container whose header is harmless.
pub(crate) struct Container {
    file: File,
    file_bytes: u64,
    pub(crate) format: Format,
}

/// What a container holds.
pub(crate) struct Inspected {
    pub(crate) size_bytes: u64,
    /// Internal snapshots, which are not imported.
    pub(crate) snapshots: usize,
}

#[derive(Deserialize)]
struct Extent {
    length: u64,
    zero: bool,
    /// In the file, of data that is not compressed.
    offset: Option<u64>,
}

impl Container {
    pub(super) fn open(mut file: File, format: Format) -> anyhow::Result<Self> {
        let file_bytes = file.seek(SeekFrom::End(0))?;
        headers::check(&file, file_bytes, format)?;
        Ok(Self { file, file_bytes, format })
    }

    /// Refuses an image that is truncated or corrupt. qemu-img itself reads zeros past the end of a file.
    pub(crate) async fn inspect(&self) -> anyhow::Result<Inspected> {
        let info = tokio::time::timeout(INFO_WITHIN, self.run(&["info", "--output=json"], &[])).await;
        let info = self.stdout(
            info.with_context(|| format!("qemu-img info took more than {} s", INFO_WITHIN.as_secs()))??,
        )?;
        let info: Value = serde_json::from_slice(&info).context("qemu-img info did not print valid JSON")?;
        ensure!(info["backing-filename"].is_null(), "it refers to another file, its backing file");
        let size_bytes =
            info["virtual-size"].as_u64().filter(|size| *size > 0).context("the disk in it is empty")?;
        let check = self.run(&["check", "-q"], &[]).await?;
        if !check.status.code().is_some_and(|code| CHECK_PASSED.contains(&code))
            && !is_only_unclosed(&info, &check)
        {
            bail!("it is truncated or corrupt; qemu-img check says: {}", complaint(&check));
        }
        let map = self.stdout(self.run(&["map", "--output=json"], &[]).await?)?;
        let mut extents: Vec<Extent> =
            serde_json::from_slice(&map).context("qemu-img map did not print a valid map")?;
        extents.retain(|extent| !extent.zero);
        let needed =
            extents.iter().filter_map(|extent| Some(extent.offset?.saturating_add(extent.length))).max();
        if let Some(needed) = needed.filter(|needed| *needed > self.file_bytes) {
            bail!("it is truncated: it has {} bytes, but data up to byte {needed}", self.file_bytes);
        }
        Ok(Inspected { size_bytes, snapshots: info["snapshots"].as_array().map_or(0, Vec::len) })
    }

    /// Writes the disk into the new, empty `volume`; durable when it returns.
    pub(crate) async fn convert(&self, volume: &Arc<Volume>) -> anyhow::Result<()> {
        let (ours, theirs) = UnixStream::pair()?;
        let theirs = theirs.into_std()?;
        // Without -W, qemu-img waits for each write before it sends the next.
        let arguments =
            (["convert", "-n", "--target-is-zero", "-W", "-m", "16"], ["--target-image-opts", TARGET]);
        let convert = self.run_with_output(&arguments.0, &arguments.1, OwnedFd::from(theirs).into());
        let (converted, written) = tokio::join!(convert, target::serve(volume.clone(), ours));
        written.context("writing the volume")?;
        self.stdout(converted?)?;
        volume.sync().await.context("writing the volume")
    }

    async fn run(&self, before: &[&str], after: &[&str]) -> anyhow::Result<Output> {
        self.run_with_output(before, after, Stdio::piped()).await
    }

    async fn run_with_output(
        &self,
        before: &[&str],
        after: &[&str],
        stdout: Stdio,
    ) -> anyhow::Result<Output> {
        let cpu_seconds = CPU_SECONDS + (self.file_bytes >> 20) * CPU_SECONDS_PER_GIB / 1024;
        let mut command = Command::from(limited("qemu-img", Some(cpu_seconds)));
        // For some creators of a VHD, qemu-img would go by the geometry, which is rounded down, and so cut the disk's end off.
        let size = if self.format == Format::Vhd { ",force_size_calc=current_size" } else { "" };
        let options = format!("driver={},file.filename={IMAGE}{size}", self.format.driver());
        command.args(before).args(["--image-opts", &options]).args(after);
        command.stdin(self.file.try_clone()?).stdout(stdout).stderr(Stdio::piped()).kill_on_drop(true);
        let child = command.spawn().context("cannot start qemu-img")?;
        // Closes this process's copy of `stdout`.
        drop(command);
        let output = csnap_transport::whole::wait(child, [OUTPUT_BYTES_MAX; 2])
            .await
            .context("cannot read what qemu-img says")?;
        ensure!(
            output.status.code() != Some(NOT_FOUND),
            "it is a {} image, which needs qemu-img; install it (package qemu-utils)",
            self.format
        );
        Ok(output)
    }

    fn stdout(&self, output: Output) -> anyhow::Result<Vec<u8>> {
        ensure!(
            output.status.success() || !complaint(&output).contains("log that needs to be replayed"),
            "it was not closed cleanly, and its log must be replayed; run qemu-img check -r all on an unpacked copy, and import that"
        );
        ensure!(
            output.status.success(),
            "qemu-img cannot read it as {}: {}",
            self.format,
            complaint(&output)
        );
        Ok(output.stdout)
    }
}

/// Whether `qemu-img check` has found only what a crash leaves in a sound image: the mark that it is open, and stale reference counts.
fn is_only_unclosed(info: &Value, check: &Output) -> bool {
    let is_harmless = |line: &str| {
        let is_refcount = line.starts_with("ERROR cluster") && line.ends_with("refcount=0 reference=1")
            || line.starts_with("ERROR OFLAG_COPIED") && line.ends_with("refcount=0");
        line.starts_with("Leaked cluster")
            || line.contains("image was not closed correctly")
            || line.contains("space leaked at the end")
            || is_refcount && info["dirty-flag"] == true
    };
    check.status.code() == Some(2)
        && !check.stderr.is_empty()
        && String::from_utf8_lossy(&check.stderr).lines().all(is_harmless)
}

/// The first line of what qemu-img said; a corrupt image causes thousands.
fn complaint(output: &Output) -> String {
    match String::from_utf8_lossy(&output.stderr).lines().next() {
        Some(line) if output.status.code().is_some() => {
            let line = line.trim_start_matches("qemu-img: ");
            // The first part repeats the options.
            let cause =
                line.rsplit_once("': ").filter(|_| line.contains(IMAGE)).map_or(line, |(_, cause)| cause);
            cause.replace(
                "Operation not supported",
                "it uses a feature that qemu-img lacks; convert it to raw with the program that made it",
            )
        }
        _ if output.status.code().is_none() => {
            format!("it crashed on the image, or exceeded its limit of memory or time ({})", output.status)
        }
        _ => format!("it has errors ({})", output.status),
    }
}
