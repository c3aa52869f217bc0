//! Sums: what content that nobody changes any more held when it came to rest.
//!
//! Whoever reads such content reads its sums, too, and so never takes for data what a medium made of it. There is one for every block of
//! 4 KiB: the CRC-32C of where it lies, and of its bytes. So content that the medium put elsewhere does not pass for that of another
//! block. They are in pages of 4 KiB, each a CRC-32C of the page and 1023 sums: a page that the medium damaged accuses nobody.
//!
//! - **Layers** of a thin volume are at rest once their epoch is over. Then the server reads them, and puts the sums into a file beside
//!   each. Zeros have the sum 0: where a layer has a hole the file has one, too. Nearly empty pages share a [list](list_of).
//! - **Arenas** of the store have them behind their blocks, in the same file, put there with the content. A sum of 0 says nothing.

mod list;

pub use self::list::{Pages, list_of};
use crate::blob::is_zero;
use crate::ids::Term;
use crate::limits::{ARENA_BYTES, CHUNK_BYTES_MIN};
use crate::units::{BLOCKS_PER_ARENA, Layer};

/// What one sum is about, bytes.
pub const BLOCK_BYTES: usize = 4096;

/// Bytes of a page of the file.
pub const PAGE_BYTES: usize = 4096;

/// Sums of one page.
pub const SUMS_PER_PAGE: u64 = 1023;

/// What one page is about, bytes.
pub const COVERED_BYTES: u64 = SUMS_PER_PAGE * BLOCK_BYTES as u64;

/// Where the sums of an arena begin, bytes from its start.
pub const ARENA_SUMS_AT: u64 = ARENA_BYTES;

/// Size of an arena with its sums, bytes. A smaller one is of a server that knew none.
pub const SUMMED_ARENA_BYTES: u64 =
    ARENA_SUMS_AT + (BLOCKS_PER_ARENA as u64).div_ceil(SUMS_PER_PAGE) * PAGE_BYTES as u64;

const SUM_BYTES: usize = 4;

/// A page that does not fit its CRC is read again so many times.
const PAGE_READS: u32 = 3;

// Arenas are numbered in these blocks.
const _: () = assert!(BLOCK_BYTES as u64 == CHUNK_BYTES_MIN);

/// What stored checksums say about some blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// All blocks match.
    Sound,
    /// The number of the first bad block.
    Damaged(u64),
    /// The checksums are missing or corrupt.
    Unverified,
}

/// Makes and compares the sums of one layer or arena.
#[derive(Clone, Copy, Debug)]
pub struct Summer {
    place: u32,
    /// Zeros have the sum 0; otherwise that says nothing.
    has_holes: bool,
}

impl Summer {
    /// Of a layer.
    #[must_use]
    pub fn of_layer(layer: Layer) -> Self {
        Self { place: crc_of([0, layer.volume.0, layer.epoch.0]), has_holes: true }
    }

    /// Of an arena of the store.
    #[must_use]
    pub fn of_arena(term: Term, arena: u32) -> Self {
        Self { place: crc_of([1, term.0, arena.into()]), has_holes: false }
    }

    /// The sum of a block.
    ///
    /// # Panics
    /// If `bytes` are not a whole one.
    #[must_use]
    pub fn sum(self, block: u64, bytes: &[u8]) -> u32 {
        assert_eq!(bytes.len(), BLOCK_BYTES, "a sum is of a whole block");
        if self.has_holes && is_zero(bytes) {
            return 0;
        }
        crc32c::crc32c_append(self.seed(block), bytes).max(1)
    }

    /// Whether zeros, and so holes, have the sum 0.
    #[must_use]
    pub fn has_holes(self) -> bool {
        self.has_holes
    }

    /// Whether a sum says nothing.
    #[must_use]
    pub fn is_silent(self, sum: u32) -> bool {
        sum == 0 && !self.has_holes
    }

    /// Page `number` of the file, of blocks that have these sums; the others are zeros.
    ///
    /// # Panics
    /// If there are more sums than fit.
    #[must_use]
    pub fn page(self, number: u64, sums: &[u32]) -> Vec<u8> {
        let mut page = vec![0; PAGE_BYTES];
        let (crc, rest) = page.split_at_mut(SUM_BYTES);
        for (place, sum) in rest.chunks_exact_mut(SUM_BYTES).zip(sums) {
            place.copy_from_slice(&sum.to_le_bytes());
        }
        assert!(sums.len() as u64 <= SUMS_PER_PAGE, "a page has 1023 sums");
        if !is_zero(rest) {
            crc.copy_from_slice(&self.page_crc(number, rest).to_le_bytes());
        }
        page
    }

    /// Whether a page is evidence against content that differs: it is as it was written. One of zeros is none, for it may be lost.
    #[must_use]
    pub fn may_accuse(self, number: u64, page: &[u8]) -> bool {
        let Some((crc, rest)) = page.split_first_chunk() else { return false };
        page.len() == PAGE_BYTES && !is_zero(rest) && u32::from_le_bytes(*crc) == self.page_crc(number, rest)
    }

    /// The sums of the whole blocks in `content`, which begins at block `first`.
    #[must_use]
    pub fn sums(self, first: u64, content: &[u8]) -> Vec<u32> {
        (first..)
            .zip(content.as_chunks::<BLOCK_BYTES>().0)
            .map(|(block, bytes)| self.sum(block, bytes))
            .collect()
    }

