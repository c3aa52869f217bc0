//! A leaf: neighbouring entries, open to be changed, or packed.

use std::iter::Copied;
use std::sync::Arc;

use bytes::Bytes;

use super::branch::ENTRIES_MAX;
use super::packed::{Packed, Unpacked, pack};

/// Most bytes of a packed leaf: a look-up reads half of them on average. What hangs on a leaf takes some 80 more.
pub(super) const PACKED_BYTES_MAX: usize = 256;

/// For so many entries more there is room in a leaf that was just opened.
const ROOM: usize = 8;

#[derive(Clone, Debug)]
pub(super) enum Leaf<K, V> {
    Open(Arc<Vec<(K, V)>>),
    /// Of a page that was read, they are a part of it.
    Packed(Bytes),
}

impl<K: Packed + Ord, V: Packed> Leaf<K, V> {
    pub(super) fn open(entries: Vec<(K, V)>) -> Self {
        Self::Open(Arc::new(entries))
    }

    /// What [`pack`] made, in as much memory as it takes.
    pub(super) fn packed(packed: &[u8]) -> Self {
        Self::Packed(Bytes::copy_from_slice(packed))
    }

    /// The same, packed by itself and not as a part of a page.
    pub(super) fn apart(&self) -> Self {
        if let Self::Packed(packed) = self { Self::packed(packed) } else { self.clone() }
    }

    /// Hands on its first key and its bytes, packed: as several leaves where it takes much.
    pub(super) fn pack(&self, each: &mut impl FnMut(K, &[u8])) {
        match self {
            Self::Open(entries) => pack_in_parts(entries, &mut |first, packed| each(first, &packed)),
            Self::Packed(packed) => each(K::FIRST, packed),
        }
    }

    /// What it takes in memory, roughly, bytes.
    pub(super) fn bytes(&self) -> usize {
        let entries = match self {
            Self::Open(entries) => entries.capacity() * size_of::<(K, V)>(),
            Self::Packed(packed) => packed.len(),
        };
        // What hangs on it.
        entries + 64
    }

    pub(super) fn get(&self, key: K) -> Option<V> {
        match self {
            Self::Open(entries) => {
                entries.binary_search_by_key(&key, |entry| entry.0).ok().map(|at| entries[at].1)
            }
            Self::Packed(_) => self.from(key).next().filter(|entry| entry.0 == key).map(|entry| entry.1),
        }
    }

    /// All entries, ascending.
    pub(super) fn entries(&self) -> Entries<'_, K, V> {
        match self {
            Self::Open(entries) => Entries::Open(entries.iter().copied()),
            Self::Packed(bytes) => Entries::Packed(Unpacked::new(bytes)),
        }
    }

    /// Entries from `key` on, ascending.
    pub(super) fn from(&self, key: K) -> Entries<'_, K, V> {
        match self {
            Self::Open(entries) => {
                let before = entries.partition_point(|entry| entry.0 < key);
                Entries::Open(entries[before..].iter().copied())
            }
            Self::Packed(bytes) => {
                let mut entries = Unpacked::new(bytes);
                entries.pass(key);
                Entries::Packed(entries)
            }
        }
    }

    /// The last entry before `key`.
    pub(super) fn last_before(&self, key: K) -> Option<(K, V)> {
        match self {
            Self::Open(entries) => {
                let before = entries.partition_point(|entry| entry.0 < key);
                before.checked_sub(1).map(|at| entries[at])
            }
            Self::Packed(bytes) => Unpacked::new(bytes).pass(key),
        }
    }

    /// The entries to be changed; `opens` is told how many they are if they were packed.
    pub(super) fn entries_mut(&mut self, opens: impl FnOnce(usize)) -> &mut Vec<(K, V)> {
        if let Self::Packed(bytes) = self {
            let packed = Unpacked::new(bytes);
            let mut entries = Vec::with_capacity(packed.len() + ROOM);
            entries.extend(packed);
            opens(entries.len());
            *self = Self::open(entries);
        }
        match self {
            Self::Open(entries) => Arc::make_mut(entries),
            Self::Packed(_) => unreachable!("just opened"),
        }
    }
}

/// Packs entries, of which there is one at least, as several leaves where they take much; hands on the first key and the bytes of
/// each.
pub(super) fn pack_in_parts<K: Packed, V: Packed>(entries: &[(K, V)], each: &mut impl FnMut(K, Vec<u8>)) {
    let packed = pack(entries);
    if entries.len() > ENTRIES_MAX || packed.len() > PACKED_BYTES_MAX && entries.len() > 1 {
        let (lower, upper) = entries.split_at(entries.len() / 2);
        pack_in_parts(lower, each);
        pack_in_parts(upper, each);
    } else {
        each(entries[0].0, packed);
    }
}

/// Entries of a leaf, ascending.
#[derive(Debug)]
pub(super) enum Entries<'a, K: Packed, V: Packed> {
    Open(Copied<std::slice::Iter<'a, (K, V)>>),
    Packed(Unpacked<'a, K, V>),
}

impl<K: Packed, V: Packed> Iterator for Entries<'_, K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        match self {
            Self::Open(entries) => entries.next(),
            Self::Packed(entries) => entries.next(),
        }
    }
}
