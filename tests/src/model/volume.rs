//! A volume as its users may expect it: what each sector may hold, which snapshots there are, and what each of them is.

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::{Name, RequestToken, VolumeId};
use csnap_storage::sim::SECTOR_BYTES;

use super::sector::Sector;
use super::spans::Spans;
use super::stamp::{self, Found, Stamp};

const SECTOR: u64 = SECTOR_BYTES as u64;

/// How far a snapshot is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Life {
    /// Asked for and not answered.
    Asked,
    /// Its create was answered.
    Live,
    /// Whoever asked for it, or for its end, is gone: there or not.
    Unknown,
    /// Its end was asked for.
    Ending,
    /// It is gone.
    Gone,
}

/// A snapshot.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// Its name, as far as its owner knows.
    pub name: Name,
    /// Another name that it may have got.
    pub renamed: Option<Name>,
    /// Names that it had before it got this one, and until when.
    pub former: Vec<(Name, u64)>,
    /// How far it is.
    pub life: Life,
    /// Since when.
    pub since: u64,
    /// Instants whose content it may have.
    instants: Spans,
    /// Its end was forced: its readers may see errors.
    pub forced: bool,
    /// Its end was asked for at some time.
    pub doomed: bool,
}

/// See the module.
#[derive(Debug)]
pub struct Volume {
    /// In every stamp.
    pub tag: u64,
    /// Its name.
    pub name: Name,
    /// Identity, once the server gave it.
    pub id: Option<VolumeId>,
    /// Its chunks lie wherever the server says.
    pub thin: bool,
    /// Bytes, where that is known: somebody may give it another size.
    pub size_bytes: Option<u64>,
    /// The size that it was last asked to grow to, of which its guest may hear late.
    pub grows_to: u64,
    /// Of the largest size that it ever had. What is cut off is zeros, also when it comes back.
    sectors: Vec<Sector>,
    /// What a clone began with.
    of_parent: Vec<Found>,
    dirty: BTreeSet<usize>,
    /// Offset and length of the changes that guests have asked for and not heard of, if there are several guests.
    pub changing: BTreeMap<u64, u64>,
    /// Somebody is at rolling it back to a snapshot, or was, and nobody heard the end of it.
    pub is_rolled_back: bool,
    /// By the token of their create.
    pub snapshots: BTreeMap<RequestToken, Snapshot>,
}

impl Volume {
    /// A new one, all zeros.
    #[must_use]
    pub fn new(now: u64, tag: u64, name: Name, size_bytes: u64) -> Self {
        let count = usize::try_from(size_bytes / SECTOR).expect("simulated volumes are small");
        let (sectors, size_bytes) = (vec![Sector::new(now); count], Some(size_bytes));
        let (id, thin, of_parent, dirty, is_rolled_back, snapshots) = Default::default();
        Self {
            tag,
            name,
            id,
            thin,
            size_bytes,
            grows_to: 0,
            changing: BTreeMap::new(),
            sectors,
            of_parent,
            dirty,
            is_rolled_back,
            snapshots,
        }
    }

    /// A clone that begins with this content.
    #[must_use]
    pub fn clone_with(now: u64, tag: u64, name: Name, content: &[u8]) -> Self {
        let of_parent: Vec<Found> = content.chunks(SECTOR_BYTES).map(stamp::look).collect();
        let first = |found: &Found| if *found == Found::Zeros { Stamp::NEW } else { Stamp::OF_PARENT };
        let sectors = of_parent.iter().map(|found| Sector::holding(now, first(found))).collect();
        let new = Self::new(now, tag, name, content.len() as u64);
        Self { sectors, of_parent, thin: true, ..new }
    }

    /// It is to have so many bytes.
    pub fn reach(&mut self, size_bytes: u64) {
        let count = Self::indexes(0, size_bytes).end.max(self.sectors.len());
        self.sectors.resize(count, Sector::new(0));
    }

    fn indexes(offset: u64, len: u64) -> std::ops::Range<usize> {
        let index = |bytes: u64| usize::try_from(bytes / SECTOR).expect("simulated volumes are small");
        index(offset)..index(offset + len)
    }

    /// What a write puts there.
    #[must_use]
    pub fn content(&self, offset: u64, len: u64, stamp: Stamp) -> Vec<u8> {
        stamp::fill(self.tag, offset / SECTOR, len / SECTOR, stamp)
    }

    /// I/O that changes the range begins.
    pub fn write_begins(&mut self, now: u64, offset: u64, len: u64, stamp: Stamp) {
        for index in Self::indexes(offset, len) {
            self.sectors[index].write_begins(now, stamp);
            self.dirty.insert(index);
        }
    }

    /// It returned, or its process died under it.
    pub fn write_ends(&mut self, now: u64, offset: u64, len: u64, stamp: Stamp, done: bool) {
        for index in Self::indexes(offset, len) {
            self.sectors[index].write_ends(now, stamp, done);
        }
    }

    /// A flush that was asked for at `asked` is acknowledged.
    pub fn flushed(&mut self, asked: u64) {
        let sectors = &mut self.sectors;
        self.dirty.retain(|index| {
            sectors[*index].flushed(asked);
            sectors[*index].is_dirty()
        });
    }

