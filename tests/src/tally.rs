//! Counts: faults that struck, rare states that were reached, work that was done. A campaign that never gets into a
//! state that it is about has shown nothing, so the named states are listed and each must be reached.

use std::collections::BTreeMap;

/// Every state that a campaign must reach.
pub const STATES: &[&str] = &[
    "a grant was in flight when its server was replaced",
    "a snapshot read was under way when its server was replaced",
    "a finish met a broken mark",
    "a create was drained anew by another server",
    "a writer identified itself during a drain",
    "a deposed server attempted an append",
    "a deposed server attempted an answer",
    "a gate was found closed by its own server",
    "a server began to take over and found itself deposed",
    "a server was killed while it took over",
    "two servers took over at once",
    "a takeover walked over a term that never served",
    "a standby followed past a seal and loaded anew",
    "a journal segment was begun under load",
    "a checkpoint was written under load",
    "freed space was held for an absent session",
    "reaping was cut short by a takeover",
    "a resend was answered from a stored result",
    "an agent resumed its session by its secret",
    "lockd was killed with commands in flight",
    "an exporter outlived its agent",
    "an exporter was declared dead",
    "a dead server was declared",
    "a volume was refused because a lost session holds it",
    "a write was refused for want of space",
    "a head's sync failed and poisoned its attachment",
    "a server ended because storage failed it",
    "power was lost with writes in flight",
    "power was lost during a takeover",
    "a clone was made, and written",
    "a thin volume was rolled back to a snapshot",
    "a volume was deleted",
    "a volume got another size",
    "a clone was made flat",
    "a claim was recalled",
    "a writer reclaimed what it had",
    "a clone read its in-place parent",
    "a volume grew under its guest",
    "a snapshot was sent and received",
    "what changed was sent and received",
    "a receive that broke off was resumed",
    "a create failed because the writer did not drain",
    "a writer put its drain off",
    "snapshots of several volumes were made together",
    "a reader's snapshot was deleted by force",
    "a server was handed over by plan",
    "a fast write was waited for by a drain",
    "a session came back while its older connection was open",
    "a probe cleared a suspected server",
    "a connection broke on one side only",
    "a clock stood still",
    "freed space was reused",
    "layers were merged under a client",
    "versions were moved out of a sparse arena",
    "an empty arena was unlinked",
    "several requests became one write",
    "lockd was killed with requests gathered and not settled",
    "a lockd came late and began every lease anew",
    "another lockd led",
    "a lockd ended because its disk failed it",
    "a lockd came back with an empty disk",
    "a lockd with an empty disk was added again and caught up",
    "no lockd led",
    "a client gave up an operation that may have happened",
    "a dead exporter's redo file was read",
    "a lost node was fenced by the storage",
    "a running process was fenced",
    "a fence kept a late write out",
    "a layer was punched, or removed",
    "content at rest was read, and had its sums",
];

/// The same for a campaign on replicated pools.
pub const STATES_OF_STORES: &[&str] = &[
    "a store lost the lead",
    "a read was answered locally",
    "a local replica gave a read up",
    "a store's disk failed it",
    "a replica was resynced from the index",
    "a replica got a full copy",
    "a resync was resumed",
    "a replica scrubbed itself",
    "a damaged block was repaired",
    "a replica found its files damaged",
    "a restored replica was recognised",
    "a replica was removed",
    "a pool was recovered from one replica",
];

/// The same for two replicas with a witness.
pub const STATES_OF_WITNESS: &[&str] = &[
    "a replica went on without its partner",
    "the witness knew both replicas",
    "a server failed, and the other went on",
];

/// The same of whole clusters on stores.
pub const STATES_OF_REPLICATED_CLUSTERS: &[&str] =
    &["a fenced process went on", "a replica's file was read directly"];

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Named states, how often each was reached.
    pub states: BTreeMap<&'static str, u64>,
    /// Faults that were brought about, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Work that was done.
    pub work: BTreeMap<&'static str, u64>,
}

impl Tally {
    /// A named state was reached.
    ///
    /// # Panics
    /// If none of this module's lists has it.
    pub fn reached(&mut self, state: &'static str) {
        let lists = [STATES, STATES_OF_STORES, STATES_OF_WITNESS, STATES_OF_REPLICATED_CLUSTERS];
        assert!(lists.iter().any(|list| list.contains(&state)), "{state:?} is not listed");
        *self.states.entry(state).or_default() += 1;
    }

    /// A fault was brought about.
    pub fn fault(&mut self, kind: &'static str) {
        *self.faults.entry(kind).or_default() += 1;
    }

    /// Some work was done.
    pub fn did(&mut self, what: &'static str, times: u64) {
        *self.work.entry(what).or_default() += times;
    }

    /// How often some work was done.
    #[must_use]
    pub fn count(&self, what: &str) -> u64 {
        self.work.get(what).copied().unwrap_or(0)
    }

    /// Adds another world's counts.
    pub fn add(&mut self, other: &Self) {
        let pairs = [
            (&mut self.states, &other.states),
            (&mut self.faults, &other.faults),
            (&mut self.work, &other.work),
        ];
        for (sums, counts) in pairs {
            for (name, count) in counts {
                *sums.entry(name).or_default() += count;
            }
        }
    }

    /// Listed states that were not reached.
    #[must_use]
    pub fn missing(&self) -> Vec<&'static str> {
        STATES.iter().filter(|state| !self.states.contains_key(*state)).copied().collect()
    }
}
