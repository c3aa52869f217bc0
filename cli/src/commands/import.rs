//! `csnap volume create --from`: an image or a snapshot becomes a volume, whole or not at all.
//!
//! The volume is hidden until everything is written and flushed. If this process dies, its agent notices and declares
//! it dead, and the server takes the hidden volume away.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use bytes::{Bytes, BytesMut};
use csnap_client::{ClientConfig, Volume};
use csnap_proto::blob::is_zero;
use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Source, VolumeInfo};
use csnap_proto::{Name, Target};
use rustix::fs::Advice;
use tokio::sync::mpsc;

use super::content::{self, Before, client_config, copy, progress};
use super::qcow2;
use super::resize::data_between;
use crate::args::{ImageFormat, Layout, VolumeCreate};
use crate::operator::{Session, unexpected};
use crate::{agents, pool, size};

/// Pieces read ahead of the writing.
const AHEAD_MAX: usize = 4;

/// Where the content comes from.
enum Content {
    /// As it is.
    Raw(File),
    /// Through qemu-img.
    Qcow2(PathBuf),
    /// Open from the start: another one may get its name.
    Snapshot(Arc<Volume>),
}

/// What `--from` names.
enum Named {
    Raw(File),
    Qcow2(PathBuf),
    Snapshot(Target),
}

pub(crate) async fn run(dir: &Path, create: &VolumeCreate, from: &Path) -> anyhow::Result<VolumeInfo> {
    let named = look(from, create.format)?;
    let mut session = Session::open(dir).await?;
    // Before anything exists that our death would leave behind.
    agents::wish(&session.agent, ToAgent::WriterHello { instance: session.instance }).await?;
    let config = client_config(&session).await?;
    let (content, length) = match named {
        Named::Raw(image) => {
            let length = length_of(&image, from)?;
            (Content::Raw(image), length)
        }
        Named::Qcow2(path) => {
            let length = qcow2::length_of(&path).await?;
            (Content::Qcow2(path), length)
        }
        Named::Snapshot(target) => {
            let snapshot = Volume::open(config.clone(), target).await?;
            let length = snapshot.geometry().size_bytes;
            (Content::Snapshot(snapshot), length)
        }
    };
    let size_bytes = create.size.unwrap_or(pool::size_for(config.shared, length));
    if size_bytes < length {
        let from = from.display();
        bail!(
            "{from} has {length} bytes, but --size is {size_bytes}; set --size to at least the source's size"
        );
    }
    let name = create.name.clone();
    let chunk = pool::chunk_for(&session.agent, create.chunk, create.layout, size_bytes).await?;
    let source = if create.layout == Layout::Thin { Source::ImportThin } else { Source::Import };
    let request = OperatorRequest::VolumeCreate { name: name.clone(), size_bytes, chunk, source };
    session.request(request).await?;
    let filled = session.during(fill(config, name.clone(), content, length)).await;
    if let Err(error) = filled {
        session.close().await;
        return Err(error.context(format!("volume {name} was not created")));
    }
    session.done(OperatorRequest::VolumePublish { name: name.clone() }).await?;
    let reply = session.request(OperatorRequest::VolumeShow { name }).await?;
    session.close().await;
    match reply {
        OperatorReply::Volume(volume) => Ok(volume),
        other => Err(unexpected(&other)),
    }
}

/// What `from` names: a file, or where there is none of that name, a snapshot.
fn look(from: &Path, format: Option<ImageFormat>) -> anyhow::Result<Named> {
    let image = match open_image(from) {
        Err(error) if is_missing(&error) => match snapshot_named(from) {
            Some(target) if format.is_none() => return Ok(Named::Snapshot(target)),
            _ => return Err(error.context(from.display().to_string())),
        },
        opened => opened.with_context(|| from.display().to_string())?,
    };
    let is_qcow2 = match format {
        Some(format) => format == ImageFormat::Qcow2,
        None => qcow2::is_one(&image).with_context(|| from.display().to_string())?,
    };
    // From the root on: qemu-img takes a name with a colon for an address.
    Ok(if is_qcow2 { Named::Qcow2(from.canonicalize()?) } else { Named::Raw(image) })
}

/// Opens what bytes can be read from a second time. A FIFO would wait for its other end, a terminal for somebody.
fn open_image(path: &Path) -> anyhow::Result<File> {
    let kind = std::fs::metadata(path)?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        bail!("the source is neither a regular file nor a block device");
    }
    Ok(File::open(path)?)
}

