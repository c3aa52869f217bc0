//! Reads a container's header before qemu-img does. Whoever made the image could otherwise have qemu-img open, and even write, any
//! file that the caller can (CVE-2024-4467).

use std::fs::File;
use std::os::unix::fs::FileExt;

use anyhow::{bail, ensure};

use super::signature::{Format, SECTOR_BYTES, VHD_MAGIC, field};

/// qcow2's incompatible features.
const QCOW2_CORRUPT: u64 = 1 << 1;
const QCOW2_DATA_FILE: u64 = 1 << 2;

const QED_BACKING_FILE: u64 = 1;
const VHD_DIFFERENCING: u32 = 4;

/// The part of a vmdk's descriptor that qemu-img reads.
const VMDK_DESCRIPTOR_BYTES: usize = 20 * SECTOR_BYTES;

/// Enough for a qcow image of 16 TiB.
const TABLE_BYTES_MAX: u64 = 64 << 20;

const MERGE: &str = "merge them with qemu-img convert first, if you trust the image";

/// qemu-img cannot merge these formats. It even reads a VHD without an error, with zeros in place of the parent's data.
const DIFFERENCING: &str = "it is a differencing image, which has only the changes to its parent; merge them with Hyper-V's Convert-VHD \
                            or with VBoxManage clonemedium, and import the result";

/// The kinds of VDI image that have a parent: undo and differencing.
const VDI_WITH_PARENT: [u32; 2] = [3, 4];

/// A VHDX finds its parts by GUIDs. These are in the byte order of the file.
const VHDX_REGION_TABLE: u64 = 192 << 10;
const VHDX_METADATA: &[u8] = b"\x06\xa2\x7c\x8b\x90\x47\x9a\x4b\xb8\xfe\x57\x5f\x05\x0f\x88\x6e";
const VHDX_FILE_PARAMETERS: &[u8] = b"\x37\x67\xa1\xca\x36\xfa\x43\x4d\xb3\xb6\x33\xf0\xaa\x44\xe7\x6b";
const VHDX_SECTOR_SIZE: &[u8] = b"\x1d\xbf\x41\x81\x6f\xa9\x09\x47\xba\x47\xf2\x33\xa8\xfa\xab\x5f";
const VHDX_HAS_PARENT: u32 = 1 << 1;
const VHDX_TABLE_BYTES: usize = 64 << 10;

/// Refuses an image that refers to another file, is encrypted, or is damaged in a way that qemu-img overlooks.
pub(super) fn check(file: &File, length: u64, format: Format) -> anyhow::Result<()> {
    let header = read(file, 0, SECTOR_BYTES)?;
    let bytes = |at: usize| field::<8>(&header, at);
    let word = |at: usize| u32::from_be_bytes(field(&header, at));
    let has_backing_file = match format {
        Format::Qcow | Format::Qcow2 => {
            let features = if word(4) >= 3 { u64::from_be_bytes(bytes(72)) } else { 0 };
            ensure!(features & QCOW2_DATA_FILE == 0, "it refers to another file for its data; {MERGE}");
            ensure!(features & QCOW2_CORRUPT == 0, "it is marked as corrupt; see qemu-img check");
            ensure!(
                word(if format == Format::Qcow { 36 } else { 32 }) == 0,
                "it is encrypted; decrypt it with qemu-img convert first"
            );
            ensure!(format == Format::Qcow2 || qcow_tables_end(file, &header)? <= length, "it is truncated");
            bytes(8) != [0; 8]
        }
        Format::Bochs => {
            ensure!(bochs_end(file, &header)? <= length, "it is truncated");
            false
        }
        Format::Vhdx => {
            // qemu-img check counts a part of a sector as a whole one.
            ensure!(length.is_multiple_of(SECTOR_BYTES as u64), "it is truncated");
            check_vhdx(file)?;
            false
        }
        Format::Vdi => {
            ensure!(!VDI_WITH_PARENT.contains(&u32::from_le_bytes(field(&header, 76))), DIFFERENCING);
            false
        }
        Format::Qed => u64::from_le_bytes(bytes(16)) & QED_BACKING_FILE != 0,
        Format::Vmdk => vmdk_has_parent(file, u64::from_le_bytes(bytes(12)), u64::from_le_bytes(bytes(28)))?,
        Format::Vhd => {
            let footer = read(file, length.saturating_sub(SECTOR_BYTES as u64), SECTOR_BYTES)?;
            // Early versions of Virtual PC wrote a footer of 511 bytes.
            ensure!(
                footer.starts_with(VHD_MAGIC) || footer[1..].starts_with(VHD_MAGIC),
                "it is truncated: its footer is missing"
            );
            ensure!(word(60) != VHD_DIFFERENCING, DIFFERENCING);
            false
        }
        // qemu-img opens no other file for these.
        Format::Raw | Format::Parallels | Format::Cloop | Format::Dmg => false,
    };
    ensure!(!has_backing_file, "it refers to another file, its backing file; {MERGE}");
    Ok(())
}

