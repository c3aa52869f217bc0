//! Which snapshots travel, in which order, and relative to what.
//!
//! A copy joins the runs only when it has a snapshot of one. Until then it is *seeded* on the side, so that a large new volume does not
//! hold up the others.

use std::collections::BTreeSet;
use std::iter::successors;

use csnap_proto::message::mirror::{Arrival, Purpose, Role, Since, SnapshotRow};
use csnap_proto::{Name, RequestToken, VolumeId, WallMillis};

use super::{Site, Volume};

#[derive(Debug, Default)]
pub struct Plan<'a> {
    /// The last leg of each is published with all the others.
    pub run: Vec<Job<'a>>,
    pub seeds: Vec<Job<'a>>,
    /// The volumes that cannot be copied, each with the cause.
    pub troubles: Vec<String>,
    /// A copy that follows the runs is not in the newest, so `run` is empty.
    pub is_run_incomplete: bool,
}

/// The work on one copy.
#[derive(Debug)]
pub struct Job<'a> {
    pub source: &'a Volume,
    /// `None` if it is yet to be created.
    pub copy: Option<&'a Volume>,
    /// It has only data that is of no use, and is deleted first.
    pub discards: Option<&'a Volume>,
    pub legs: Vec<Leg<'a>>,
}

/// One snapshot's way to the copy.
#[derive(Clone, Copy, Debug)]
pub struct Leg<'a> {
    pub snapshot: &'a SnapshotRow,
    pub since: Since,
    /// The copy has a snapshot with this content, so no data travels.
    pub like: Option<RequestToken>,
    pub purpose: Purpose,
}

/// A volume that this site is to have a copy of.
struct Pair<'a> {
    source: &'a Volume,
    copy: Option<&'a Volume>,
}

impl Pair<'_> {
    /// A copy that can be promoted must stay in step with the others, even if its source has lost every common snapshot.
    fn follows_runs(&self) -> bool {
        self.copy.is_some_and(|copy| copy.row.state.base.is_some() || self.source.common_run(copy).is_some())
    }

    /// Whether part of the source's newest run has arrived.
    fn has_begun(&self) -> bool {
        let staged =
            self.copy.and_then(|copy| copy.row.state.staged).filter(|it| it.progress != Default::default());
        staged.is_some_and(|it| self.source.newest_run().is_some_and(|(_, run)| run.token == it.snapshot))
    }
}

/// `taken` has the names of all volumes of this site's pool.
fn pairs<'a>(own: &'a Site, other: &'a Site, taken: &BTreeSet<Name>) -> (Vec<Pair<'a>>, Vec<String>) {
    let (copies, sources, mut pairs, mut troubles) = (own.by_id(), other.by_id(), Vec::new(), Vec::new());
    for source in other.0.iter().filter(|it| std::ptr::eq(*it, sources[&it.id()])) {
        let (name, copy) = (&source.row.name, copies.get(&source.id()).copied());
        let trouble = match (source.role(), copy) {
            (_, Some(own)) if !own.role().is_copy() => continue,
            (Role::Excluded, _) | (Role::Copy { .. }, None) => continue,
            (Role::Copy { .. }, _) => "has a primary at neither site; promote one with --force",
            (_, None) if taken.contains(name) => "is the name of another volume here; rename one of the two",
            (_, Some(copy)) if !copy.row.is_thin => {
                "has an adopted origin here, and cannot be a copy; delete it to get a new one"
            }
            _ => {
                pairs.push(Pair { source, copy });
                if !source.row.is_lost {
                    continue;
                }
                "is held by a lost host at the other site, and gets no snapshot"
            }
        };
        troubles.push(format!("{name} {trouble}"));
    }
    (pairs, troubles)
}

/// The volumes to ask a new run of. Empty if an interrupted run can be resumed, which also lets a slow link finish one.
pub fn wanted_run(own: &Site, other: &Site, taken: &BTreeSet<Name>, may_resume: bool) -> Vec<RequestToken> {
    let (pairs, _) = pairs(own, other, taken);
    let has_begun = pairs.iter().any(|pair| pair.follows_runs() && pair.has_begun());
    if may_resume && has_begun && !plan(own, other, taken).is_run_incomplete {
        return Vec::new();
    }
    let wanted = pairs.iter().filter(|pair| pair.follows_runs() || !pair.has_begun());
    wanted.filter(|pair| !pair.source.row.is_lost).map(|pair| pair.source.id()).collect()
}