fn is_missing(error: &anyhow::Error) -> bool {
    error.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == std::io::ErrorKind::NotFound)
}

/// What reads as `VOLUME@SNAPSHOT`. A file of such a name is a file all the same.
fn snapshot_named(path: &Path) -> Option<Target> {
    path.to_str()?.parse::<Target>().ok().filter(|target| target.snapshot.is_some())
}

/// Bytes of a file or block device.
fn length_of(mut file: &File, path: &Path) -> anyhow::Result<u64> {
    use std::io::{Seek, SeekFrom};
    let length = file.seek(SeekFrom::End(0)).with_context(|| path.display().to_string())?;
    file.seek(SeekFrom::Start(0)).with_context(|| path.display().to_string())?;
    if length == 0 {
        bail!("{} is empty; a volume needs a size", path.display());
    }
    Ok(length)
}

async fn fill(config: ClientConfig, volume: Name, content: Content, length: u64) -> anyhow::Result<()> {
    let volume = Volume::open(config.clone(), Target { volume, snapshot: None }).await?;
    let copied = match content {
        Content::Raw(image) => {
            if config.shared {
                // The image may lie on the pool's file system, and be newer there than in this host's page cache.
                rustix::fs::fadvise(&image, 0, None, Advice::DontNeed)?;
            }
            copy_image(&volume, image, length).await
        }
        Content::Qcow2(path) => qcow2::convert(&path, &config.pool, &volume).await,
        Content::Snapshot(from) => {
            async { copy(&from, &volume, &data_between(&from, 0, length).await?, Before::Zeros).await }.await
        }
    };
    let released = volume.release().await;
    copied.and(released.map_err(Into::into))
}

async fn copy_image(volume: &Arc<Volume>, source: File, length: u64) -> anyhow::Result<()> {
    let progress = progress(length);
    let (pieces, mut queue) = mpsc::channel(AHEAD_MAX);
    let reader = tokio::task::spawn_blocking(move || read_pieces(source, &pieces));
    let mut offset = 0;
    while let Some(piece) = queue.recv().await {
        let bytes = piece.len() as u64;
        // The head is new and reads as zeros already.
        if !is_zero(&piece) {
            volume.write(offset, piece, false).await?;
        }
        offset += bytes;
        progress.set_position(offset);
    }
    reader.await?.context("reading the image")?;
    if offset != length {
        bail!(
            "the image changed size while it was being read: {} of {}",
            size::show(offset),
            size::show(length)
        );
    }
    volume.flush().await?;
    progress.finish_and_clear();
    Ok(())
}

fn read_pieces(mut source: File, pieces: &mpsc::Sender<Bytes>) -> std::io::Result<()> {
    loop {
        let mut piece = BytesMut::zeroed(usize::try_from(content::PIECE_BYTES).expect("a piece is small"));
        let mut filled = 0;
        while filled < piece.len() {
            match source.read(&mut piece[filled..])? {
                0 => break,
                bytes => filled += bytes,
            }
        }
        piece.truncate(filled);
        // Nobody takes it any more: the writing failed, and says so itself.
        if filled == 0 || pieces.blocking_send(piece.freeze()).is_err() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_a_file_or_a_block_device_and_nothing_that_waits() {
        use rustix::fs::{CWD, FileType, Mode, mknodat};

        let directory = tempfile::tempdir().expect("a directory");
        let at = |name: &str| directory.path().join(name);
        mknodat(CWD, at("fifo"), FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a FIFO");
        let _socket = std::os::unix::net::UnixListener::bind(at("socket")).expect("a socket");
        for path in [at("fifo"), at("socket"), directory.path().to_owned(), "/dev/zero".into()] {
            let refused = open_image(&path).expect_err("refused").to_string();
            assert!(refused.contains("neither a regular file"), "{path:?}: {refused}");
        }
        std::fs::write(at("image"), b"x").expect("a file");
        assert!(open_image(&at("image")).is_ok());
    }

    #[test]
    fn a_snapshot_is_told_from_a_file_that_is_not_there() {
        let is_snapshot = |text: &str| {
            let refused = open_image(Path::new(text)).expect_err("no such file");
            is_missing(&refused) && snapshot_named(Path::new(text)).is_some()
        };
        assert!(is_snapshot("v@a"));
        assert!(
            !is_snapshot("v") && !is_snapshot("/no/such/v@a") && !is_snapshot("v@") && !is_snapshot("/tmp")
        );
    }
}
