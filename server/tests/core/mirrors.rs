//! A seeded model of two sites: real servers' cores and the mirror's core, with guests, operators, cut links and crashes at both.
//!
//! After every step:
//! - A snapshot has the same content at both sites.
//! - The bases of a site's copies are of one run.
//! - A promoted copy has its base's content, and after a planned switch every write of the other site.
//! - A volume that becomes a copy keeps its writes in a snapshot.
//!
//! When the faults end, every primary gets an equal copy. `CSNAP_SEEDS` and `CSNAP_SEED_FIRST` choose the seeds,
//! and `CSNAP_TRACE=1` prints the requests.

mod pool;
mod round;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_mirror::core::Volume;
use csnap_proto::message::mirror::{Change, End, Kind, Mirror, MirrorRequest, PrivateKey, Role, Settings};
use csnap_proto::message::operate::{OperatorRequest, Source};
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::{Epoch, RequestToken, Target, VolumeId, WallMillis};
use csnap_server::core::canary::Broken;
use csnap_storage::sim::Rng;

use self::pool::{CHUNKS, Content, Pool, Stopped, bytes_of};
use self::round::Round;
use crate::words::{name, target, volume_from};

const SETTINGS: Settings = Settings { every_ms: 1000, keep: [2, 0, 0, 0], bytes_per_second: 0 };

struct World {
    pools: [Pool; 2],
    rng: Rng,
    is_calm: bool,
    /// The rounds that are running.
    depth: u8,
    last_number: u64,
    /// Of each snapshot, as it was first seen.
    contents: BTreeMap<RequestToken, Content>,
    /// The step in which each snapshot of a run appeared.
    runs: BTreeMap<RequestToken, u64>,
    /// The role and the content of each site's volumes at the last check.
    before: BTreeMap<(usize, VolumeId), (Role, Content)>,
    /// Volumes whose copies may be left behind by the runs, because they had no primary, or their demotion was undone by force.
    apart: BTreeSet<RequestToken>,
    /// The bases with which former primaries began as copies. They are of no run.
    own_bases: BTreeSet<(usize, RequestToken)>,
    counts: BTreeMap<&'static str, u64>,
}

