//! Images in a container, read by qemu-img. It writes them straight into the head file of the volume, which is a raw image itself.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::ops::Range;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csnap_client::Volume;
use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;

use super::{Format, NOT_FOUND, headers, limited};

/// qemu-img gets the open file as its standard input, so it reads the very file whose header was checked, whatever that is called.
const IMAGE: &str = "/dev/stdin";

/// Reading the header takes milliseconds.
const INFO_WITHIN: Duration = Duration::from_secs(30);

/// Processor time for any run, and for each GiB of the file. A file of compressed zeros takes the most.
const CPU_SECONDS: u64 = 30;
const CPU_SECONDS_PER_GIB: u64 = 1200;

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
    /// The parts of the disk that are not known to be zeros.
    data: Vec<Range<u64>>,
}

#[derive(Deserialize)]
struct Extent {
    start: u64,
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
        if !check.status.code().is_some_and(|code| CHECK_PASSED.contains(&code)) {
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
        let data =
            extents.iter().map(|extent| extent.start..extent.start.saturating_add(extent.length)).collect();
        Ok(Inspected { size_bytes, snapshots: info["snapshots"].as_array().map_or(0, Vec::len), data })
    }

    /// Writes the disk into the new, empty head file of `volume`; durable when it returns.
    pub(crate) async fn convert(
        &self,
        inspected: Inspected,
        pool: &Path,
        volume: &Volume,
    ) -> anyhow::Result<()> {
        let head = pool.join("head").join(volume.geometry().volume.file_name());
        // Open all the while, so that it is told of a write that failed.
        let written = File::open(&head).context("cannot open the volume's data file")?;
        if volume.has_written_map() {
            volume.mark_written(inspected.data).await?;
        }
        // The volume keeps its length, and reads as zeros already. It is locked by us, which over NFS would keep qemu-img out.
        let head = head.to_str().context("the pool's path is not valid UTF-8")?.replace(',', ",,");
        let target = format!("driver=raw,file.driver=file,file.locking=off,file.filename={head}");
        self.stdout(
            self.run(&["convert", "-n", "--target-is-zero"], &["--target-image-opts", &target]).await?,
        )?;
        tokio::task::spawn_blocking(move || written.sync_all()).await?.context("writing the volume")
    }

    async fn run(&self, before: &[&str], after: &[&str]) -> anyhow::Result<Output> {
        let cpu_seconds = CPU_SECONDS + (self.file_bytes >> 20) * CPU_SECONDS_PER_GIB / 1024;
        let mut command = Command::from(limited("qemu-img", Some(cpu_seconds)));
        command.args(before).args(["-f", &self.format.driver(), IMAGE]).args(after);
        let output = command
            .stdin(self.file.try_clone()?)
            .kill_on_drop(true)
            .output()
            .await
            .context("cannot start qemu-img")?;
        ensure!(
            output.status.code() != Some(NOT_FOUND),
            "it is a {} image, which needs qemu-img; install it (package qemu-utils)",
            self.format
        );
        Ok(output)
    }

    fn stdout(&self, output: Output) -> anyhow::Result<Vec<u8>> {
        ensure!(
            output.status.success(),
            "qemu-img cannot read it as {}: {}",
            self.format,
            complaint(&output)
        );
        Ok(output.stdout)
    }
}

/// The first line of what qemu-img said; a corrupt image causes thousands.
fn complaint(output: &Output) -> String {
    match String::from_utf8_lossy(&output.stderr).lines().next() {
        Some(line) if output.status.code().is_some() => {
            line.trim_start_matches("qemu-img: ").replace(IMAGE, "image")
        }
        _ if output.status.code().is_none() => {
            format!("it crashed on the image, or exceeded its limit of memory or time ({})", output.status)
        }
        _ => format!("it has errors ({})", output.status),
    }
}