/// Names the two kinds of sound VHDX image that qemu-img refuses without a reason. Damage is left to qemu-img.
fn check_vhdx(file: &File) -> anyhow::Result<()> {
    // Both tables have entries of 32 bytes after a header, each with a GUID and then an offset.
    let entry = |table: u64, header_bytes: usize, guid: &[u8]| {
        let table = read(file, table, VHDX_TABLE_BYTES)?;
        let found = table[header_bytes..].chunks(32).find(|entry| entry.starts_with(guid));
        std::io::Result::Ok(found.map(|entry| u64::from_le_bytes(field(entry, 16))))
    };
    let Some(metadata) = entry(VHDX_REGION_TABLE, 16, VHDX_METADATA)? else { return Ok(()) };
    let word = |guid, at| {
        // An item's offset has 32 bits.
        let Some(item) = entry(metadata, 32, guid)?.map(|offset| offset & u64::from(u32::MAX)) else {
            return Ok(None);
        };
        read(file, metadata.saturating_add(item), 8).map(|item| Some(u32::from_le_bytes(field(&item, at))))
    };
    ensure!(word(VHDX_FILE_PARAMETERS, 4)?.is_none_or(|flags| flags & VHDX_HAS_PARENT == 0), DIFFERENCING);
    ensure!(
        word(VHDX_SECTOR_SIZE, 0)? != Some(4096),
        "it has sectors of 4096 bytes, and qemu-img reads no such vhdx; attach it with Mount-VHD or vhdimount, and import the raw disk"
    );
    Ok(())
}

/// Where the last table of a qcow image of version 1 ends. qemu-img cannot check this format, and takes a missing table for an empty one.
fn qcow_tables_end(file: &File, header: &[u8]) -> anyhow::Result<u64> {
    let [size, first_level] = [24, 40].map(|at| u64::from_be_bytes(field(header, at)));
    let (cluster_bits, table_bits) = (header[32], header[33]);
    ensure!((9..=16).contains(&cluster_bits) && table_bits <= 13, "its header is corrupt");
    let table = read_table(file, first_level, size.div_ceil(1 << (cluster_bits + table_bits)) * 8)?;
    let tables = table.as_chunks().0.iter().map(|entry| u64::from_be_bytes(*entry)).filter(|at| *at != 0);
    Ok(tables
        .map(|at| at.saturating_add(8 << table_bits))
        .fold(first_level.saturating_add(table.len() as u64), u64::max))
}

/// Where the last extent of a bochs image ends. qemu-img can neither check nor map this format.
fn bochs_end(file: &File, header: &[u8]) -> anyhow::Result<u64> {
    let [catalog, entries, bitmap, extent] =
        [68, 72, 76, 80].map(|at| u64::from(u32::from_le_bytes(field(header, at))));
    let table = read_table(file, catalog, entries * 4)?;
    let last = table
        .as_chunks()
        .0
        .iter()
        .map(|entry| u32::from_le_bytes(*entry))
        .filter(|nth| *nth != u32::MAX)
        .max();
    let stride = bitmap.next_multiple_of(512) + extent.next_multiple_of(512);
    Ok(last
        .map_or(0, |last| stride.saturating_mul(u64::from(last) + 1))
        .saturating_add(catalog + entries * 4))
}

fn read_table(file: &File, offset: u64, length: u64) -> anyhow::Result<Vec<u8>> {
    ensure!(length <= TABLE_BYTES_MAX, "its header is corrupt");
    Ok(read(file, offset, usize::try_from(length)?)?)
}

/// qemu-img looks for a parent in the second sector, wherever the header says that the descriptor is.
fn vmdk_has_parent(file: &File, capacity: u64, descriptor_sector: u64) -> anyhow::Result<bool> {
    let mut text = String::new();
    for sector in [1, descriptor_sector] {
        text += &String::from_utf8_lossy(&read(
            file,
            sector.saturating_mul(SECTOR_BYTES as u64),
            VMDK_DESCRIPTOR_BYTES,
        )?);
    }
    // Without a capacity, qemu-img opens the files that the descriptor names.
    if capacity == 0 || !["monolithicSparse", "streamOptimized"].iter().any(|whole| text.contains(whole)) {
        bail!("it is one part of a vmdk that refers to other files; {MERGE}");
    }
    Ok(text.contains("parentFileNameHint"))
}

/// Zeros past the end of the file.
fn read(file: &File, offset: u64, length: usize) -> std::io::Result<Vec<u8>> {
    let (mut bytes, mut filled) = (vec![0; length], 0);
    while filled < length && offset < i64::MAX as u64 / 2 {
        match file.read_at(&mut bytes[filled..], offset + filled as u64)? {
            0 => break,
            count => filled += count,
        }
    }
    Ok(bytes)
}
