//! Disk images as people have them: raw, in a container, compressed, in a file or from a pipe.
//!
//! What a file is, its content says (`signature`). Compressed data is unpacked by the usual programs (`unpack`). A container is checked
//! for references to other files (`headers`) and then converted by qemu-img (`qemu`). A raw image is checked for a missing end (`raw`).
//! The images are not trusted, so every outside program runs under limits.

mod headers;
mod qemu;
mod raw;
mod signature;
mod unpack;

use std::fs::File;
use std::io::{Cursor, IsTerminal, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};
use csnap_proto::blob::is_zero;

pub(crate) use self::qemu::Container;
pub(crate) use self::raw::{Batch, Raw};
pub(crate) use self::signature::Format;
use self::signature::{HEAD_BYTES, Kind, SECTOR_BYTES};

/// Layers of compression that are unpacked. More is an attack, or a mistake.
const LAYERS_MAX: usize = 3;

/// The address space of an outside program, KiB. qemu-img needs a tenth of it, and `xz -9` less.
const MEMORY_KIB_MAX: u64 = 3 << 20;

/// What overrides every guess.
const AS_IT_IS: &str = "to take its bytes as the disk, pass --format raw";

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

/// Bytes whose beginning has been read.
struct Source {
    head: Vec<u8>,
    rest: Rest,
}

enum Rest {
    /// A file or device of this length.
    File(File, u64),
    Stream(Box<dyn Read + Send>),
}

impl Source {
    fn of_file(mut file: File) -> anyhow::Result<Self> {
        let kind = file.metadata()?.file_type();
        if !(kind.is_file() || kind.is_block_device()) || file.stream_position()? != 0 {
            return Self::of_stream(Box::new(file));
        }
        let length = file.seek(SeekFrom::End(0))?;
        file.rewind()?;
        // The image may be newer on a shared file system than in this host's page cache.
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
        Ok(Self { head: read_head(&mut file)?, rest: Rest::File(file, length) })
    }

    fn of_stream(mut stream: Box<dyn Read + Send>) -> anyhow::Result<Self> {
        Ok(Self { head: read_head(&mut stream)?, rest: Rest::Stream(stream) })
    }

    /// The last sector and the length, if they can be had without reading everything.
    fn tail(&self) -> anyhow::Result<Option<(Vec<u8>, u64)>> {
        let Rest::File(file, length) = &self.rest else { return Ok(None) };
        let mut tail =
            vec![0; usize::try_from(*length).map_or(SECTOR_BYTES, |length| length.min(SECTOR_BYTES))];
        let at = length - tail.len() as u64;
        file.read_exact_at(&mut tail, at)?;
        Ok(Some((tail, *length)))
    }

    fn kind(&self) -> anyhow::Result<Kind> {
        Ok(signature::kind(&self.head, &self.tail()?.unwrap_or_default().0))
    }

    fn into_reader(self) -> Box<dyn Read + Send> {
        match self.rest {
            Rest::File(file, _) => Box::new(Cursor::new(self.head).chain(file)),
            Rest::Stream(stream) => Box::new(Cursor::new(self.head).chain(stream)),
        }
    }

    /// qemu-img must seek, so a stream is first stored in a file without a name.
    fn into_file(self) -> anyhow::Result<File> {
        if let Rest::File(file, _) = self.rest {
            return Ok(file);
        }
        let dir = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        let cannot = || {
            format!(
                "cannot store the unpacked image in {}; set TMPDIR to a directory with room",
                dir.display()
            )
        };
        let (file, mut reader, mut length) =
            (tempfile::tempfile_in(&dir).with_context(cannot)?, self.into_reader(), 0);
        while let piece @ [_, ..] = &read_head(&mut reader)?[..] {
            if !is_zero(piece) {
                file.write_all_at(piece, length).with_context(cannot)?;
            }
            length += piece.len() as u64;
        }
        file.set_len(length).with_context(cannot)?;
        Ok(file)
    }
}