    /// Compares `sums` of the blocks from `first` on with the stored ones.
    /// `read` fills a buffer of zeros with stored sums, from so many bytes after the start of the first page. It stays within a page.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn judge<E>(
        self,
        first: u64,
        sums: &[u32],
        read: impl Fn(u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<Verdict, E> {
        let (mut block, mut rest, mut verdict) = (first, sums, Verdict::Sound);
        while !rest.is_empty() {
            let (number, at) = place_of(block);
            let (now, later) = rest.split_at(rest.len().min((PAGE_BYTES - at) / SUM_BYTES));
            let mut known = [0; PAGE_BYTES];
            let known = &mut known[..now.len() * SUM_BYTES];
            read(number * PAGE_BYTES as u64 + at as u64, known)?;
            let matches = self.first_mismatch(now, known).is_none();
            // Lost blocks read as zeros, and so does a page that is in a list.
            if !matches || (self.has_holes && is_zero(known)) {
                match self.intact_page(number, &read)?.map(|page| self.first_mismatch(now, &page[at..])) {
                    Some(Some(nth)) => return Ok(Verdict::Damaged(block + nth as u64)),
                    None if !matches && now.iter().any(|sum| *sum != 0) => verdict = Verdict::Unverified,
                    _ => {}
                }
            }
            (block, rest) = (block + now.len() as u64, later);
        }
        Ok(verdict)
    }

    fn first_mismatch(self, sums: &[u32], stored: &[u8]) -> Option<usize> {
        sums.iter().zip(parse(stored)).position(|(sum, stored)| !self.is_silent(stored) && *sum != stored)
    }

    /// The page, from its own place or from its group's list.
    fn intact_page<E>(
        self,
        number: u64,
        read: &impl Fn(u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<Option<Vec<u8>>, E> {
        let read_page = |number| {
            let mut page = vec![0; PAGE_BYTES];
            read(number * PAGE_BYTES as u64, &mut page).map(|()| page)
        };
        // In an arena, a server may be writing other sums beside these.
        for _ in 0..if self.has_holes { 1 } else { PAGE_READS } {
            let page = read_page(number)?;
            if self.may_accuse(number, &page) {
                return Ok(Some(page));
            }
        }
        if !self.has_holes {
            return Ok(None);
        }
        let list = list_of(number);
        Ok(self.listed_page(number, &read_page(list)?).map(|sums| self.page(number, &sums)))
    }

    fn page_crc(self, number: u64, rest: &[u8]) -> u32 {
        crc32c::crc32c_append(self.seed(number), rest).max(1)
    }

    /// Two places of one file have different ones.
    fn seed(self, number: u64) -> u32 {
        crc32c::crc32c_append(self.place, &number.to_le_bytes())
    }
}

fn crc_of(place: [u64; 3]) -> u32 {
    place.iter().fold(0, |crc, number| crc32c::crc32c_append(crc, &number.to_le_bytes()))
}

/// Page and place in it, bytes from its start, of a block's sum.
#[must_use]
pub fn place_of(block: u64) -> (u64, usize) {
    let nth = usize::try_from(block % SUMS_PER_PAGE).expect("below 1023");
    (block / SUMS_PER_PAGE, SUM_BYTES + nth * SUM_BYTES)
}

/// All sums of a page.
pub fn sums_in(page: &[u8]) -> impl Iterator<Item = u32> {
    parse(page.get(SUM_BYTES..).unwrap_or_default())
}

/// Reads sums that stand one after another.
fn parse(bytes: &[u8]) -> impl Iterator<Item = u32> {
    bytes.as_chunks().0.iter().map(|sum| u32::from_le_bytes(*sum))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, VolumeId};

    fn summer(epoch: u64) -> Summer {
        Summer::of_layer(Layer { volume: VolumeId(7), epoch: Epoch(epoch) })
    }

    #[test]
    fn equal_content_elsewhere_has_another_sum() {
        let block = [3; BLOCK_BYTES];
        let sums: Vec<u32> = (0..3).flat_map(|e| (0..100).map(move |b| summer(e).sum(b, &block))).collect();
        let distinct: std::collections::BTreeSet<_> = sums.iter().collect();
        assert_eq!(distinct.len(), sums.len());
        assert_eq!(summer(1).sum(9, &[0; BLOCK_BYTES]), 0);
        let arena = Summer::of_arena(Term(7), 1);
        assert!(!sums.contains(&arena.sum(0, &block)) && arena.sum(9, &[0; BLOCK_BYTES]) != 0);
        assert!(arena.is_silent(0) && !summer(1).is_silent(0), "only holes are known by 0");
    }

    #[test]
    fn a_page_says_what_it_was_given_and_whether_it_is_whole() {
        let sums: Vec<u32> = (5..1028).collect();
        let page = summer(2).page(4, &sums);
        for block in [4 * SUMS_PER_PAGE, 5 * SUMS_PER_PAGE - 1] {
            let (number, at) = place_of(block);
            assert_eq!(number, 4);
            assert_eq!(parse(&page[at..][..4]).next(), Some(sums[(block % SUMS_PER_PAGE) as usize]));
        }
        assert!(summer(2).may_accuse(4, &page));
        assert!(!summer(2).may_accuse(5, &page) && !summer(1).may_accuse(4, &page));
        for at in [0, 3, 4, 4095] {
            let mut damaged = page.clone();
            damaged[at] ^= 1;
            assert!(!summer(2).may_accuse(4, &damaged), "byte {at}");
        }
        assert_eq!(summer(2).page(4, &[0; 3]), [0; PAGE_BYTES]);
        assert!(!summer(2).may_accuse(0, &[0; PAGE_BYTES]) && !summer(2).may_accuse(0, &[]));
    }
}
