//! Disk images as people have them: raw, in a container, compressed, in a file or from a pipe.
//!
//! What a file is, its content says (`signature`). Compressed data is unpacked by the usual programs (`unpack`). A container is checked
//! for references to other files (`headers`) and then converted by qemu-img (`qemu`). A raw image is checked for a missing end (`raw`).
//! The images are not trusted, so every outside program runs under limits.

mod headers;
mod limits;
mod qemu;
mod raw;
mod signature;
mod source;
mod target;
mod unpack;

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{bail, ensure};
use csnap_storage::posix::image_lock;

pub(crate) use self::qemu::Container;
pub(crate) use self::raw::{Batch, Raw};
pub use self::signature::Format;
use self::signature::Kind;
use self::source::{AS_IT_IS, Source, as_it_is};
use crate::error::fail;
use crate::event::Events;

/// Layers of compression that are unpacked. More is an attack, or a mistake.
const LAYERS_MAX: usize = 3;

/// An image that is ready to be read.
pub(crate) struct Image {
    pub(crate) content: Content,
    /// The programs that unpack it, the outermost first.
    pub(crate) compression: Vec<&'static str>,
}

pub(crate) enum Content {
    Raw(Raw),
    Container(Container),
}

/// What the new volume makes of an image's bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Secrecy {
    Plain,
    /// The volume encrypts them, so they must not reach this host's disks.
    Encrypted,
    /// They are the ciphertext of a volume with the same key.
    Ciphertext,
}

/// Appends the sector by which an import knows ciphertext, also through a pipe or under another name.
pub(crate) fn mark_as_ciphertext(image: &Path) -> std::io::Result<()> {
    let mut mark = signature::CIPHERTEXT_MAGIC.to_vec();
    mark.resize(signature::SECTOR_BYTES, 0);
    let mut file = File::options().append(true).open(image)?;
    file.write_all(&mark).and_then(|()| file.sync_all())
}

/// Reads `file`, or else opens `path`. Blocks, also for as long as a pipe takes.
pub(crate) fn open(
    file: Option<File>,
    path: &Path,
    format: Option<Format>,
    secrecy: Secrecy,
    events: Events,
) -> anyhow::Result<Image> {
    let mut source = Source::of_file(file.map_or_else(|| open_file(path), Ok)?)?;
    if let (Some(Format::Raw), Kind::Compressed(program)) = (format, source.kind()?) {
        events.notice(&format!(
            "warning: the image looks compressed with {program}, and --format raw does not unpack it"
        ));
    }
    let mut compression = Vec::new();
    let found = loop {
        ensure!(!source.head.is_empty(), "the image is empty");
        match if format == Some(Format::Raw) { Kind::Disk(Format::Raw) } else { source.kind()? } {
            Kind::Compressed(_) if compression.len() == LAYERS_MAX => {
                bail!("it is compressed more than {LAYERS_MAX} times")
            }
            Kind::Compressed(program) => {
                compression.push(program);
                source = Source::of_stream(unpack::unpack(program, source.into_reader(), events.clone())?)?;
            }
            Kind::Other { what, cure } => {
                bail!(
                    "it is {what}, not a disk image that csnap can read; {cure}, or {}",
                    as_it_is(&compression)
                )
            }
            Kind::Disk(found) => break found,
        }
    };
    let content = match (found, format) {
        // A dmg is known by its end, which a stream shows too late.
        (Format::Raw, Some(Format::Dmg)) => {
            Content::Container(Container::open(source.into_file(secrecy)?, Format::Dmg)?)
        }
        (Format::Raw, None | Some(Format::Raw | Format::Vhd)) => Content::Raw(Raw::new(
            source,
            (format, secrecy == Secrecy::Ciphertext),
            path,
            as_it_is(&compression),
            events,
        )?),
        (found, Some(wanted)) if found != wanted => {
            bail!("--format is {wanted}, but the image looks like {found}")
        }
        (found, _) => Content::Container(Container::open(source.into_file(secrecy)?, found)?),
    };
    Ok(Image { content, compression })
}

fn open_file(path: &Path) -> anyhow::Result<File> {
    let kind = std::fs::metadata(path)?.file_type();
    ensure!(
        kind.is_file() || kind.is_block_device() || kind.is_fifo(),
        "the source is neither a regular file, a block device nor a pipe"
    );
    Ok(File::open(path)?)
}

/// Refuses an image that QEMU writes to, and a device that is mounted. Keeps QEMU from writing to it while the returned file is open.
pub(crate) fn expect_unused(path: &Path) -> anyhow::Result<Option<File>> {
    // The caller reports an image that cannot be opened. A pipe has no locks.
    let Ok(kind) = path.metadata().map(|found| found.file_type()) else { return Ok(None) };
    if !kind.is_file() && !kind.is_block_device() {
        return Ok(None);
    }
    let exclusive = if kind.is_block_device() { nix::libc::O_EXCL } else { 0 };
    let file = match File::options().read(true).custom_flags(exclusive).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {
            fail!(Busy, "the device is mounted or in use, so its content may change; unmount it first")
        }
        Err(_) => return Ok(None),
    };
    if !image_lock::deny_writers(&file) {
        fail!(
            Busy,
            "another program, such as QEMU, has the image open for writing; shut its guest down first"
        );
    }
    Ok(Some(file))
}

/// What a file is, unless it is a raw disk.
pub(crate) fn container_of(file: File) -> anyhow::Result<Option<String>> {
    let source = Source::of_file(file)?;
    let tail = source.tail()?.unwrap_or_default().0;
    let is_fixed_vhd = tail.starts_with(signature::VHD_MAGIC);
    Ok(match source.kind()? {
        _ if tail.starts_with(signature::CIPHERTEXT_MAGIC) => {
            Some("the ciphertext of an encrypted volume".to_owned())
        }
        Kind::Disk(Format::Raw) => is_fixed_vhd.then(|| "a vhd image".to_owned()),
        Kind::Disk(format) => Some(format!("a {format} image")),
        Kind::Compressed(program) => Some(format!("compressed with {program}")),
        Kind::Other { what, .. } => Some(what.to_owned()),
    })
}

/// Refuses a file that is to be written as a disk but is something else: the first write would destroy it.
pub(crate) fn check_is_raw(file: File) -> anyhow::Result<()> {
    let Some(what) = container_of(file)? else { return Ok(()) };
    bail!(
        "it is {what}, not a raw disk, and the first write would destroy it; import it with --from. Only if a guest has written that header: {AS_IT_IS}"
    )
}
