//! `csnap salvage`: writes a raw image of everything that can be read out of a pool.

use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use csnap::{record_as_raw, record_key_of};
use csnap_admin::{fail, pool};
use csnap_server::salvage::{Image, Salvage};
use csnap_storage::pool::PoolStorage;
use csnap_storage::posix::PosixOptions;
use serde_json::json;

use crate::output;

/// Longest file name on Linux, bytes. Two names of 128 characters exceed it.
const FILE_NAME_BYTES_MAX: usize = 255;

pub(crate) async fn run(pool: &Path, to: &Path, json: bool) -> anyhow::Result<()> {
    let in_pool = || format!("pool {}", pool.display());
    pool::expect_location(pool)?;
    let storage = open(pool).await.with_context(in_pool)?;
    pool::expect_unused(&storage, pool).await?;
    let salvage = Salvage::open(&storage).await.with_context(in_pool)?;
    let images = salvage.images();
    ensure!(!images.is_empty(), "{} holds no volume", pool.display());
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(to)
        .with_context(|| format!("cannot create {}", to.display()))?;
    ensure!(!pool::contains(pool, to)?, "--to must lie outside the pool");
    if let Some(file) =
        images.iter().map(|image| file_of(to, image)).find(|file| file.symlink_metadata().is_ok())
    {
        anyhow::bail!("{} exists, and salvage overwrites nothing; choose another --to", file.display());
    }
    let (mut rows, mut lost, mut doubtful) = (Vec::new(), 0, 0);
    for image in &images {
        let (file, result, reasons) = match image.why_lost() {
            Some(why) => {
                lost += 1;
                (None, "lost", vec![why.to_owned()])
            }
            None => {
                let file = file_of(to, image);
                let mut doubts = write(&salvage, image, &file)
                    .await
                    .with_context(|| format!("cannot write {}", file.display()))?;
                match &image.key {
                    Some(label) => doubts.extend(
                        record_key_of(&file, &storage, label).await.err().map(|error| format!("{error:#}")),
                    ),
                    None => record_as_raw(&file, &image.target)?,
                }
                doubtful += usize::from(!doubts.is_empty());
                (Some(file), if doubts.is_empty() { "exact" } else { "best effort" }, doubts)
            }
        };
        let (name, file) = (image.target.to_string(), file.map(|file| file.display().to_string()));
        if !json {
            let why = if reasons.is_empty() { String::new() } else { format!(" ({})", reasons.join("; ")) };
            output::print(&format!("{}: {result}{why}\n", file.as_ref().unwrap_or(&name)))?;
        }
        rows.push(json!({ "name": name, "file": file, "size_bytes": image.size_bytes, "result": result, "reasons": reasons }));
    }
    std::fs::File::open(to)?.sync_all()?;
    if json {
        output::json(&rows.into())?;
    }
    if lost + doubtful > 0 {
        fail!(
            Damaged,
            "the salvage is incomplete: of {} volumes and snapshots, {lost} lost and {doubtful} best effort; keep the pool, and check the images in {}",
            images.len(),
            to.display()
        );
    }
    Ok(())
}

/// Also a pool whose `pool.toml` is lost.
async fn open(path: &Path) -> anyhow::Result<PoolStorage> {
    let Ok(pool) = pool::open(path).await else {
        return Ok(PoolStorage::open(path, PosixOptions::default()).await?);
    };
    if pool.toml.maps_written_regions() {
        // Its file system may report holes that are none. If the probe cannot run, none are believed.
        let _ = pool.storage.probe().await;
    }
    Ok(pool.storage)
}

fn file_of(dir: &Path, image: &Image) -> PathBuf {
    let mut name = image.target.to_string();
    // An encrypted image has its key beside it, in a file with a longer name.
    let (end, bytes_max) = if image.key.is_some() {
        (".xts", FILE_NAME_BYTES_MAX - ".key".len())
    } else {
        (".raw", FILE_NAME_BYTES_MAX)
    };
    if name.len() + end.len() > bytes_max {
        let hash = blake3::hash(name.as_bytes()).to_hex();
        name = format!("{}~{}", &name[..bytes_max - 21], &hash[..16]);
    }
    dir.join(name + end)
}

/// The file gets its name only when it is complete.
async fn write(salvage: &Salvage<PoolStorage>, image: &Image, path: &Path) -> anyhow::Result<Vec<String>> {
    let draft = tempfile::Builder::new()
        .prefix(".csnap-salvage-")
        .tempfile_in(path.parent().context("a file has a directory")?)?;
    draft.as_file().set_len(image.size_bytes)?;
    let doubts =
        salvage.copy(image, &mut |offset, bytes| draft.as_file().write_all_at(bytes, offset)).await?;
    draft.as_file().sync_all()?;
    draft.persist_noclobber(path)?;
    Ok(doubts)
}
