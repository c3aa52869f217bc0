//! Metadata contexts: what BLOCK_STATUS can tell of an export.

use super::option::Queries;
use crate::export::{Bitmap, Bitmaps};

/// What the protocol itself defines: holes and zeros.
const ALLOCATION: &str = "base:allocation";

/// What QEMU made a custom: which blocks changed. The bitmap's name follows.
const BITMAP: &str = "qemu:dirty-bitmap:";

/// What QEMU made a custom as well: 0 where nothing takes space, 1 where the export itself has something, more where that is from before.
const DEPTH: &str = "qemu:allocation-depth";

/// Ours: what takes space and is shared with a snapshot, or with the parent of a clone. Space that is written there is new space.
const SHARED: &str = "csnap:shared";

/// A context. On the wire it has a number: 1 for the first that a client selected.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Context {
    /// Holes and zeros.
    Allocation,
    /// Whose the space is.
    Depth,
    /// What is shared.
    Shared,
    /// What changed since something.
    Changed(Bitmap),
}

impl Context {
    /// As clients ask for it.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Allocation => ALLOCATION.to_owned(),
            Self::Depth => DEPTH.to_owned(),
            Self::Shared => SHARED.to_owned(),
            Self::Changed(bitmap) => format!("{BITMAP}{}", bitmap.name),
        }
    }
}

/// The contexts that queries select, as far as they may exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    /// Those that every export has.
    pub plain: Vec<Context>,
    /// What changed.
    pub bitmaps: Bitmaps,
}

impl Selection {
    /// In a list, no query means all contexts, and a namespace all of it; in a selection both mean nothing.
    #[must_use]
    pub fn new(queries: &Queries, is_list: bool) -> Self {
        let has = |wanted: &[&str]| queries.0.iter().any(|query| wanted.contains(&query.as_str()));
        let is_all = is_list && queries.0.is_empty();
        let mut plain = vec![Context::Allocation, Context::Depth, Context::Shared];
        plain.retain(|context| {
            let name = context.name();
            let space = name.split_inclusive(':').next().unwrap_or_default();
            is_all || has(&[&name]) || is_list && has(&[space])
        });
        let bitmaps = if is_all || is_list && has(&["qemu:", BITMAP]) {
            Bitmaps::All
        } else {
            let mut names: Vec<String> =
                queries.0.iter().filter_map(|query| query.strip_prefix(BITMAP)).map(str::to_owned).collect();
            names.retain(|name| !name.is_empty());
            names.sort();
            names.dedup();
            Bitmaps::Named(names)
        };
        Self { plain, bitmaps }
    }

    /// Those that there are.
    #[must_use]
    pub fn found(&self, bitmaps: Vec<Bitmap>) -> Vec<Context> {
        self.plain.iter().cloned().chain(bitmaps.into_iter().map(Context::Changed)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(queries: &[&str], is_list: bool) -> (Vec<Context>, Option<Vec<String>>) {
        let queries = Queries(queries.iter().map(|&query| query.to_owned()).collect());
        let Selection { plain, bitmaps } = Selection::new(&queries, is_list);
        let names = match bitmaps {
            Bitmaps::All => None,
            Bitmaps::Named(names) => Some(names),
        };
        (plain, names)
    }

    #[test]
    fn only_a_list_has_wildcards() {
        let none = || Some(Vec::new());
        let named = |name: &str| Some(vec![name.to_owned()]);
        let (allocation, depth, shared) =
            (|| vec![Context::Allocation], || vec![Context::Depth], || vec![Context::Shared]);
        let all = || [allocation(), depth(), shared()].concat();
        for (queries, listed, set) in [
            (&[][..], (all(), None), (vec![], none())),
            (&["base:"], (allocation(), none()), (vec![], none())),
            (&["base:allocation"], (allocation(), none()), (allocation(), none())),
            (&["x:y", "base:allocation", "base:allocation"], (allocation(), none()), (allocation(), none())),
            (&["qemu:"], (depth(), None), (vec![], none())),
            (&["qemu:allocation-depth"], (depth(), none()), (depth(), none())),
            (&["csnap:"], (shared(), none()), (vec![], none())),
            (&["csnap:shared"], (shared(), none()), (shared(), none())),
            (&["qemu:dirty-bitmap:"], (vec![], None), (vec![], none())),
            (&["qemu:dirty-bitmap:b", "qemu:dirty-bitmap:b"], (vec![], named("b")), (vec![], named("b"))),
        ] {
            assert_eq!(wanted(queries, true), listed, "{queries:?}");
            assert_eq!(wanted(queries, false), set, "{queries:?}");
        }
    }
}
