//! Reads a checksum file by pages, whether a page is stored by itself or in its group's [list](csnap_proto::sums::list_of).

use bytes::Bytes;
use csnap_proto::sums::{PAGE_BYTES, Pages, Summer, list_of};

use crate::{Result, Storage};

const PAGE: u64 = PAGE_BYTES as u64;

/// The checksums of a layer or an arena. It remembers the last list, so it must not outlive a change of the file.
pub struct Checksums<'a, S: Storage> {
    storage: &'a S,
    file: &'a S::File,
    /// Where the first page is in the file.
    start: u64,
    summer: Summer,
    last_list: Option<(u64, Option<Pages>)>,
}

impl<'a, S: Storage> Checksums<'a, S> {
    /// The checksums that `file` has from byte `start` on.
    pub fn new(storage: &'a S, file: &'a S::File, start: u64, summer: Summer) -> Self {
        Self { storage, file, start, summer, last_list: None }
    }

    /// A whole page, as it would be stored by itself. It may be corrupt, or zeros.
    ///
    /// # Errors
    /// Those of the storage.
    pub async fn page(&mut self, number: u64) -> Result<Vec<u8>> {
        let (summer, mut own) = (self.summer, self.read(number).await?.to_vec());
        own.resize(PAGE_BYTES, 0);
        if summer.may_accuse(number, &own) {
            return Ok(own);
        }
        if number == list_of(number) {
            self.last_list = Some((number, summer.listed(number, &own)));
        }
        Ok(match self.list(number).await? {
            Some(listed) => summer.page(number, listed.get(&number).map_or(&[], Vec::as_slice)),
            None => own,
        })
    }

    /// The first page from `number` on that may have checksums.
    ///
    /// # Errors
    /// Those of the storage.
    pub async fn next_page(&mut self, number: u64) -> Result<Option<u64>> {
        let stored = self.storage.next_data(self.file, self.start + number * PAGE).await?;
        let stored = stored.map(|at| (at - self.start) / PAGE);
        if stored == Some(number) || number == list_of(number) {
            return Ok(stored);
        }
        let listed = self.list(number).await?.and_then(|listed| Some(*listed.range(number..).next()?.0));
        Ok(stored.into_iter().chain(listed).min())
    }

    async fn list(&mut self, number: u64) -> Result<Option<&Pages>> {
        let list = list_of(number);
        if self.summer.has_holes() && self.last_list.as_ref().is_none_or(|(last, _)| *last != list) {
            self.last_list = Some((list, self.summer.listed(list, &self.read(list).await?)));
        }
        Ok(self.last_list.as_ref().and_then(|(_, listed)| listed.as_ref()))
    }

    async fn read(&self, number: u64) -> Result<Bytes> {
        self.storage.read(self.file, self.start + number * PAGE, PAGE_BYTES).await
    }
}
