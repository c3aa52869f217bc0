//! A branch as the bytes of a page.
//!
//! They begin with 0 and the number of leaves; then come the key under which each leaf is filed, as the way from the one before, and
//! its length in bytes; then the leaves. So whoever looks for one entry finds its leaf without going through the others. Pages of earlier
//! servers have only the leaves: those begin with how many entries there are, which is never 0.

use bytes::Bytes;

use super::branch::{Branch, ENTRIES_MAX, Filed};
use super::leaf::Leaf;
use super::packed::{self, Packed, push_number, take_number};

impl<K: Packed + Ord, V: Packed> Branch<K, V> {
    /// Its leaves, packed.
    pub(super) fn to_page(&self) -> Bytes {
        let (mut index, mut leaves, mut before) = (Vec::new(), Vec::new(), K::FIRST);
        let mut count = 0;
        self.each_packed(|first, packed| {
            K::push(std::mem::replace(&mut before, first).step_to(first), &mut index);
            push_number(packed.len() as u64, &mut index);
            leaves.extend_from_slice(packed);
            count += 1;
        });
        let mut page = Vec::with_capacity(index.len() + leaves.len() + 10);
        page.push(0);
        push_number(count, &mut page);
        page.extend_from_slice(&index);
        page.extend_from_slice(&leaves);
        page.into()
    }

    /// The way back. The bytes may be anything, unless they are known: then what the index leads to is not looked at.
    pub(super) fn from_page(page: &Bytes, is_known: bool) -> Option<Self> {
        let leaves = match page.split_first()? {
            (0, _) => indexed(page).filter(|leaves| is_known || are_good(leaves))?,
            _ => plain(page)?,
        };
        Self::of(leaves)
    }
}

fn indexed<K: Packed + Ord, V: Packed>(page: &Bytes) -> Option<Vec<Filed<K, V>>> {
    let mut rest = &page[1..];
    let (mut index, mut before) = (Vec::new(), K::FIRST);
    for nth in 0..take_number(&mut rest)? {
        let step = K::pull(&mut rest).filter(|step| before.reaches(*step, 1))?;
        let filed = before.after(step, 1);
        if nth > 0 && filed <= before {
            return None;
        }
        index.push((filed, usize::try_from(take_number(&mut rest)?).ok()?));
        before = filed;
    }
    let mut at = page.len() - rest.len();
    let mut leaves = Vec::with_capacity(index.len());
    for (filed, length) in index {
        let end = at.checked_add(length).filter(|end| at < *end && *end <= page.len())?;
        leaves.push((filed, Leaf::Packed(page.slice(at..end))));
        at = end;
    }
    (at == page.len()).then_some(leaves)
}

/// Whether these leaves are what they should be, each filed where its entries belong.
fn are_good<K: Packed + Ord, V: Packed>(leaves: &[Filed<K, V>]) -> bool {
    let mut last = None;
    leaves.iter().all(|(filed, leaf)| {
        let Leaf::Packed(bytes) = leaf else { return false };
        let (mut rest, before) = (&**bytes, last);
        packed::check::<K, V>(&mut rest, ENTRIES_MAX, before, &mut |_| true).is_some_and(|(first, end)| {
            last = Some(end);
            rest.is_empty() && *filed <= first && before.is_none_or(|before| before < *filed)
        })
    })
}

fn plain<K: Packed + Ord, V: Packed>(page: &Bytes) -> Option<Vec<Filed<K, V>>> {
    let (mut rest, mut leaves, mut last) = (&**page, Vec::new(), None);
    while !rest.is_empty() {
        let at = page.len() - rest.len();
        let (first, end) = packed::check::<K, V>(&mut rest, ENTRIES_MAX, last, &mut |_| true)?;
        leaves.push((first, Leaf::Packed(page.slice(at..page.len() - rest.len()))));
        last = Some(end);
    }
    Some(leaves)
}

#[cfg(test)]
mod tests {
    use csnap_proto::{Chunk, Epoch, Location, Term};
    use proptest::prelude::*;

    use super::*;
    use crate::state::record::Kept;

    proptest! {
        #[test]
        fn pages_with_an_index_and_without_one_give_the_same(
            entries in prop::collection::btree_map(0..1u64 << 50, 0..1u64 << 50, 1..400),
            damage in any::<prop::sample::Index>(),
        ) {
            let changes: Vec<_> = entries.iter().map(|(key, value)| (Chunk(*key), Some(Epoch(*value)))).collect();
            let first = Leaf::open(vec![(Chunk(0), Epoch(0))]);
            let branch = Branch::of(vec![(Chunk(0), first)]).expect("one leaf").with(&changes);
            let page = branch.to_page();
            for is_known in [true, false] {
                let read = Branch::from_page(&page, is_known).expect("just written");
                prop_assert!(read.iter().eq(branch.iter()));
            }
            let mut plain = Vec::new();
            branch.each_packed(|_, packed| plain.extend_from_slice(packed));
            let read = Branch::from_page(&plain.into(), false).expect("as earlier servers wrote it");
            prop_assert!(read.iter().eq(branch.iter()));
            // What is cut off is no page.
            let cut = page.slice(..damage.index(page.len()));
            prop_assert!(Branch::<Chunk, Epoch>::from_page(&cut, false).is_none());
        }

        /// Whoever can write to the pool can give any bytes their right hash.
        #[test]
        fn a_forged_page_never_panics(
            keys in prop::collection::btree_set((0..600u32, 0..9u32), 1..300),
            forged in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        ) {
            let at = |block| Kept::Store(Location { term: Term(1), arena: 0, block });
            let entries = keys.iter().map(|&(chunk, birth)| ((Chunk(chunk.into()), Epoch(birth.into())), at(chunk * birth)));
            let mut page = Branch::of(vec![((Chunk(0), Epoch(0)), Leaf::open(entries.collect()))])
                .expect("one leaf")
                .to_page()
                .to_vec();
            for (at, byte) in forged {
                let at = at.index(page.len());
                page[at] = byte;
            }
            if let Some(read) = Branch::<(Chunk, Epoch), Kept>::from_page(&page.into(), false) {
                prop_assert!(read.iter().is_sorted_by_key(|(key, _)| key));
                prop_assert_eq!(read.with(&[]).iter().count(), read.iter().count());
            }
        }
    }
}
