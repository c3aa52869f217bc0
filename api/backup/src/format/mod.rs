//! Version 1 of the format. A record lists snapshots, each has an index, the index locates the map of each region, and a map locates
//! the frames that hold the region's blocks. Maps and frames lie in packs.
//!
//! Every decoder takes bytes from outside, and returns `None` unless its result is safe to use.

mod blob;
mod config;
mod frame;
mod index;
mod map;
mod name;
mod record;
mod roster;

use std::io::Read;

pub use self::blob::Key;
pub(crate) use self::blob::{Sealer, length_of_first};
pub(crate) use self::config::Config;
pub use self::config::{lock, unlock};
pub(crate) use self::frame::Frame;
pub(crate) use self::index::{Index, Place, Usage};
pub(crate) use self::map::Map;
pub use self::name::{BackupId, Token};
pub(crate) use self::name::{IndexName, PackId, Stage, folder};
pub use self::record::{Image, Record};
pub(crate) use self::roster::Roster;

/// The unit of change.
pub const BLOCK_BYTES: usize = 4096;
pub(crate) const BLOCK: u64 = BLOCK_BYTES as u64;

/// The blocks that one map describes.
pub(crate) const REGION_BLOCKS: u16 = 16384;

/// 64 MiB.
pub const REGION_BYTES: u64 = REGION_BLOCKS as u64 * BLOCK;

pub(crate) const FRAME_BLOCKS_MAX: usize = 64;

/// No frame or map is larger, whether compressed or not.
pub(crate) const BLOB_BYTES_MAX: u32 = 1 << 20;

/// No object is larger, whether compressed or not. The index of 100 TiB of data fits.
pub(crate) const OBJECT_BYTES_MAX: u32 = 256 << 20;

pub(crate) fn compress(plain: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(plain, zstd::DEFAULT_COMPRESSION_LEVEL).expect("the buffer fits any result")
}

/// Allocates as the data comes, so a false length costs nothing.
pub(crate) fn decompress(packed: &[u8], bytes_max: u32) -> Option<Vec<u8>> {
    let length = zstd::zstd_safe::get_frame_content_size(packed).ok()??;
    if length > bytes_max.into() {
        return None;
    }
    if length <= BLOB_BYTES_MAX.into() {
        return zstd::bulk::decompress(packed, length.try_into().ok()?).ok();
    }
    let mut plain = Vec::new();
    zstd::Decoder::with_buffer(packed).ok()?.take(length).read_to_end(&mut plain).ok()?;
    Some(plain)
}

/// For the fuzzer, which could not forge a tag or a checksum: decodes `bytes` in every way, and uses what is accepted.
#[doc(hidden)]
pub fn decode_as_anything(bytes: &[u8]) {
    let _ = Key { secret: [0; 32], encrypted: bytes.len().is_multiple_of(2) }.of_object("").open(0, bytes);
    let _ = Config::decode(&[bytes, format!("\n{}\n", blake3::hash(bytes)).as_bytes()].concat())
        .map(|it| it.unlock(None));
    let _ = (
        Config::decode(bytes),
        Record::decode(bytes),
        Roster::decode(bytes),
        decompress(bytes, 2 * BLOB_BYTES_MAX),
    );
    let _ = str::from_utf8(bytes).map(|name| (IndexName::parse(name), PackId::parse(name)));
    let _ = Frame::decode(bytes.to_vec()).map(|frame| frame.block(0).is_some());
    let _ =
        Index::decode(bytes).map(|index| index.packs.keys().flat_map(|pack| index.regions_of(*pack)).count());
    let _ = Map::decode(bytes).map(|map| map.without(|pack| pack.number == 0).locate(0..REGION_BLOCKS));
}

/// A count or length that the format's limits keep small.
pub(crate) fn narrow<T: TryFrom<W>, W>(wide: W) -> T {
    T::try_from(wide).unwrap_or_else(|_| panic!("a number exceeds the format's limits"))
}
