//! Raw images, and fixed VHDs, which are raw but for a footer.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::Path;

use anyhow::{bail, ensure};
use bytes::Bytes;
use csnap_proto::blob::is_zero;

use super::signature::{CIPHERTEXT_MAGIC, Format, SECTOR_BYTES, VHD_MAGIC, field, is_dmg};
use super::source::Source;
use crate::copy::PIECE_BYTES;
use crate::event::Events;

/// Data in a batch, in pieces. While the length is not known the volume grows once per batch, so batches are then large.
const PIECES_KNOWN: usize = 4;
const PIECES_UNKNOWN: usize = 64;

/// Bytes that a batch spans at most, however many are zeros, so that progress moves.
const SPAN_BYTES_MAX: u64 = 1 << 30;

/// Zeros are looked for in aligned blocks of this length.
const HOLE_BYTES: usize = 4 << 10;

/// Fewer zeros in a row are written all the same, so that an ordinary image does not fall into many small extents.
const HOLE_BYTES_MIN: usize = 16 << 10;

/// A raw image that is read from start to end.
pub(crate) struct Raw {
    reader: Box<dyn Read + Send>,
    /// What `reader` reads, unless that is a stream.
    file: Option<File>,
    rules: Rules,
    /// The length of the disk, and the format, once the end of the image was seen.
    pub(crate) whole: Option<(u64, Format)>,
    /// The piece after those that were handed out. It is held back until it is known whether it is the last.
    next: Vec<u8>,
    offset: u64,
}

/// The parts of a stretch of the disk that are not zeros.
pub(crate) struct Batch {
    pub(crate) pieces: Vec<(u64, Bytes)>,
    pub(crate) end: u64,
}

/// What the end of the image is judged by.
struct Rules {
    head: Vec<u8>,
    format: Option<Format>,
    /// The image is imported with the key of its ciphertext.
    is_ciphertext: bool,
    /// The format that the file's name suggests.
    named: Option<Format>,
    /// How the user overrides a refusal.
    as_it_is: String,
    events: Events,
}

impl Raw {
    pub(super) fn new(
        source: Source,
        (format, is_ciphertext): (Option<Format>, bool),
        path: &Path,
        as_it_is: String,
        events: Events,
    ) -> anyhow::Result<Self> {
        let rules = Rules {
            head: source.head.clone(),
            format,
            is_ciphertext,
            named: format_in_name(path),
            as_it_is,
            events,
        };
        let whole = source.tail()?.map(|(tail, length)| rules.judge(&tail, length)).transpose()?;
        let (file, mut reader) = (source.file()?, source.into_reader());
        Ok(Self { next: read_piece(&mut reader)?, reader, file, rules, whole, offset: 0 })
    }

    /// `None` at the end.
    pub(crate) fn next_batch(&mut self) -> anyhow::Result<Option<Batch>> {
        let (mut pieces, start) = (Vec::new(), self.offset);
        let mut left = if self.whole.is_some() { PIECES_KNOWN } else { PIECES_UNKNOWN };
        while !self.next.is_empty() && left > 0 && self.offset - start < SPAN_BYTES_MAX {
            let has_data = !is_zero(&self.next);
            if !has_data {
                self.skip_hole()?;
            }
            let mut piece = std::mem::replace(&mut self.next, read_piece(&mut self.reader)?);
            if self.next.is_empty() {
                let length = self.disk_length(&piece)?;
                piece.truncate(usize::try_from(length.saturating_sub(self.offset))?);
            }
            let offset = self.offset;
            self.offset += piece.len() as u64;
            if has_data {
                let piece = Bytes::from(piece);
                pieces.extend(
                    data_in(&piece).into_iter().map(|data| (offset + data.start as u64, piece.slice(data))),
                );
                left -= 1;
            }
        }
        Ok((self.offset > start).then_some(Batch { pieces, end: self.offset }))
    }

    /// Moves the piece of zeros that is held back to the end of the file's hole. The file's last piece is always read.
    fn skip_hole(&mut self) -> std::io::Result<()> {
        let (Some(file), Some((length, _))) = (&mut self.file, self.whole) else { return Ok(()) };
        let position = file.stream_position()?;
        let data = match rustix::fs::seek(&*file, rustix::fs::SeekFrom::Data(position)) {
            Err(rustix::io::Errno::NXIO) => length,
            found => found.unwrap_or(position),
        };
        let skipped = data.min(length.saturating_sub(1)).saturating_sub(position) / PIECE_BYTES * PIECE_BYTES;
        file.seek(SeekFrom::Start(position + skipped))?;
        self.offset += skipped;
        Ok(())
    }

    fn disk_length(&mut self, last_piece: &[u8]) -> anyhow::Result<u64> {
        let read = self.offset + last_piece.len() as u64;
        let (length, format) = match self.whole {
            Some(whole) => whole,
            None => *self.whole.insert(
                self.rules.judge(&last_piece[last_piece.len().saturating_sub(SECTOR_BYTES)..], read)?,
            ),
        };
        let last_sector = &last_piece[last_piece.len().saturating_sub(SECTOR_BYTES)..];
        let is_marked = self.rules.is_ciphertext && last_sector.starts_with(CIPHERTEXT_MAGIC);
        let footer = if format == Format::Vhd || is_marked { SECTOR_BYTES as u64 } else { 0 };
        ensure!(read == length + footer, "the image changed size while it was being read");
        Ok(length)
    }
}

