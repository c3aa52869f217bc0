//! What a file is, by its first bytes and its last sector.

use std::fmt;
use std::str::FromStr;

use crate::error::{Error, fail};

/// Bytes at the start that are looked at.
pub(super) const HEAD_BYTES: usize = 64 << 10;

pub(super) const SECTOR_BYTES: usize = 512;

/// Begins the footer of every VHD, and the header of a dynamic one.
pub(super) const VHD_MAGIC: &[u8] = b"conectix";

/// Begins the sector that follows the disk in a salvaged image of an encrypted volume.
pub(super) const CIPHERTEXT_MAGIC: &[u8] =
    b"csnap: the sectors before this one are encrypted with aes-xts-plain64\n";

/// The format of a disk image. It is parsed from, and displayed as, its name in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Format {
    /// The bytes of the disk.
    Raw,
    /// QEMU.
    Qcow2,
    /// VMware.
    Vmdk,
    /// Virtual PC and Azure. Also parsed from `vpc`.
    Vhd,
    /// Hyper-V.
    Vhdx,
    /// VirtualBox.
    Vdi,
    /// The predecessor of qcow2.
    Qcow,
    /// QEMU Enhanced Disk.
    Qed,
    /// Parallels.
    Parallels,
    /// Bochs.
    Bochs,
    /// A compressed loop image.
    Cloop,
    /// Apple.
    Dmg,
}

impl Format {
    /// Every format, with its name.
    pub const ALL: &[(Self, &str)] = &[
        (Self::Raw, "raw"),
        (Self::Qcow2, "qcow2"),
        (Self::Vmdk, "vmdk"),
        (Self::Vhd, "vhd"),
        (Self::Vhdx, "vhdx"),
        (Self::Vdi, "vdi"),
        (Self::Qcow, "qcow"),
        (Self::Qed, "qed"),
        (Self::Parallels, "parallels"),
        (Self::Bochs, "bochs"),
        (Self::Cloop, "cloop"),
        (Self::Dmg, "dmg"),
    ];

    /// The name that qemu-img has for it.
    pub(super) fn driver(self) -> String {
        if self == Self::Vhd { "vpc".to_owned() } else { self.to_string() }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::ALL.iter().find(|(format, _)| format == self).expect("every format is listed").1)
    }
}

