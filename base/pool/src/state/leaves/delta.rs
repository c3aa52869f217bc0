//! Changes of a branch beside what a file has of it, until a checkpoint puts them together.
//!
//! Writes at random come to a branch a few at a time. Its 16 KiB would have to stay in memory for each such change, and be
//! written anew; the change itself takes some thirty bytes.
//!
//! A checkpoint works on a clone, so the changes lie in layers: while one is written, what changes comes into a layer over those that it
//! has. A change says what there is, not what was done. So putting one on twice changes nothing, and all layers together are
//! right over the content below any of them.

use std::borrow::Cow;
use std::iter::Peekable;
use std::rc::Rc;

use super::packed::Packed;
use crate::state::pages::Page;

/// What there is under a key: nothing if it was taken out.
pub(super) type Change<K, V> = (K, Option<V>);

#[derive(Clone, Debug)]
struct Layer<K, V> {
    /// What has, or will have, everything that is below.
    below: Page,
    /// By their keys, ascending.
    changes: Rc<Vec<Change<K, V>>>,
}

/// One layer at least; a file has what is below one of them.
#[derive(Clone, Debug)]
pub(super) struct Delta<K, V> {
    layers: Vec<Layer<K, V>>,
}

impl<K: Packed + Ord, V: Packed> Delta<K, V> {
    /// No changes of what that page has, or will have.
    pub(super) fn over(below: Page) -> Self {
        Self { layers: vec![Layer { below, changes: Rc::default() }] }
    }

    /// From now on changes are kept apart from those that the page has, or will have.
    pub(super) fn put_over(&mut self, below: Page) {
        self.layers.push(Layer { below, changes: Rc::default() });
    }

    /// The last page below that a file has.
    pub(super) fn written(&self) -> &Page {
        let written = self.layers.iter().rev().map(|layer| &layer.below).find(|below| below.is_written());
        written.expect("changes lie over what a file has")
    }

    /// Takes the layers off that a file has by now, and joins those that no checkpoint tells apart any more.
    pub(super) fn take_written(&mut self) -> Vec<Change<K, V>> {
        let written = self.layers.iter().rposition(|layer| layer.below.is_written()).unwrap_or(0);
        let taken =
            self.layers.drain(..written).fold(Vec::new(), |below, layer| merged(&below, &layer.changes));
        let mut nth = 1;
        while let Some(layer) = self.layers.get(nth) {
            if layer.below.is_shared() {
                nth += 1;
                continue;
            }
            let over = self.layers.remove(nth);
            let below = &mut self.layers[nth - 1].changes;
            *below = Rc::new(merged(below, &over.changes));
        }
        taken
    }

    /// How many there are, those counted twice that were changed again.
    pub(super) fn len(&self) -> usize {
        self.layers.iter().map(|layer| layer.changes.len()).sum()
    }

    /// How many entries were taken out, at most.
    pub(super) fn gone(&self) -> usize {
        let changes = self.layers.iter().flat_map(|layer| &*layer.changes);
        changes.filter(|(_, value)| value.is_none()).count()
    }

    /// What changed under `key`, if something did.
    pub(super) fn get(&self, key: K) -> Option<&Change<K, V>> {
        self.layers.iter().rev().find_map(|layer| {
            let at = layer.changes.binary_search_by_key(&key, |change| change.0).ok()?;
            Some(&layer.changes[at])
        })
    }

    /// Notes what there is under `key`; whether that is one more change.
    pub(super) fn set(&mut self, key: K, value: Option<V>) -> bool {
        let last = self.layers.last_mut().expect("one layer at least");
        let changes = Rc::make_mut(&mut last.changes);
        match changes.binary_search_by_key(&key, |change| change.0) {
            Ok(at) => {
                changes[at].1 = value;
                false
            }
            Err(at) => {
                if changes.len() == changes.capacity() {
                    // There are thousands of these: twice as much as is needed would be much.
                    changes.reserve_exact(changes.len() / 4 + 4);
                }
                changes.insert(at, (key, value));
                true
            }
        }
    }

    /// All of them, ascending.
    pub(super) fn changes(&self) -> Cow<'_, [Change<K, V>]> {
        let (first, more) = self.layers.split_first().expect("one layer at least");
        more.iter().fold(Cow::Borrowed(&**first.changes), |below, layer| {
            if layer.changes.is_empty() { below } else { Cow::Owned(merged(&below, &layer.changes)) }
        })
    }
}

/// Changes, and later ones over them.
fn merged<K: Copy + Ord, V: Copy>(below: &[Change<K, V>], over: &[Change<K, V>]) -> Vec<Change<K, V>> {
    let mut merged = Vec::with_capacity(below.len() + over.len());
    let mut below = below.iter().copied().peekable();
    for change in over {
        merged.extend(std::iter::from_fn(|| below.next_if(|(key, _)| *key < change.0)));
        below.next_if(|(key, _)| *key == change.0);
        merged.push(*change);
    }
    merged.extend(below);
    merged
}

/// Entries with changes put on them, ascending.
pub(super) struct Changed<'a, K: Copy, V: Copy, I: Iterator<Item = (K, V)>> {
    entries: Peekable<I>,
    changes: Cow<'a, [Change<K, V>]>,
    /// The first change to come.
    next: usize,
}

impl<'a, K: Copy + Ord, V: Copy, I: Iterator<Item = (K, V)>> Changed<'a, K, V, I> {
    /// Only those from a key on.
    pub(super) fn from(key: K, entries: I, changes: Cow<'a, [Change<K, V>]>) -> Self {
        let next = changes.partition_point(|change| change.0 < key);
        Self { entries: entries.peekable(), changes, next }
    }

    pub(super) fn new(entries: I, changes: Cow<'a, [Change<K, V>]>) -> Self {
        Self { entries: entries.peekable(), changes, next: 0 }
    }
}

impl<K: Copy + Ord, V: Copy, I: Iterator<Item = (K, V)>> Iterator for Changed<'_, K, V, I> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        while let Some(&(key, value)) = self.changes.get(self.next) {
            if let Some(entry) = self.entries.next_if(|(at, _)| *at < key) {
                return Some(entry);
            }
            self.entries.next_if(|(at, _)| *at == key);
            self.next += 1;
            if let Some(value) = value {
                return Some((key, value));
            }
        }
        self.entries.next()
    }
}
