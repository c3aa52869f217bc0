//! The bytes of an image, from a file or a stream.

use std::fs::File;
use std::io::{Cursor, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::PathBuf;

use anyhow::Context;
use csnap_proto::blob::is_zero;
use rustix::fs::{MemfdFlags, memfd_create};

use super::Secrecy;
use super::signature::{self, HEAD_BYTES, Kind, SECTOR_BYTES};

/// What overrides every guess.
pub(super) const AS_IT_IS: &str = "to take its bytes as the disk, pass --format raw";

/// The same for an image that was unpacked by these programs. With that option alone, the disk would be the compressed bytes.
pub(super) fn as_it_is(compression: &[&str]) -> String {
    let Some((first, rest)) = compression.split_first() else { return AS_IT_IS.to_owned() };
    let rest: String = rest.iter().map(|program| format!(" | {program} -dc")).collect();
    format!(
        "to take the unpacked bytes as the disk, run {first} -dc FILE{rest} | csnap volume create NAME --from - --format raw"
    )
}

/// Bytes whose beginning has been read.
pub(super) struct Source {
    pub(super) head: Vec<u8>,
    rest: Rest,
}

enum Rest {
    /// A file or device of this length.
    File(File, u64),
    Stream(Box<dyn Read + Send>),
}

impl Source {
    pub(super) fn of_file(mut file: File) -> anyhow::Result<Self> {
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

    pub(super) fn of_stream(mut stream: Box<dyn Read + Send>) -> anyhow::Result<Self> {
        Ok(Self { head: read_head(&mut stream)?, rest: Rest::Stream(stream) })
    }

    /// The last sector and the length, if they can be had without reading everything.
    pub(super) fn tail(&self) -> anyhow::Result<Option<(Vec<u8>, u64)>> {
        let Rest::File(file, length) = &self.rest else { return Ok(None) };
        let mut tail =
            vec![0; usize::try_from(*length).map_or(SECTOR_BYTES, |length| length.min(SECTOR_BYTES))];
        let at = length - tail.len() as u64;
        file.read_exact_at(&mut tail, at)?;
        Ok(Some((tail, *length)))
    }

    pub(super) fn kind(&self) -> anyhow::Result<Kind> {
        Ok(signature::kind(&self.head, &self.tail()?.unwrap_or_default().0))
    }

    /// Another handle on the file, which shares its position with [`Self::into_reader`].
    pub(super) fn file(&self) -> std::io::Result<Option<File>> {
        let Rest::File(file, _) = &self.rest else { return Ok(None) };
        file.try_clone().map(Some)
    }

    pub(super) fn into_reader(self) -> Box<dyn Read + Send> {
        match self.rest {
            Rest::File(file, _) => Box::new(Cursor::new(self.head).chain(file)),
            Rest::Stream(stream) => Box::new(Cursor::new(self.head).chain(stream)),
        }
    }

    /// qemu-img must seek, so a stream is first stored in a file without a name. For an encrypted volume, that file is in memory.
    pub(super) fn into_file(self, secrecy: Secrecy) -> anyhow::Result<File> {
        if let Rest::File(file, _) = self.rest {
            return Ok(file);
        }
        let dir = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        let cannot = || {
            match secrecy {
            Secrecy::Plain => format!("cannot store the unpacked image in {}; set TMPDIR to a directory with room", dir.display()),
            _ => "cannot keep the image in memory, and its plaintext must not reach a disk; convert it to raw at its source, or import it from an uncompressed file".to_owned(),
        }
        };
        let (file, mut room_bytes) = match secrecy {
            Secrecy::Plain => (tempfile::tempfile_in(&dir).with_context(cannot)?, u64::MAX),
            _ => (memfd_create("image", MemfdFlags::CLOEXEC)?.into(), available_memory_bytes()? / 2),
        };
        let (mut reader, mut length) = (self.into_reader(), 0);
        while let piece @ [_, ..] = &read_head(&mut reader)?[..] {
            if !is_zero(piece) {
                let left = room_bytes.checked_sub(piece.len() as u64);
                room_bytes =
                    left.context("it needs more than half of the available memory").with_context(cannot)?;
                file.write_all_at(piece, length).with_context(cannot)?;
            }
            length += piece.len() as u64;
        }
        file.set_len(length).with_context(cannot)?;
        Ok(file)
    }
}

fn available_memory_bytes() -> anyhow::Result<u64> {
    let table = csnap_transport::whole::text("/proc/meminfo")?;
    let kib = |line: &str| line.strip_prefix("MemAvailable:")?.split_whitespace().next()?.parse::<u64>().ok();
    Ok(table.lines().find_map(kib).context("/proc/meminfo lacks MemAvailable")? << 10)
}

fn read_head(from: &mut impl Read) -> std::io::Result<Vec<u8>> {
    let mut head = Vec::with_capacity(HEAD_BYTES);
    from.take(HEAD_BYTES as u64).read_to_end(&mut head)?;
    Ok(head)
}
