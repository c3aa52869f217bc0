//! The judge: what users may expect of volumes and snapshots, and what nobody may ever see of servers.
//!
//! - [`stamp`]: every sector says which write it is; [`sector`]: what a sector may hold, now and after a power loss;
//! - [`spans`]: sets of instants; a snapshot is *exact*: all its reads agree on one instant between its create and its OK;
//! - [`volume`]: a volume with its snapshots; [`terms`]: what servers acted upon, and what their successors have;
//! - [`group`]: the lockds, and who led; [`mutex`]: a register that refuses old terms.

pub mod group;
pub mod mutex;
pub mod sector;
pub mod spans;
pub mod stamp;
pub mod stores;
pub mod terms;
pub mod volume;

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::message::volume::Base;
use csnap_proto::{Name, RequestToken};

use self::spans::Spans;

pub use group::Group;
pub use mutex::Mutex;
pub use stamp::Stamp;
pub use terms::Terms;
pub use volume::{Life, Snapshot, Volume};

/// See the module.
#[derive(Debug, Default)]
pub struct Model {
    /// Volumes, in the order in which they were made.
    pub volumes: Vec<Volume>,
    /// What in-place snapshots held when they got a clone. Simulated clones read it here: how snapshots are read, readers show.
    pub bases: BTreeMap<Base, Vec<u8>>,
    /// Servers.
    pub terms: Terms,
    writes: u64,
}

impl Model {
    /// A new write.
    pub fn stamp(&mut self, zeros: bool) -> Stamp {
        self.writes += 1;
        Stamp::new(self.writes, zeros)
    }

    /// A volume by name.
    #[must_use]
    pub fn volume_named(&self, name: &Name) -> Option<usize> {
        self.volumes.iter().position(|volume| volume.name == *name)
    }

    /// The volume whose head lies at this path of the pool.
    #[must_use]
    pub fn volume_of_head(&self, path: &str) -> Option<usize> {
        let file = path.rsplit_once('/').map_or(path, |(_, file)| file);
        // Layers are named after the head that they are beside.
        let file = file.split_once('.').map_or(file, |(head, _)| head);
        let is_its = |volume: &Volume| volume.id.is_some_and(|id| id.file_name() == file);
        if path.starts_with("head/") { self.volumes.iter().position(is_its) } else { None }
    }

    /// A read of a snapshot. Those that were made together are of one instant: there must be one at which every volume was
    /// what all reads of its snapshot have seen.
    ///
    /// # Errors
    /// What cannot have been read.
    pub fn read_snapshot(
        &mut self,
        volume: usize,
        token: RequestToken,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), String> {
        self.volumes[volume].read_snapshot(token, offset, bytes)?;
        let together = self.volumes.iter().filter_map(|volume| volume.snapshots.get(&token));
        let common =
            together.clone().fold(Spans::one(0, u64::MAX), |common, one| common.meet(one.instants()));
        if common.is_empty() {
            let instants: Vec<_> = together.map(|one| (one.name.to_string(), one.instants())).collect();
            return Err(format!("snapshots that were made together are of different instants: {instants:?}"));
        }
        Ok(())
    }

    /// Of snapshots that were made together all are there, but for those whose end was asked for. `there` has the tokens of
    /// each volume's.
    ///
    /// # Errors
    /// One that is missing.
    pub fn check_together(&self, there: &[BTreeSet<RequestToken>]) -> Result<(), String> {
        for token in there.iter().flatten() {
            for (volume, there) in self.volumes.iter().zip(there) {
                let one = volume.snapshots.get(token).filter(|one| !one.doomed && !there.contains(token));
                if let Some(one) = one {
                    let missing = format!("{}@{}", volume.name, one.name);
                    return Err(format!("{missing} is missing, and another that was made with it is there"));
                }
            }
        }
        Ok(())
    }

    /// The power was lost.
    pub fn power_lost(&mut self, now: u64) {
        self.volumes.iter_mut().for_each(|volume| volume.power_lost(now));
    }
}

#[cfg(test)]
mod tests {
    use csnap_storage::sim::SECTOR_BYTES;

    use super::*;

    const SECTOR: u64 = SECTOR_BYTES as u64;

    /// Two volumes are written one after the other, and snapshotted together; what the snapshots are found to hold.
    fn read_together(first_is_new: bool, second_is_new: bool) -> Result<(), String> {
        let mut model = Model::default();
        let token = RequestToken([1; 16]);
        for tag in [1, 2] {
            let name = Name::new(format!("v{tag}")).expect("a name");
            model.volumes.push(Volume::new(0, tag, name.clone(), SECTOR));
            model.volumes.last_mut().expect("just made").snapshot_asked(1, token, name);
        }
        let mut content = Vec::new();
        for (volume, at) in [(0, 10), (1, 20)] {
            let stamp = model.stamp(false);
            let of = &mut model.volumes[volume];
            of.write_begins(at, 0, SECTOR, stamp);
            of.write_ends(at + 1, 0, SECTOR, stamp, true);
            content.push([vec![0; SECTOR_BYTES], of.content(0, SECTOR, stamp)]);
        }
        for (volume, is_new) in [(0, first_is_new), (1, second_is_new)] {
            model.volumes[volume].snapshot_made(30, token);
            model.read_snapshot(volume, token, 0, &content[volume][usize::from(is_new)])?;
        }
        Ok(())
    }

    #[test]
    fn snapshots_that_were_made_together_are_of_one_instant() {
        assert_eq!(read_together(false, false), Ok(()));
        assert_eq!(read_together(true, false), Ok(()));
        assert_eq!(read_together(true, true), Ok(()));
        assert!(read_together(false, true).is_err_and(|what| what.contains("different instants")));
    }
}