    /// A write with FUA that was asked for at `asked` is acknowledged.
    pub fn written_through(&mut self, asked: u64, offset: u64, len: u64, stamp: Stamp) {
        Self::indexes(offset, len).for_each(|index| self.sectors[index].written_through(asked, stamp));
    }

    /// A sync of the head failed.
    pub fn sync_failed(&mut self, now: u64) {
        self.dirty.iter().for_each(|index| self.sectors[*index].sync_failed(now));
    }

    /// The power was lost.
    pub fn power_lost(&mut self, now: u64) {
        self.dirty.iter().for_each(|index| self.sectors[*index].power_lost(now));
    }

    fn look(&self, index: usize, bytes: &[u8]) -> Result<Found, String> {
        let found = stamp::look(bytes);
        if found != Found::Zeros && self.of_parent.get(index) == Some(&found) {
            return Ok(Found::Stamp { volume: self.tag, sector: index as u64, stamp: Stamp::OF_PARENT });
        }
        match found {
            Found::Stamp { volume, sector, .. } if (volume, sector) != (self.tag, index as u64) => {
                Err(format!("{}: sector {index} holds {found:?}, which is another's", self.name))
            }
            Found::Garbage => Err(format!("{}: sector {index} holds what nobody wrote", self.name)),
            _ => Ok(found),
        }
    }

    /// It is about to be rolled back to a snapshot that holds this; nobody knows when, until it ended.
    pub fn rollback_begins(&mut self, now: u64, content: &[u8]) -> Result<(), String> {
        let mut content = content.chunks(SECTOR_BYTES);
        for index in 0..self.sectors.len() {
            // What it did not have then is zeros, should it ever come back.
            let stamp = match content.next().map(|content| self.look(index, content)).transpose()? {
                Some(Found::Stamp { stamp, .. }) => stamp,
                _ => Stamp::NEW,
            };
            self.sectors[index].rollback_begins(now, stamp);
            self.dirty.insert(index);
        }
        self.is_rolled_back = true;
        Ok(())
    }

    /// It was.
    pub fn rollback_ends(&mut self, now: u64) {
        self.sectors.iter_mut().for_each(|sector| sector.rollback_ends(now));
        self.is_rolled_back = false;
    }

    /// Fails if a guest has seen the pending rollback.
    pub fn check_not_rolled_back(&self) -> Result<(), String> {
        let seen = self.sectors.iter().position(Sector::was_seen_rolled_back);
        seen.map_or(Ok(()), |index| {
            Err(format!("{}: sector {index}: a refused rollback was read", self.name))
        })
    }

    /// It was not, and will not be.
    pub fn rollback_refused(&mut self) {
        self.sectors.iter_mut().for_each(Sector::rollback_refused);
        self.is_rolled_back = false;
    }

    /// A read of the head, between `asked` and `now`.
    pub fn read(&mut self, asked: u64, now: u64, offset: u64, bytes: &[u8]) -> Result<(), String> {
        for (index, content) in (Self::indexes(offset, bytes.len() as u64)).zip(bytes.chunks(SECTOR_BYTES)) {
            let found = self.look(index, content)?;
            let read = self.sectors[index].read(asked, now, found);
            read.map_err(|what| format!("{}: sector {index}: {what}", self.name))?;
        }
        Ok(())
    }

    /// The head as it lies on the medium after a power loss.
    pub fn check_survived(&self, bytes: &[u8]) -> Result<(), String> {
        for (index, content) in bytes.chunks(SECTOR_BYTES).enumerate() {
            let found = self.look(index, content)?;
            if !self.sectors[index].may_survive(found) {
                let survivors = self.sectors[index].survivors();
                return Err(format!(
                    "{}: sector {index} holds {found:?} after a power loss, which may leave {survivors:?}",
                    self.name
                ));
            }
        }
        Ok(())
    }

    /// A snapshot is asked for.
    pub fn snapshot_asked(&mut self, now: u64, token: RequestToken, name: Name) {
        let instants = Spans::one(now, u64::MAX);
        let snapshot = Snapshot {
            name,
            renamed: None,
            former: Vec::new(),
            life: Life::Asked,
            since: now,
            instants,
            forced: false,
            doomed: false,
        };
        self.snapshots.insert(token, snapshot);
    }

    /// It is known to be there by now.
    pub fn snapshot_made(&mut self, now: u64, token: RequestToken) {
        if let Some(snapshot) = self.snapshots.get_mut(&token) {
            snapshot.instants.cut(now);
        }
        self.set_life(now, token, Life::Live);
    }

    /// It was listed: it was made by now, and may be on its way out.
    pub fn snapshot_seen(&mut self, now: u64, token: RequestToken) {
        if let Some(snapshot) = self.snapshots.get_mut(&token) {
            snapshot.instants.cut(now);
        }
    }

    /// It is known to be so from now on.
    pub fn set_life(&mut self, now: u64, token: RequestToken, life: Life) {
        if let Some(snapshot) = self.snapshots.get_mut(&token) {
            (snapshot.life, snapshot.since) = (life, now);
            snapshot.doomed |= life == Life::Ending;
        }
    }

