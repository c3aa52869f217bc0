//! How many chunks of the store which live snapshots read.
//!
//! The live snapshots that read a version are neighbours: a *stretch*, from the oldest of them to the youngest. Chunks are
//! counted by stretch. So what one snapshot alone holds is a look-up or two, however much changed; and when a snapshot is
//! deleted, the stretches that begin with it join those that begin with the next one, and likewise those that end with it.
//! What it shared with one neighbour is then that neighbour's own, at once: nothing waits for reaping.
//!
//! Of two sets that join the smaller one moves, as in union by size (Galler and Fischer, 1964). Where that is the neighbour's,
//! the neighbour's stretches are from then on filed under the epoch of a snapshot that is gone: its *alias*. No live snapshot
//! lies between the two, so the order stays. Moving always those of the deleted one would be quadratic where all go in
//! order of age: each would hand on what it got from all before it.
//!
//! The counts follow from the map and the snapshots; aliases are history, and nobody sees them but a checkpoint. Zeros take no
//! space and are not counted.

use std::collections::BTreeMap;

use csnap_proto::ids::Epoch;
use serde::{Deserialize, Serialize};

use super::leaves::Leaves;

/// An end of a stretch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum End {
    Oldest,
    Youngest,
}

impl End {
    /// A stretch of this end and the other one; and the other way round.
    fn first(self, (this, other): (Epoch, Epoch)) -> (Epoch, Epoch) {
        if self == Self::Oldest { (this, other) } else { (other, this) }
    }
}

/// A live snapshot, and those on either side of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Between {
    pub(super) before: Option<Epoch>,
    pub(super) snapshot: Epoch,
    pub(super) after: Option<Epoch>,
}

impl Between {
    /// Who is at which end of its stretches when it is gone.
    fn heirs(self) -> impl Iterator<Item = (End, Epoch)> {
        let heirs = [(End::Oldest, self.after), (End::Youngest, self.before)];
        heirs.into_iter().filter_map(|(end, heir)| Some((end, heir?)))
    }
}

/// See the module's documentation.
#[derive(Clone, Debug, Default)]
pub(super) struct Stretches {
    /// Chunks, by the oldest and the youngest reader, or their aliases.
    pub(super) chunks: Leaves<(Epoch, Epoch), u64>,
    /// The same stretches, the youngest reader first.
    pub(super) by_youngest: Leaves<(Epoch, Epoch), ()>,
    /// For either end, of the live snapshots that have one: before the oldest reader, after the youngest.
    aliases: [BTreeMap<Epoch, Epoch>; 2],
}

impl Stretches {
    /// So many more chunks are read by the live snapshots from `oldest` to `youngest`.
    pub(super) fn add(&mut self, (oldest, youngest): (Epoch, Epoch), chunks: u64) {
        self.add_at(self.key(oldest, youngest), chunks);
    }

    fn add_at(&mut self, key: (Epoch, Epoch), chunks: u64) {
        if self.chunks.update(key, |counted| *counted += chunks).is_none() {
            self.chunks.insert(key, chunks);
            self.by_youngest.insert(End::Youngest.first(key), ());
        }
    }

    /// So many fewer.
    pub(super) fn take(&mut self, (oldest, youngest): (Epoch, Epoch), chunks: u64) {
        let key = self.key(oldest, youngest);
        let take = |counted: &mut u64| std::mem::replace(counted, counted.saturating_sub(chunks)) <= chunks;
        if self.chunks.update(key, take) == Some(true) {
            self.take_all_at(key);
        }
    }

    fn take_all_at(&mut self, key: (Epoch, Epoch)) -> Option<u64> {
        self.by_youngest.remove(End::Youngest.first(key));
        self.chunks.remove(key)
    }

    /// From now on so many bytes of its maps stay open.
    pub(super) fn keep_open(&mut self, bytes: usize) {
        self.chunks.keep_open(bytes / 2);
        self.by_youngest.keep_open(bytes / 2);
    }