impl FromStr for Format {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match Self::ALL.iter().find(|(format, name)| *name == text || format.driver() == text) {
            Some((format, _)) => Ok(*format),
            None => fail!(Invalid, "{text:?} is not a known image format"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Disk(Format),
    /// By this program.
    Compressed(&'static str),
    Other {
        what: &'static str,
        cure: &'static str,
    },
}

const fn archive(what: &'static str) -> Kind {
    Kind::Other { what, cure: "extract the disk image from it" }
}

const fn foreign(what: &'static str) -> Kind {
    Kind::Other { what, cure: "convert it to a raw image with the program that made it" }
}

const fn encrypted(what: &'static str) -> Kind {
    Kind::Other { what, cure: "decrypt it first" }
}

const fn download(what: &'static str) -> Kind {
    Kind::Other { what, cure: "download the image again" }
}

const VMDK_DESCRIPTOR: Kind = Kind::Other {
    what: "a vmdk descriptor, which refers to other files",
    cure: "import its -flat.vmdk file, or merge the files with qemu-img convert",
};

const VMDK_DELTA: Kind =
    Kind::Other { what: "a vmdk snapshot, which needs its parent", cure: "merge them with qemu-img convert" };

const MEMORY: Kind = Kind::Other { what: "the saved memory of a guest", cure: "name the guest's disk" };

/// Offset, magic, and what that means.
const SIGNATURES: &[(usize, &[u8], Kind)] = &[
    (0, b"QFI\xfb\0\0\0\x01", Kind::Disk(Format::Qcow)),
    (0, b"QFI\xfb", Kind::Disk(Format::Qcow2)),
    (0, b"QED\0", Kind::Disk(Format::Qed)),
    (0, b"KDMV", Kind::Disk(Format::Vmdk)),
    (0, b"COWD", VMDK_DELTA),
    (0, b"\xbe\xba\xfe\xca\0\0\0\0", VMDK_DELTA),
    (0, VHD_MAGIC, Kind::Disk(Format::Vhd)),
    (0, b"vhdxfile", Kind::Disk(Format::Vhdx)),
    (64, b"\x7f\x10\xda\xbe", Kind::Disk(Format::Vdi)),
    (0, b"WithoutFreeSpace", Kind::Disk(Format::Parallels)),
    (0, b"WithouFreSpacExt", Kind::Disk(Format::Parallels)),
    (0, b"Bochs Virtual HD Image", Kind::Disk(Format::Bochs)),
    (0, b"#!/bin/sh\n#V2.0 Format\n", Kind::Disk(Format::Cloop)),
    (0, b"\x1f\x8b\x08", Kind::Compressed("gzip")),
    (0, b"\xfd7zXZ\0", Kind::Compressed("xz")),
    (0, b"\x02\x21\x4c\x18", Kind::Compressed("lz4")),
    (0, b"\x28\xb5\x2f\xfd", Kind::Compressed("zstd")),
    // A skippable frame, with which pzstd begins.
    (0, b"\x50\x2a\x4d\x18", Kind::Compressed("zstd")),
    (4, b"1AY&SY", Kind::Compressed("bzip2")),
    (0, b"\x04\x22\x4d\x18", Kind::Compressed("lz4")),
    (0, b"\x89LZO\0", Kind::Compressed("lzop")),
    (0, b"LZIP\x01", Kind::Compressed("lzip")),
    (257, b"ustar", archive("a tar archive (or an OVA)")),
    (0, b"PK\x03\x04", archive("a zip archive")),
    (0, b"7z\xbc\xaf\x27\x1c", archive("a 7z archive")),
    (0, b"Rar!\x1a\x07", archive("a rar archive")),
    (0, b"!<arch>\n", archive("an ar archive")),
    (0, b"070701", archive("a cpio archive")),
    (0, b"070702", archive("a cpio archive")),
    (0, b"070707", archive("a cpio archive")),
    (0, b"VMA\0", archive("a Proxmox backup archive")),
    (0, b"xar!\0\x1c", archive("a xar archive")),
    (0, b"MSCF\0\0\0\0", archive("a cabinet archive")),
    (0, b"MSWIM\0\0\0", archive("a Windows imaging archive (WIM)")),
    (0, b"\x1f\x9d\x90", Kind::Other { what: "a file from compress", cure: "unpack it with gzip -d" }),
    (0, b"shdw\0\0\0", foreign("an Apple sparse image (ASIF)")),
    (0, b"sprs\0\0\0", foreign("an Apple sparse image")),
    (0, b"EVF\t\r\n\xff\0", foreign("an EnCase image (E01)")),
    (0, b"EVF2\r\n\x81\0", foreign("an EnCase image (Ex01)")),
    (0, b"LVF\t\r\n\xff\0", foreign("an EnCase evidence file (L01)")),
    (0, b"AFF10\r\n\0", foreign("a forensic image (AFF)")),
    (0, b"\x3a\xff\x26\xed", foreign("an Android sparse image")),
    (0, b"MComprHD", foreign("a compressed disk of MAME (CHD)")),
    (0, b"partclone-image", foreign("an image of partclone or Clonezilla")),
    (0, b"\0ntfsclone-image", foreign("an image of ntfsclone")),
    (0, b"PaRtImAgE-VoLuMe", foreign("an image of partimage")),
    (0, b"rbd image v2\n", foreign("an export of Ceph RBD in format 2")),
    (0, b"rbd diff v", foreign("a diff of Ceph RBD")),
    (0, b"btrfs-stream\0", foreign("a stream of btrfs send")),
    (8, b"\xac\xcb\xba\xf5\x02\0\0\0", foreign("a stream of zfs send")),
    (0, b"QEVM\0\0\0", MEMORY),
    (0, b"LibvirtQemud", MEMORY),
    (0, b"encrcdsa", encrypted("an encrypted Apple image")),
    (0, b"age-encryption.org/", encrypted("a file that age has encrypted")),
    (0, b"Salted__", encrypted("a file that OpenSSL has encrypted")),
    (0, b"-----BEGIN PGP MESSAGE", encrypted("a file that PGP has encrypted")),
    (0, b"csnapsnd", Kind::Other { what: "a stream of csnap send", cure: "pipe it to csnap receive" }),
    (0, b"<?xml ", Kind::Other { what: "an XML file", cure: "name the disk image that it describes" }),
    (0, b"<!DOCTYPE ", download("a web page")),
    (0, b"<!doctype ", download("a web page")),
    (0, b"<html", download("a web page")),
    (0, b"version https://git-lfs", download("a Git LFS pointer")),
];

/// `tail` is empty if it is not known. A fixed VHD counts as raw: it is a raw image and a footer.
pub(super) fn kind(head: &[u8], tail: &[u8]) -> Kind {
    if is_dmg(tail) {
        return Kind::Disk(Format::Dmg);
    }
    let matches = |(at, magic, _): &&(usize, &[u8], Kind)| {
        head.get(*at..).is_some_and(|bytes| bytes.starts_with(magic))
    };
    let text =
        head.split(|byte| *byte == 0).next().and_then(|text| str::from_utf8(text).ok()).unwrap_or_default();
    match SIGNATURES.iter().find(matches) {
        Some((.., kind)) => *kind,
        None if text.contains("createType") => VMDK_DESCRIPTOR,
        None if text.len() == head.len() && serde_json::from_str::<serde_json::Map<_, _>>(text).is_ok() => {
            download("JSON text")
        }
        None if is_lzma(head) => Kind::Compressed("lzma"),
        None if is_old_tar(head) => archive("a tar archive"),
        None if is_binary_cpio(head) => archive("a cpio archive"),
        None => Kind::Disk(Format::Raw),
    }
}

/// The usual properties, and a dictionary whose size is a power of two.
fn is_lzma(head: &[u8]) -> bool {
    head.starts_with(b"\x5d\0") && u32::from_le_bytes(field(head, 1)).is_power_of_two()
}

/// A header without a magic number, known by its checksum.
fn is_old_tar(head: &[u8]) -> bool {
    let mut header: [u8; SECTOR_BYTES] = field(head, 0);
    let stated = String::from_utf8_lossy(&header[148..156]).trim_matches([' ', '\0']).to_owned();
    header[148..156].fill(b' ');
    u32::from_str_radix(&stated, 8) == Ok(header.iter().map(|byte| u32::from(*byte)).sum())
}

/// A magic number of two bytes, and a file name of the stated length.
fn is_binary_cpio(head: &[u8]) -> bool {
    let name_bytes = usize::from(u16::from_le_bytes(field(head, 20)));
    head.starts_with(b"\xc7\x71")
        && name_bytes > 1
        && head.iter().skip(26).position(|byte| *byte == 0) == Some(name_bytes - 1)
}

pub(super) fn is_dmg(tail: &[u8]) -> bool {
    tail.starts_with(b"koly\0\0\0\x04")
}

/// Zeros where `bytes` is too short.
pub(super) fn field<const BYTES: usize>(bytes: &[u8], at: usize) -> [u8; BYTES] {
    bytes.get(at..).and_then(<[u8]>::first_chunk).copied().unwrap_or([0; BYTES])
}