    /// A read of a snapshot: there must be one instant between its create and its OK at which the volume was what all
    /// reads of it so far have seen, with no write under way.
    pub fn read_snapshot(&mut self, token: RequestToken, offset: u64, bytes: &[u8]) -> Result<(), String> {
        let name = self.snapshots[&token].name.clone();
        let mut instants = self.snapshots[&token].instants.clone();
        for (index, content) in (Self::indexes(offset, bytes.len() as u64)).zip(bytes.chunks(SECTOR_BYTES)) {
            let found = self.look(index, content).map_err(|what| format!("snapshot {name}: {what}"))?;
            let bounds = instants.bounds().expect("checked below and at the start");
            let held = self.sectors[index].when_held(found, bounds);
            let left = instants.meet(&held);
            if left.is_empty() {
                return Err(format!(
                    "{}@{name}: sector {index} holds {found:?}, held at {held:?}; the snapshot is of {instants:?}",
                    self.name
                ));
            }
            instants = left;
        }
        self.snapshots.get_mut(&token).expect("looked up above").instants = instants;
        Ok(())
    }

    /// A snapshot by a name that it may have.
    #[must_use]
    pub fn snapshot_named(&self, name: &Name) -> Option<RequestToken> {
        let there = |s: &Snapshot| s.life != Life::Gone && s.may_be_called(name);
        self.snapshots.iter().find(|(_, s)| there(s)).map(|(token, _)| *token)
    }

    /// Checks a list of names that was asked for at `asked`: those known to be there are, those known to be gone are not.
    pub fn check_list(&self, asked: u64, listed: &BTreeSet<Name>) -> Result<(), String> {
        let known = |s: &&Snapshot| s.since < asked;
        for snapshot in self.snapshots.values().filter(known).filter(|s| s.life == Life::Live) {
            if !listed.iter().any(|name| snapshot.may_be_called(name)) {
                return Err(format!("{}@{} is missing from the list", self.name, snapshot.name));
            }
        }
        for name in listed {
            let may_be = |s: &Snapshot| {
                s.may_be_called(name) && (s.life != Life::Gone || s.since >= asked)
                    || s.former.iter().any(|(former, until)| former == name && *until >= asked)
            };
            if !self.snapshots.values().any(may_be) {
                return Err(format!("{}@{name} is listed, but is gone or was never made", self.name));
            }
        }
        Ok(())
    }
}

impl Snapshot {
    /// Instants whose content it may have, as far as it was read.
    #[must_use]
    pub fn instants(&self) -> &Spans {
        &self.instants
    }

    fn may_be_called(&self, name: &Name) -> bool {
        // One that was deleted, and has clones, is called something else.
        let is_doomed = |own: &Name| self.doomed && name.as_str().starts_with(&format!("{own}.deleted-"));
        let is_it = |own: &Name| own == name || is_doomed(own);
        is_it(&self.name) || self.renamed.as_ref().is_some_and(is_it)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_holds_what_its_parent_did_until_it_is_written() {
        let name = |name: &str| Name::new(name).expect("a name");
        let old = stamp::fill(1, 0, 1, Stamp::new(7, false));
        let begun = [&old[..], &[0; SECTOR_BYTES]].concat();
        let mut clone = Volume::clone_with(10, 2, name("c"), &begun);
        assert_eq!(clone.read(11, 12, 0, &begun), Ok(()));
        assert!(clone.read(13, 14, 0, &[0; SECTOR_BYTES]).is_err(), "it is lost");
        assert!(clone.read(13, 14, SECTOR, &stamp::fill(1, 1, 1, Stamp::new(7, false))).is_err());
        let stamp = Stamp::new(8, true);
        clone.write_begins(20, 0, SECTOR, stamp);
        clone.write_ends(21, 0, SECTOR, stamp, true);
        assert_eq!(clone.read(22, 23, 0, &[0; SECTOR_BYTES]), Ok(()));
        assert!(clone.read(24, 25, 0, &old).is_err(), "it came back");
    }

    #[test]
    fn a_list_has_any_name_that_a_snapshot_had_since_it_was_asked_for() {
        let name = |name: &str| Name::new(name).expect("a name");
        let mut volume = Volume::new(0, 0, name("v"), SECTOR);
        let token = RequestToken([1; 16]);
        volume.snapshot_asked(1, token, name("c"));
        volume.snapshot_made(2, token);
        let snapshot = volume.snapshots.get_mut(&token).expect("just made");
        (snapshot.former, snapshot.since) = (vec![(name("a"), 10), (name("b"), 20)], 20);
        for (asked, listed, right) in [
            (5, "a", true),
            (5, "b", true),
            (15, "a", false),
            (15, "b", true),
            (25, "b", false),
            (25, "c", true),
        ] {
            let verdict = volume.check_list(asked, &BTreeSet::from([name(listed)]));
            assert_eq!(verdict.is_ok(), right, "{listed}, asked for at {asked}: {verdict:?}");
        }
    }
}