impl World {
    fn new(seed: u64, broken: Broken) -> Self {
        let mut pools = [1, 2].map(|id| Pool::new(id, broken));
        for pool in &mut pools {
            let mirror = Mirror {
                version: 0,
                orders: 0,
                patterns: vec!["*".into()],
                picks_up_from: Some(WallMillis(0)),
                settings: SETTINGS,
                key: PrivateKey(Vec::new()),
                peer_key: None,
                end: End::Dials { addresses: Vec::new() },
                is_ending: false,
                trouble: None,
                peer_every_ms: 0,
                peer_trouble: None,
            };
            pool.order(MirrorRequest::Set { name: name("dr"), replaces: None, mirror: Some(mirror.into()) })
                .expect("it cannot fail");
        }
        for volume in ["a", "b"] {
            pools[0].command(volume_from(Source::Thin, volume, CHUNKS * 4096)).expect("it cannot fail");
        }
        let (contents, runs, before, apart, own_bases, counts) = Default::default();
        Self {
            pools,
            rng: Rng::new(seed),
            is_calm: false,
            depth: 0,
            last_number: 0,
            contents,
            runs,
            before,
            apart,
            own_bases,
            counts,
        }
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn token(&mut self) -> RequestToken {
        RequestToken(bytes_of(self.number() << 32))
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn pick<T: Clone>(&mut self, among: &[T]) -> Result<T, Stopped> {
        among.get(self.rng.index(among.len().max(1))).cloned().ok_or(Stopped)
    }

    /// Between two steps of a runner. It fails if the link is cut.
    fn interfere(&mut self) -> Result<(), Stopped> {
        self.check();
        if !self.is_calm && self.rng.below(8) == 0 {
            self.step();
        }
        if !self.is_calm && self.rng.below(60) == 0 { Err(Stopped) } else { Ok(()) }
    }

    fn step(&mut self) {
        let at = usize::from(self.rng.below(2) == 0);
        let _ = match self.rng.below(40) {
            0..14 => self.write(at),
            14..26 if self.depth < 2 => self.pull(at),
            26 | 27 => {
                self.pools[at].crash();
                Ok(())
            }
            28 | 29 => self.switch(at, Change::Demote),
            30..33 => self.switch(at, Change::Promote { is_forced: false }),
            33 if self.rng.below(2) == 0 => self.switch(at, Change::Promote { is_forced: true }),
            34 => self.reverse(at),
            _ => self.manage(at),
        };
        self.pools.iter_mut().for_each(|pool| pool.pass(Duration::from_millis(400)));
        self.check();
    }

    /// A guest tries any volume, whatever its role.
    fn write(&mut self, at: usize) -> Result<(), Stopped> {
        let volume = self.pick(&Vec::from_iter(self.pools[at].state().volumes().map(|it| it.id)))?;
        let (chunk, value) = (self.rng.below(CHUNKS), u32::try_from(self.number()).expect("it cannot fail"));
        self.pools[at].write(None, volume, chunk, value)
    }

    fn pull(&mut self, at: usize) -> Result<(), Stopped> {
        let runner = self.pools[at].start();
        self.depth += 1;
        let result = Round { world: self, at, runner }.run();
        self.depth -= 1;
        self.pools[at].end(runner);
        result
    }

    /// What an operator does with volumes and snapshots.
    fn manage(&mut self, at: usize) -> Result<(), Stopped> {
        let (site, fresh, token) = (self.pools[at].list(), format!("x{}", self.number()), self.token());
        let (volume, has_room) = (self.pick(&site.0)?, site.0.len() < 5);
        let (own, snapshot) = (volume.row.name.clone(), self.pick(&volume.snapshots));
        let of = snapshot.map(|it| (Target { volume: own.clone(), snapshot: Some(it.name) }, it.epoch));
        let request = match self.rng.below(12) {
            0 if has_room => volume_from(Source::Thin, &fresh, CHUNKS * 4096),
            1 | 2 if has_room => volume_from(Source::Clone { of: of?.0 }, &fresh, 0),
            3 if volume.role().is_source() => OperatorRequest::VolumeRename { from: own, to: name(&fresh) },
            4 | 5 => {
                let (target, epoch) = of?;
                OperatorRequest::VolumeRollback {
                    target,
                    identity: (volume.row.volume, epoch),
                    keep: name(&fresh),
                    token,
                }
            }
            6..9 => OperatorRequest::SnapshotDelete {
                target: of?.0,
                force: volume.role() == Role::Primary && self.rng.below(2) == 0,
            },
            9 if site.0.len() > 2 && volume.role() == Role::Primary => {
                let trash = PolicyRequest::Trash {
                    volume: own.clone(),
                    recursive: true,
                    bypass: self.rng.below(2) == 0,
                };
                OperatorRequest::Policy(self.pick(&[trash, PolicyRequest::DeleteKeepingSnapshots(own)])?)
            }
            _ => OperatorRequest::SnapshotCreate { target: target(&format!("{own}@{fresh}")), token },
        };
        self.pools[at].command(request).map(drop)
    }

    fn switch(&mut self, at: usize, change: Change) -> Result<(), Stopped> {
        let mut volumes = self.pools[at].list().0;
        volumes.retain(|it| match change {
            Change::Demote => it.role() == Role::Primary && !it.row.state.is_contested,
            _ => {
                it.role().is_source() && it.role() != Role::Primary
                    || it.role().is_copy() && it.row.base.is_some()
            }
        });
        self.pools[at].change(volumes.iter().map(|it| (it.row.volume, change)).collect())?;
        if change == (Change::Promote { is_forced: false }) {
            let other = self.pools[1 - at].list();
            for (own, other) in volumes.iter().filter_map(|it| Some((it, *other.by_id().get(&it.id())?))) {
                if own.role().is_copy() && !self.apart.contains(&own.id()) {
                    let contents = [
                        self.pools[at].read(own.row.volume, None),
                        self.pools[1 - at].read(other.row.volume, None),
                    ];
                    assert!(
                        contents[0] == contents[1] && other.role() != Role::Primary,
                        "a planned switch has lost a write"
                    );
                    self.count("planned switches");
                }
            }
        } else if change != Change::Demote {
            self.apart.extend(volumes.iter().filter(|it| it.role().is_source()).map(Volume::id));
        }
        Ok(())
    }

    /// The command may be wrong about whether the base has every write. The server must notice that.
    fn reverse(&mut self, at: usize) -> Result<(), Stopped> {
        for Volume { row, .. } in self.pools[at].list().0.into_iter().filter(|it| it.row.state.is_contested) {
            let (diverged, token) =
                (target(&format!("{}@diverged{}", row.name, self.number())), self.token());
            let pool = &mut self.pools[at];
            pool.change(vec![(row.volume, Change::Demote)])?;
            if pool
                .change(vec![(row.volume, Change::Follow(row.state.base.unwrap_or(Epoch::BEFORE_ALL)))])
                .is_err()
            {
                let epoch = pool.state().volume(row.volume).expect("it cannot fail").epoch;
                pool.command(OperatorRequest::SnapshotCreate { target: diverged, token })?;
                pool.change(vec![(row.volume, Change::Follow(epoch))]).expect("it cannot fail");
            }
            self.count("reversals");
        }
        Ok(())
    }

    fn check(&mut self) {
        let step = self.number();
        for (at, pool) in self.pools.iter().enumerate() {
            let (state, mut runs) = (pool.state(), BTreeSet::new());
            for (&volume, part) in
                state.policies().mirrored().iter().filter(|(id, _)| state.volume(**id).is_some())
            {
                for snapshot in state.snapshots(volume).filter(|it| !state.is_doomed(volume, it.epoch)) {
                    let content = pool.read(volume, Some(snapshot.epoch));
                    assert_eq!(
                        *self.contents.entry(snapshot.token).or_insert_with(|| content.clone()),
                        content,
                        "a copy differs"
                    );
                    self.runs.entry(snapshot.token).or_insert(step);
                }
                let (live, base) = (
                    pool.read(volume, None),
                    part.base.map(|it| state.snapshot(volume, it).expect("it cannot fail").token),
                );
                match self.before.insert((at, volume), (part.role, live.clone())) {
                    Some((role, _)) if role.is_copy() && !part.role.is_copy() => {
                        assert_eq!(
                            live,
                            self.contents[&base.expect("it cannot fail")],
                            "a promoted copy is not at its base"
                        );
                    }
                    Some((role, last)) if !role.is_copy() && part.role.is_copy() => {
                        assert_eq!(
                            last,
                            self.contents[&base.expect("it cannot fail")],
                            "a write is in no snapshot"
                        );
                        self.own_bases.insert((at, base.expect("it cannot fail")));
                    }
                    _ => {}
                }
                if part.role.is_copy() && !self.pools[1 - at].has_source(part.id) {
                    self.apart.insert(part.id);
                }
                let is_own = base.is_some_and(|base| self.own_bases.contains(&(at, base)));
                if part.role.is_copy() && !is_own && !self.apart.contains(&part.id) {
                    runs.extend(base.map(|base| self.runs[&base]));
                }
            }
            assert!(runs.len() <= 1, "the copies are of different runs");
        }
    }

    /// After a run was taken.
    fn check_pins(&mut self, at: usize) {
        self.check();
        for volume in
            self.pools[at].list().0.iter().filter(|it| {
                it.newest_run().is_some_and(|(_, run)| self.runs[&run.token] == self.last_number)
            })
        {
            let pinned = volume.snapshots.iter().filter(|it| matches!(it.kind, Kind::Sent(_)) && it.is_free);
            assert!(pinned.count() <= 2, "the mirror pins more than the base and the newest run");
        }
    }

    /// The first site gets every primary that is missing, and gives up each that the second has too.
    fn settle(&mut self) {
        self.is_calm = true;
        for _ in 0..3 {
            self.pull_both();
            // If the second site is demoted and the first was promoted by force, only the second can give way.
            for at in [0, 1] {
                self.reverse(at).expect("it cannot fail");
                self.pull_both();
            }
            let [own, other] = [0, 1].map(|at| self.pools[at].list());
            let lacks_primary = |it: &&Volume| {
                other
                    .by_id()
                    .get(&it.id())
                    .is_some_and(|other| other.role().is_copy() && other.row.base.is_some())
            };
            let orphans =
                own.0.iter().filter(|it| it.role().is_copy() && it.row.base.is_some()).filter(lacks_primary);
            self.pools[0]
                .change(orphans.map(|it| (it.row.volume, Change::Promote { is_forced: true })).collect())
                .expect("it cannot fail");
            self.check();
        }
        let sites = [0, 1].map(|at| self.pools[at].list());
        for (at, source) in [0, 1].into_iter().flat_map(|at| sites[at].0.iter().map(move |it| (at, it))) {
            if source.role().is_source() {
                let copy = sites[1 - at].by_id().get(&source.id()).copied().expect("a primary has no copy");
                assert!(
                    copy.role().is_copy() && copy.row.name == source.row.name && copy.row.base.is_some(),
                    "{copy:?} of {source:?}"
                );
                assert_eq!(
                    self.pools[1 - at].read(copy.row.volume, copy.row.state.base),
                    self.pools[at].read(source.row.volume, None)
                );
                let kept = copy
                    .snapshots
                    .iter()
                    .filter(|it| it.kind.is_of_run() && it.is_free && source.find(it.token).is_none());
                assert!(kept.count() <= 2, "the retention keeps too much: {copy:?}");
            }
        }
        self.pools.iter().for_each(|pool| pool.desk.check());
    }

    fn pull_both(&mut self) {
        for at in [0, 1, 0, 1, 0, 1] {
            self.pools.iter_mut().for_each(|pool| pool.pass(Duration::from_secs(2)));
            let _ = self.pull(at);
            self.check();
        }
    }
}

/// Returns how often each kind of event has happened.
fn run_seeds(broken: Broken) -> BTreeMap<&'static str, u64> {
    let mut counts = BTreeMap::new();
    for seed in crate::seeds::seeds(40) {
        println!("seed {seed}");
        let mut world = World { counts, ..World::new(seed, broken) };
        (0..150).for_each(|_| world.step());
        world.settle();
        counts = world.counts;
    }
    counts
}

#[test]
fn copies_stay_usable_and_no_write_is_overwritten() {
    let counts = run_seeds(Broken::default());
    println!("{counts:?}");
    for event in ["runs", "resumed transfers", "copies that are clones", "planned switches", "reversals"] {
        assert!(counts.contains_key(event), "the seeds had no {event}");
    }
}

#[test]
fn a_runner_discards_neither_a_primary_nor_a_complete_copy() {
    let mut world = World { is_calm: true, ..World::new(0, Broken::default()) };
    world.pull_both();
    for (pool, cause) in world.pools.iter_mut().zip(["is no longer a copy", "must be copied anew"]) {
        let before = pool.list().0.remove(0).row;
        let changes = vec![(before.volume, Change::Discard)];
        let refusal = pool.refusal(MirrorRequest::Change { mirror: name("dr"), changes });
        assert!(refusal.contains(cause), "{refusal}");
        assert_eq!(pool.list().0[0].row, before);
    }
}

#[test]
fn a_hold_keeps_an_incomplete_copy() {
    let interrupt_a_first_copy = |seed| {
        let mut world = World::new(seed, Broken::default());
        for at in [0, 1] {
            let _ = world.pull(at);
        }
        let mut volumes = world.pools[1].list().0.into_iter();
        Some((volumes.find(|it| it.role().is_copy() && it.snapshots.is_empty())?.row, world))
    };
    let (copy, mut world) = (0..500).find_map(interrupt_a_first_copy).expect("a seed cuts the link");
    let pool = &mut world.pools[1];
    let hold = |is_held| {
        let target = target(copy.name.as_str());
        OperatorRequest::Policy(PolicyRequest::HoldAs { target, owner: name("default"), is_held })
    };
    pool.command(hold(true)).expect("it cannot fail");
    for change in [Change::Discard, Change::Exclude] {
        let changes = vec![(copy.volume, change)];
        let refusal = pool.refusal(MirrorRequest::Change { mirror: name("dr"), changes });
        assert!(refusal.contains("is held"), "{refusal}");
    }
    pool.command(hold(false)).expect("it cannot fail");
    pool.change(vec![(copy.volume, Change::Discard)]).expect("it cannot fail");
    assert!(!pool.names().contains(&copy.name));
}

#[cfg(feature = "canary")]
mod canaries {
    use csnap_server::core::canary::{Broken, Canary};

    use super::run_seeds;

    #[test]
    #[should_panic(expected = "a promoted copy is not at its base")]
    fn canary_promote_half_run() {
        run_seeds(Broken::rule(Canary::PromoteHalfRun));
    }

    #[test]
    #[should_panic(expected = "a copy differs")]
    fn canary_write_while_demoted() {
        run_seeds(Broken::rule(Canary::WriteWhileDemoted));
    }

    #[test]
    #[should_panic(expected = "a write is in no snapshot")]
    fn canary_follow_over_writes() {
        run_seeds(Broken::rule(Canary::FollowOverWrites));
    }

    #[test]
    #[should_panic(expected = "a copy differs")]
    fn canary_stage_over_leftovers() {
        run_seeds(Broken::rule(Canary::StageOverLeftovers));
    }
}