/// The parts of `piece` between its long runs of zeros.
fn data_in(piece: &[u8]) -> Vec<Range<usize>> {
    let mut parts: Vec<Range<usize>> = Vec::new();
    for (at, block) in
        (0..).step_by(HOLE_BYTES).zip(piece.chunks(HOLE_BYTES)).filter(|(_, block)| !is_zero(block))
    {
        match parts.last_mut().filter(|last| at - last.end < HOLE_BYTES_MIN) {
            Some(last) => last.end = at + block.len(),
            None => parts.push(at..at + block.len()),
        }
    }
    parts
}

fn read_piece(reader: &mut impl Read) -> std::io::Result<Vec<u8>> {
    let mut piece = Vec::with_capacity(usize::try_from(PIECE_BYTES).expect("a piece is small"));
    reader.take(PIECE_BYTES).read_to_end(&mut piece)?;
    Ok(piece)
}

/// Of `disk.vhd` and `disk.vhd.xz`. The data file of an ESXi disk is raw.
fn format_in_name(path: &Path) -> Option<Format> {
    let name = path.file_name()?.to_str()?.to_lowercase();
    let mut endings = name.split('.').skip(1).filter(|_| !name.contains("-flat.vmdk"));
    endings
        .find_map(|ending| ending.parse().ok())
        .filter(|_| !name.ends_with(".raw") && !name.ends_with(".img"))
}

impl Rules {
    /// The length of the disk and the format, of an image of `length` bytes that ends in `tail`.
    fn judge(&self, tail: &[u8], length: u64) -> anyhow::Result<(u64, Format)> {
        if tail.starts_with(CIPHERTEXT_MAGIC) && (self.is_ciphertext || self.format != Some(Format::Raw)) {
            ensure!(
                self.is_ciphertext,
                "it is the ciphertext of an encrypted volume; import it as a file NAME.xts, beside the NAME.xts.key that csnap salvage has written"
            );
            return Ok((length - SECTOR_BYTES as u64, Format::Raw));
        } else if self.format == Some(Format::Raw) {
            return Ok((length, Format::Raw));
        }
        let as_it_is = &self.as_it_is;
        if tail.starts_with(VHD_MAGIC) && tail.len() == SECTOR_BYTES {
            let (size, is_fixed) =
                (u64::from_be_bytes(field(tail, 48)), field(tail, 60) == 2u32.to_be_bytes());
            ensure!(
                is_fixed && size == length - SECTOR_BYTES as u64 && size > 0,
                "its vhd footer does not match it, so it is corrupt; {as_it_is}"
            );
            return Ok((size, Format::Vhd));
        }
        ensure!(!is_dmg(tail), "it is a dmg image, which a stream shows only at its end; pass --format dmg");
        match self.format.or(self.named) {
            Some(format @ (Format::Vhd | Format::Dmg)) => {
                bail!("it has no {format} footer, so it is truncated; {as_it_is}")
            }
            Some(format) if format != Format::Raw => {
                self.events.notice(&format!("the image is named like {format}, but has no such header"))
            }
            _ => {}
        }
        if let Some(end) = gpt_end(&self.head).filter(|end| *end > length) {
            bail!(
                "it has {length} bytes, but its partition table is of a disk of {end}, so it is truncated; {as_it_is}"
            );
        }
        if let Some(end) = mbr_end(&self.head).filter(|end| *end > length) {
            // Boot sectors without a partition table can look like one, and installers pad their last partition.
            self.events.notice(&format!(
                "the image has {length} bytes, but a partition ends at {end}; it may be truncated"
            ));
        }
        Ok((length, Format::Raw))
    }
}

/// Where the backup of a GUID partition table ends, with sectors of either size.
fn gpt_end(head: &[u8]) -> Option<u64> {
    let sector = [512, 4096].into_iter().find(|at| field(head, *at) == *b"EFI PART")?;
    Some(u64::from_le_bytes(field(head, sector + 32)).saturating_add(1).saturating_mul(sector as u64))
}

/// Where the last partition of a DOS partition table ends.
fn mbr_end(head: &[u8]) -> Option<u64> {
    const PROTECTIVE: u8 = 0xee;
    let entries = head.get(446..510).filter(|_| field(head, 510) == [0x55, 0xaa])?.chunks(16);
    let end = |entry: &[u8]| {
        [8, 12].map(|at| u64::from(u32::from_le_bytes(field(entry, at)))).iter().sum::<u64>()
            * SECTOR_BYTES as u64
    };
    let is_table = entries.clone().all(|entry| matches!(entry[0], 0 | 0x80) && entry[4] != PROTECTIVE);
    entries.filter(|entry| is_table && entry[4] != 0).map(end).max()
}
