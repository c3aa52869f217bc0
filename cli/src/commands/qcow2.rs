//! Images in qcow2, read by qemu-img. It writes them straight into the head of the volume, which is a raw image itself.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Output, Stdio};

use anyhow::{Context, bail};
use csnap_client::Volume;
use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;

/// First bytes of every qcow2 image.
const MAGIC: [u8; 4] = *b"QFI\xfb";

/// Whether the file begins as an image in qcow2 does.
pub(crate) fn is_one(file: &File) -> std::io::Result<bool> {
    let mut first = [0; MAGIC.len()];
    match file.read_exact_at(&mut first, 0) {
        Ok(()) => Ok(first == MAGIC),
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

/// Bytes of the disk that is in the image.
pub(crate) async fn length_of(path: &Path) -> anyhow::Result<u64> {
    let mut command = qemu_img();
    let told = run(command.args(["info", "--output=json", "-f", "qcow2"]).arg(path), path).await?;
    let told: Value =
        serde_json::from_slice(&told.stdout).context("qemu-img info did not print valid JSON")?;
    // Whoever made the image could have it bring in any file that we may read.
    if let Some(other) = refers_to(&told) {
        let path = path.display();
        bail!("{path} refers to another file, {other}; merge them with qemu-img convert first");
    }
    told["virtual-size"].as_u64().filter(|size| *size > 0).context("qemu-img info did not report a size")
}

/// The file that an image needs beside itself: what it was made from, or where its content is.
fn refers_to(told: &Value) -> Option<&str> {
    told["backing-filename"].as_str().or_else(|| told["format-specific"]["data"]["data-file"].as_str())
}

/// Writes the content of the image into the new, empty head of `volume`; durable when it returns.
pub(crate) async fn convert(path: &Path, pool: &Path, volume: &Volume) -> anyhow::Result<()> {
    let head = pool.join("head").join(volume.geometry().volume.file_name());
    // Open all the while, so that it is told of a write that failed.
    let written = File::open(&head).context("cannot open the volume's data file")?;
    if volume.has_written_map() {
        volume.mark_written(data_of(path).await?).await?;
    }
    let mut command = qemu_img();
    // The volume keeps its length, and reads as zeros already. It is locked by us, which over NFS would keep qemu-img out.
    let head = head.to_str().context("the pool's path is not valid UTF-8")?.replace(',', ",,");
    let target = format!("driver=raw,file.driver=file,file.locking=off,file.filename={head}");
    command.args(["convert", "-n", "--target-is-zero", "-f", "qcow2"]).arg(path);
    command.args(["--target-image-opts", &target]);
    run(&mut command, path).await?;
    tokio::task::spawn_blocking(move || written.sync_all()).await?.context("writing the volume")
}

/// The byte ranges of the disk in the image that are not known to be zeros.
async fn data_of(path: &Path) -> anyhow::Result<Vec<Range<u64>>> {
    #[derive(Deserialize)]
    struct Extent {
        start: u64,
        length: u64,
        zero: bool,
    }
    let map = run(qemu_img().args(["map", "--output=json", "-f", "qcow2"]).arg(path), path).await?;
    let extents: Vec<Extent> =
        serde_json::from_slice(&map.stdout).context("qemu-img map did not print a valid map")?;
    Ok(extents
        .iter()
        .filter(|extent| !extent.zero)
        .map(|data| data.start..data.start + data.length)
        .collect())
}

fn qemu_img() -> Command {
    let mut command = Command::new("qemu-img");
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

async fn run(command: &mut Command, path: &Path) -> anyhow::Result<Output> {
    let path = path.display();
    let output = match command.output().await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            bail!("{path} is a qcow2 image, which needs qemu-img; install it (package qemu-utils)")
        }
        output => output.context("qemu-img")?,
    };
    if !output.status.success() {
        bail!("{path}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_that_needs_another_file_is_told_from_one_that_is_whole() {
        let told = |text: &str| serde_json::from_str::<Value>(text).expect("JSON");
        let whole =
            told(r#"{"virtual-size": 1, "format-specific": {"type": "qcow2", "data": {"compat": "1.1"}}}"#);
        let backed = told(r#"{"virtual-size": 1, "backing-filename": "/etc/shadow"}"#);
        let apart = told(r#"{"format-specific": {"data": {"data-file": "d"}}}"#);
        assert_eq!([&whole, &backed, &apart].map(refers_to), [None, Some("/etc/shadow"), Some("d")]);
    }
}