fn read_head(from: &mut impl Read) -> std::io::Result<Vec<u8>> {
    let mut head = Vec::with_capacity(HEAD_BYTES);
    from.take(HEAD_BYTES as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// Opens the image at `path`, or on standard input for `-`. Blocks, also for as long as a pipe takes.
pub(crate) fn open(path: &Path, format: Option<Format>) -> anyhow::Result<Image> {
    let mut source = Source::of_file(open_file(path)?)?;
    let mut compression = Vec::new();
    let found = loop {
        ensure!(!source.head.is_empty(), "the image is empty");
        match if format == Some(Format::Raw) { Kind::Disk(Format::Raw) } else { source.kind()? } {
            Kind::Compressed(_) if compression.len() == LAYERS_MAX => {
                bail!("it is compressed more than {LAYERS_MAX} times")
            }
            Kind::Compressed(program) => {
                compression.push(program);
                source = Source::of_stream(unpack::unpack(program, source.into_reader())?)?;
            }
            Kind::Other { what, cure } => bail!("it is {what}, not a disk image; {cure}, or {AS_IT_IS}"),
            Kind::Disk(found) => break found,
        }
    };
    let content = match (found, format) {
        // A dmg is known by its end, which a stream shows too late.
        (Format::Raw, Some(Format::Dmg)) => {
            Content::Container(Container::open(source.into_file()?, Format::Dmg)?)
        }
        (Format::Raw, None | Some(Format::Raw | Format::Vpc)) => {
            Content::Raw(Raw::new(source, format, path)?)
        }
        (found, Some(wanted)) if found != wanted => {
            bail!("--format is {wanted}, but the image looks like {found}")
        }
        (found, _) => Content::Container(Container::open(source.into_file()?, found)?),
    };
    Ok(Image { content, compression })
}

fn open_file(path: &Path) -> anyhow::Result<File> {
    if path == Path::new("-") {
        ensure!(!std::io::stdin().is_terminal(), "standard input is a terminal; pipe an image to it");
        return Ok(std::io::stdin().as_fd().try_clone_to_owned()?.into());
    }
    let kind = std::fs::metadata(path)?.file_type();
    ensure!(
        kind.is_file() || kind.is_block_device() || kind.is_fifo(),
        "the source is neither a regular file, a block device nor a pipe"
    );
    Ok(File::open(path)?)
}

/// Refuses a file that is to be written as a disk but is something else: the first write would destroy it.
pub(crate) fn check_is_raw(file: File) -> anyhow::Result<()> {
    let source = Source::of_file(file)?;
    let is_fixed_vhd = source.tail()?.is_some_and(|(tail, _)| tail.starts_with(signature::VHD_MAGIC));
    let what = match source.kind()? {
        Kind::Disk(Format::Raw) if !is_fixed_vhd => return Ok(()),
        Kind::Disk(Format::Raw) => "a vhd image".to_owned(),
        Kind::Disk(format) => format!("a {format} image"),
        Kind::Compressed(program) => format!("compressed with {program}"),
        Kind::Other { what, .. } => what.to_owned(),
    };
    bail!(
        "it is {what}, not a raw disk, and the first write would destroy it; import it with --from, or {AS_IT_IS}"
    )
}

/// Runs `program` with bounded memory and, if given, processor time.
fn limited(program: &str, cpu_seconds: Option<u64>) -> Command {
    let cpu = cpu_seconds.map(|seconds| format!("ulimit -t {seconds};")).unwrap_or_default();
    let mut command = Command::new("/bin/sh");
    // A limit that is lower already stays.
    command.args([
        "-c",
        &format!("{{ ulimit -c 0; ulimit -v {MEMORY_KIB_MAX}; {cpu} }} 2>/dev/null; exec \"$0\" \"$@\""),
        program,
    ]);
    // glibc would reserve 64 MiB of address space for every thread.
    command.env("MALLOC_ARENA_MAX", "2");
    command
}

/// The exit status of a shell that does not find its program.
const NOT_FOUND: i32 = 127;