    /// Those that begin in this epoch or later, by their oldest and their youngest reader.
    pub(super) fn from(&self, oldest: Epoch) -> impl Iterator<Item = ((Epoch, Epoch), u64)> + '_ {
        let [of_oldest, of_youngest] = &self.aliases;
        let meant = |filed: Epoch, nearest: Option<(&Epoch, &Epoch)>| {
            nearest.filter(|(_, alias)| **alias == filed).map_or(filed, |(snapshot, _)| *snapshot)
        };
        self.chunks.from((self.filed(End::Oldest, oldest), Epoch(0))).map(move |((first, last), chunks)| {
            let oldest = meant(first, of_oldest.range(first..).next());
            ((oldest, meant(last, of_youngest.range(..=last).next_back())), chunks)
        })
    }

    /// Chunks that nobody reads but the live snapshots from epoch `oldest` to epoch `youngest`, stretch by stretch. Of those
    /// that end later it looks at one for each snapshot.
    pub(super) fn within(&self, oldest: Epoch, youngest: Epoch) -> impl Iterator<Item = u64> + '_ {
        let (from, to) = self.key(oldest, youngest);
        let mut rest = self.chunks.from((from, Epoch(0)));
        std::iter::from_fn(move || {
            loop {
                let ((first, last), chunks) = rest.next().filter(|((first, _), _)| *first <= youngest)?;
                if last <= to {
                    return Some(chunks);
                }
                rest = self.chunks.from((first.next(), Epoch(0)));
            }
        })
    }

    /// A snapshot does not live any more.
    pub(super) fn remove(&mut self, gone: Between) {
        let own = self.key(gone.snapshot, gone.snapshot);
        if self.chunks.get(own).is_some() {
            self.take_all_at(own);
        }
        for (end, heir) in gone.heirs() {
            let (from, to, count) = self.smaller_first(end, gone.snapshot, heir);
            let moved: Vec<Epoch> = self.other_ends(end, from).take(count).collect();
            for other in moved {
                if let Some(chunks) = self.take_all_at(end.first((from, other))) {
                    self.add_at(end.first((to, other)), chunks);
                }
            }
            if to != heir {
                self.aliases[end as usize].insert(heir, to);
            }
        }
        for aliases in &mut self.aliases {
            aliases.remove(&gone.snapshot);
        }
    }

    /// Stretches that move at most if it is removed: no more than snapshots live. Costs reading twice as many.
    pub(super) fn moves(&self, gone: Between) -> usize {
        gone.heirs().map(|(end, heir)| self.smaller_first(end, gone.snapshot, heir).2).sum()
    }

    /// Where the stretches are filed that have one of two snapshots at that end, and how many the first has.
    fn smaller_first(&self, end: End, gone: Epoch, heir: Epoch) -> (Epoch, Epoch, usize) {
        let (gone, heir) = (self.filed(end, gone), self.filed(end, heir));
        let (mut of_gone, mut of_heir) = (self.other_ends(end, gone), self.other_ends(end, heir));
        let mut count = 0;
        while of_gone.next().is_some() {
            if of_heir.next().is_none() {
                return (heir, gone, count);
            }
            count += 1;
        }
        (gone, heir, count)
    }

    /// Of the stretches that are filed with one end there.
    fn other_ends(&self, end: End, filed: Epoch) -> impl Iterator<Item = Epoch> + '_ {
        let from = (filed, Epoch(0));
        let keys: Box<dyn Iterator<Item = (Epoch, Epoch)>> = match end {
            End::Oldest => Box::new(self.chunks.from(from).map(|(key, _)| key)),
            End::Youngest => Box::new(self.by_youngest.from(from).map(|(key, ())| key)),
        };
        keys.take_while(move |(this, _)| *this == filed).map(|(_, other)| other)
    }

    fn key(&self, oldest: Epoch, youngest: Epoch) -> (Epoch, Epoch) {
        (self.filed(End::Oldest, oldest), self.filed(End::Youngest, youngest))
    }

    /// Where that end of a stretch is filed, if it is in this epoch. Of any epoch: what lies further in is filed no further out.
    fn filed(&self, end: End, epoch: Epoch) -> Epoch {
        let aliases = &self.aliases[end as usize];
        match end {
            End::Oldest => aliases.range(epoch..).next().map_or(epoch, |(_, alias)| epoch.min(*alias)),
            End::Youngest => {
                aliases.range(..=epoch).next_back().map_or(epoch, |(_, alias)| epoch.max(*alias))
            }
        }
    }

    /// All aliases: at which end, of which snapshot.
    pub(super) fn aliases(&self) -> impl Iterator<Item = (End, Epoch, Epoch)> + '_ {
        let of =
            |end| self.aliases[end as usize].iter().map(move |(snapshot, alias)| (end, *snapshot, *alias));
        of(End::Oldest).chain(of(End::Youngest))
    }

    /// Takes one of those in; false if it does not lie between the snapshot and its neighbour.
    pub(super) fn load_alias(&mut self, end: End, of: Between, alias: Epoch) -> bool {
        self.aliases[end as usize].insert(of.snapshot, alias);
        match end {
            End::Oldest => alias < of.snapshot && of.before.is_none_or(|before| before < alias),
            End::Youngest => of.snapshot < alias && of.after.is_none_or(|after| alias < after),
        }
    }

    /// How many there are.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.chunks.iter().count()
    }

    /// Whether both say the same, and this one says it in both orders.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        let is_indexed = |(key, _)| self.by_youngest.get(End::Youngest.first(key)).is_some();
        self.from(Epoch(0)).eq(other.from(Epoch(0)))
            && self.chunks.iter().all(is_indexed)
            && self.by_youngest.iter().count() == self.chunks.iter().count()
    }
}
