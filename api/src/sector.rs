//! The logical sector size of a volume. A partition table counts in sectors, so a guest with another size finds no partitions.
//!
//! The size is a label, which every clone, copy, stream and backup of the volume gets too.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use csnap_proto::Target;
use csnap_proto::message::label::{
    Labels, ObjectId, SECTOR, SECTOR_BYTES_DEFAULT, is_sector_size, sector_bytes,
};

use crate::cluster::Cluster;
use crate::error::{Result, fail};
use crate::label;
use crate::session::Session;

/// The signature of a GPT header, which lies in the second sector.
const GPT: &[u8] = b"EFI PART";

/// The start of a disk that [`detect`] needs, in bytes.
pub(crate) const DETECT_BYTES: usize = 8192;

impl Cluster {
    /// The logical sector size of a volume or snapshot: 512 or 4096 bytes. Give a guest a disk with this size.
    pub async fn sector_bytes(&self, target: &Target) -> Result<u32> {
        let mut session = self.session().await?;
        let found = of(&mut session, target).await;
        Ok(session.finish(found).await?.unwrap_or(SECTOR_BYTES_DEFAULT))
    }
}

/// `None` is the default.
pub(crate) async fn of(session: &mut Session, target: &Target) -> anyhow::Result<Option<u32>> {
    let id = match target.snapshot {
        Some(_) => session.snapshot(target).await.map(|found| (found.volume, Some(found.epoch)))?,
        None => (session.volume(&target.volume).await?.id, None),
    };
    of_object(session, id).await
}

pub(crate) async fn of_object(session: &mut Session, id: ObjectId) -> anyhow::Result<Option<u32>> {
    match sector_bytes(&label::of(session, (id.0, None)).await?) {
        None if id.1.is_some() => Ok(sector_bytes(&label::of(session, id).await?)),
        found => Ok(found),
    }
}

/// The sector size that the GPT at the `start` of a disk was written for, unless that is the default.
pub(crate) fn detect(start: &[u8]) -> Option<u32> {
    let has_gpt_at = |offset: usize| start.get(offset..).is_some_and(|rest| rest.starts_with(GPT));
    (has_gpt_at(4096) && !has_gpt_at(512)).then_some(4096)
}

/// The same for a file. A device without a GPT states its sector size itself.
pub(crate) fn of_origin(path: &Path) -> anyhow::Result<Option<u32>> {
    let (file, mut start) = (File::open(path)?, Vec::new());
    (&file).take(DETECT_BYTES as u64).read_to_end(&mut start)?;
    let of_device = || rustix::fs::ioctl_blksszget(&file).ok().filter(|bytes| is_sector_size(*bytes));
    Ok(detect(&start).or_else(of_device))
}

/// The label for a new volume of `size_bytes`, if it needs one.
pub(crate) fn label_for(bytes: Option<u32>, size_bytes: u64) -> anyhow::Result<Labels> {
    let Some(bytes) = bytes.filter(|bytes| *bytes != SECTOR_BYTES_DEFAULT) else { return Ok(Labels::new()) };
    if !is_sector_size(bytes) {
        fail!(Invalid, "the sector size must be 512 or 4096 bytes, not {bytes}");
    }
    check_size(Some(bytes), size_bytes)?;
    Ok([(SECTOR.to_owned(), bytes.to_string())].into())
}

/// A volume with large sectors has only whole ones.
pub(crate) fn check_size(bytes: Option<u32>, size_bytes: u64) -> anyhow::Result<()> {
    match bytes {
        Some(bytes) if !size_bytes.is_multiple_of(bytes.into()) => fail!(
            Invalid,
            "the volume has sectors of {bytes} bytes, so its size cannot be {size_bytes} bytes; give --size {}B",
            size_bytes.next_multiple_of(bytes.into())
        ),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gpt_in_the_second_large_sector_means_large_sectors() {
        let disk = |offsets: &[usize]| {
            let mut start = vec![0; DETECT_BYTES];
            offsets.iter().for_each(|at| start[*at..][..GPT.len()].copy_from_slice(GPT));
            detect(&start)
        };
        assert_eq!(
            [disk(&[]), disk(&[512]), disk(&[4096]), disk(&[512, 4096])],
            [None, None, Some(4096), None]
        );
        assert_eq!(detect(&[0; 100]), None);
    }
}