pub fn plan<'a>(own: &'a Site, other: &'a Site, taken: &BTreeSet<Name>) -> Plan<'a> {
    let ((mut pairs, troubles), newest) = (pairs(own, other, taken), other.newest_run());
    let is_in_run = |pair: &Pair| pair.source.newest_run().is_some_and(|(run, _)| Some(run) == newest);
    let is_run_incomplete =
        pairs.iter().any(|pair| pair.follows_runs() && !is_in_run(pair) && !pair.source.row.is_lost);
    let mut plan = Plan { troubles, is_run_incomplete, ..Plan::default() };
    let tokens = |volume: &'a Volume| volume.snapshots.iter().map(|it| (it.token, volume.key()));
    let mut held = BTreeSet::from_iter(own.0.iter().flat_map(tokens));
    let carried = |volume: &'a Volume| {
        volume.snapshots.iter().filter(|it| !it.kind.is_of_run()).map(|it| (it.token, volume.key()))
    };
    let coming = BTreeSet::from_iter(pairs.iter().flat_map(|pair| carried(pair.source)));
    pairs.sort_by_key(|pair| !pair.follows_runs());
    for pair in pairs {
        let Some((_, target)) = pair.source.newest_run() else { continue };
        let origin = pair.source.row.origin.map(|token| (token, pair.source.key()));
        let job = match pair.follows_runs() {
            true if is_run_incomplete || !is_in_run(&pair) => continue,
            true => job(
                &pair,
                target,
                Purpose::Run { is_final: pair.source.role().is_final(target.epoch) },
                false,
            ),
            // A clone waits for its parent, so that the data which they share travels once.
            false
                if pair.copy.is_none()
                    && origin.is_some_and(|it| coming.contains(&it) && !held.contains(&it)) =>
            {
                continue;
            }
            false => job(&pair, target, Purpose::Seed, origin.is_some_and(|it| held.contains(&it))),
        };
        held.extend(
            job.legs
                .iter()
                .filter(|leg| leg.purpose == Purpose::Carried)
                .map(|leg| (leg.snapshot.token, pair.source.key())),
        );
        if pair.follows_runs() { &mut plan.run } else { &mut plan.seeds }.push(job);
    }
    plan
}

fn job<'a>(
    &Pair { source, copy }: &Pair<'a>,
    target: &'a SnapshotRow,
    purpose: Purpose,
    has_origin: bool,
) -> Job<'a> {
    let mut held = BTreeSet::from_iter(copy.iter().flat_map(|it| &it.snapshots).map(|it| it.token));
    let is_fresh = held.is_empty() && copy.is_none_or(|it| it.row.state.base.is_none());
    let root = if is_fresh && has_origin { Since::Origin } else { Since::Nothing };
    let carried = source.snapshots.iter().filter(|it| !it.kind.is_of_run() && it.epoch < target.epoch);
    let mut legs = Vec::new();
    for snapshot in carried {
        if !held.contains(&snapshot.token) {
            let since = nearest(source, snapshot, &held).map_or(root, Since::Snapshot);
            legs.push(Leg { snapshot, since, like: None, purpose: Purpose::Carried });
            held.insert(snapshot.token);
        }
    }
    let base = source.row.state.base.and_then(|base| source.at(base)).filter(|_| target.is_like_base);
    let is_usable =
        |it: &&SnapshotRow| copy.and_then(|copy| copy.find(it.token)).is_some_and(|own| own.is_settled);
    let like = [Some(target), base].into_iter().flatten().find(is_usable).map(|it| it.token);
    held.remove(&target.token);
    legs.push(Leg {
        snapshot: target,
        since: nearest(source, target, &held).map_or(root, Since::Snapshot),
        like,
        purpose,
    });
    let is_of_use = |copy: &&Volume| {
        let is_same = copy
            .row
            .state
            .staged
            .is_none_or(|it| (it.snapshot, it.since) == (legs[0].snapshot.token, legs[0].since));
        !is_fresh
            || root == Since::Nothing && copy.row.origin.is_none()
            || is_same && copy.row.origin == source.row.origin
    };
    let kept = copy.filter(is_of_use);
    Job { source, copy: kept, discards: copy.filter(|_| kept.is_none()), legs }
}

/// The nearest ancestor that the copy has, which follows the volume's tree through rollbacks. Otherwise any snapshot that it has.
fn nearest(source: &Volume, snapshot: &SnapshotRow, held: &BTreeSet<RequestToken>) -> Option<RequestToken> {
    let parent = |it: &&SnapshotRow| source.at(it.parent?);
    let ancestors = successors(parent(&snapshot), parent);
    ancestors.chain(source.snapshots.iter().rev()).map(|it| it.token).find(|token| held.contains(token))
}

impl Job<'_> {
    /// `clock` turns a time of the other site into one of this site. A run is dated by that, so that the retention can trust it.
    pub fn arrival(&self, volume: VolumeId, leg: &Leg, clock: impl Fn(WallMillis) -> WallMillis) -> Arrival {
        let &Leg { snapshot, like, purpose, .. } = leg;
        let created = if purpose == Purpose::Carried { snapshot.created } else { clock(snapshot.created) };
        let base = self.copy.and_then(|copy| copy.row.state.base);
        Arrival { volume, base, name: snapshot.name.clone(), token: snapshot.token, created, like, purpose }
    }
}
