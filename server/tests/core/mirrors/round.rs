//! A runner's round, in the steps that `csnap_mirror::core` describes. Anything may happen between two of them.

use std::collections::BTreeSet;

use csnap_mirror::core::plan::{self, Job, Leg};
use csnap_mirror::core::{Site, chores, source};
use csnap_proto::message::mirror::{Arrival, Change, MirrorReply, MirrorRequest, Progress, Since};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Source};
use csnap_proto::{Epoch, VolumeId};

use super::pool::{CHUNKS, Process, Stopped};
use super::{SETTINGS, World};
use crate::words::{name, volume_from};

pub(super) struct Round<'a> {
    pub(super) world: &'a mut World,
    /// The site that pulls.
    pub(super) at: usize,
    pub(super) runner: Process,
}

impl Round<'_> {
    fn ask(&mut self, request: OperatorRequest) -> Result<OperatorReply, Stopped> {
        self.world.interfere()?;
        self.world.pools[self.at].ask(self.runner, request)
    }

    fn order(&mut self, request: MirrorRequest) -> Result<OperatorReply, Stopped> {
        self.ask(OperatorRequest::Mirror(request))
    }

    fn own(&mut self) -> Site {
        self.world.pools[self.at].list()
    }

    fn other(&mut self) -> Result<Site, Stopped> {
        self.world.interfere()?;
        Ok(self.world.pools[1 - self.at].list())
    }

    pub(super) fn run(&mut self) -> Result<(), Stopped> {
        let (at, mirror) = (self.at, name("dr"));
        self.world.pools[1 - at].order(MirrorRequest::PickUp(mirror.clone()))?;
        let mut other = self.other()?.offered();
        if let Some(request) = chores::roles(&mirror, &self.own(), &other, false) {
            self.ask(request)?;
        }
        for request in chores::properties(&self.own(), &other, &self.world.pools[at].names()) {
            let _ = self.world.pools[at].ask(self.runner, request);
        }
        let outlived = chores::outlived(&self.own(), &SETTINGS, self.world.pools[at].desk.wall);
        let expired = chores::expired(&self.own(), &other, &SETTINGS);
        self.order(MirrorRequest::Prune([expired, outlived].concat()))?;
        self.confirm(&other)?;
        let (own, taken) = (self.own(), self.world.pools[at].names());
        let wanted = plan::wanted_run(&own, &other, &taken, self.world.rng.below(4) > 0);
        if !wanted.is_empty() {
            let (replaced, create) = source::take(&self.other()?, &wanted, "run", self.world.token());
            self.world.pools[1 - at].order(MirrorRequest::Prune(replaced))?;
            create.map(|create| self.world.pools[1 - at].command(create)).transpose()?;
            self.world.check_pins(1 - at);
            other = self.other()?.offered();
        }
        assert!(other.is_valid());
        let plan = plan::plan(&own, &other, &taken);
        if plan.is_run_incomplete {
            return Err(Stopped);
        } else if !plan.run.is_empty() {
            let arrivals = plan.run.iter().map(|job| self.stage(job)).collect::<Result<_, _>>()?;
            self.order(MirrorRequest::Publish(arrivals))?;
            self.world.count("runs");
            self.confirm(&other)?;
            let expired = chores::expired(&self.own(), &other, &SETTINGS);
            self.order(MirrorRequest::Prune(expired))?;
        }
        for job in &plan.seeds {
            let arrival = self.stage(job)?;
            self.order(MirrorRequest::Publish(vec![arrival]))?;
        }
        Ok(())
    }

    fn confirm(&mut self, other: &Site) -> Result<(), Stopped> {
        let confirmations = chores::confirmations(&self.own(), other);
        let (changes, replaced) = source::confirm(&self.other()?, &confirmations);
        self.world.pools[1 - self.at].change(changes)?;
        self.world.interfere()?;
        self.world.pools[1 - self.at].order(MirrorRequest::Prune(replaced)).map(drop)
    }

    fn stage(&mut self, job: &Job<'_>) -> Result<Arrival, Stopped> {
        let volume = job.copy.map_or_else(|| self.create(job), |copy| Ok(copy.row.volume))?;
        let mut last = None;
        for leg in &job.legs {
            if let Some(arrival) = last.replace(job.arrival(volume, leg, |time| time)) {
                self.order(MirrorRequest::Publish(vec![arrival]))?;
            }
            if leg.like.is_none() {
                self.transfer(volume, job, leg)?;
            }
        }
        Ok(last.expect("it cannot fail"))
    }

    fn create(&mut self, job: &Job<'_>) -> Result<VolumeId, Stopped> {
        let (pool, row) = (&mut self.world.pools[self.at], &job.source.row);
        if let Some(old) = job.discards {
            pool.change(vec![(old.row.volume, Change::Discard)])?;
        }
        let mut how = Source::ImportThin;
        if job.legs[0].since == Since::Origin {
            let own = pool.list();
            let mut parents = own.0.iter().filter_map(|it| Some((it, it.find(row.origin?)?)));
            let (volume, snapshot) = parents.next().ok_or(Stopped)?;
            how = Source::Scratch {
                of: format!("{}@{}", volume.row.name, snapshot.name).parse().expect("it cannot fail"),
            };
            self.world.count("copies that are clones");
        }
        let OperatorReply::Volume(made) = self.ask(volume_from(how, row.name.as_str(), CHUNKS * 4096))?
        else {
            panic!()
        };
        self.order(MirrorRequest::Adopt { mirror: name("dr"), volume: made.id, id: row.state.id })?;
        Ok(made.id)
    }

    fn transfer(
        &mut self,
        volume: VolumeId,
        job: &Job<'_>,
        &Leg { snapshot, since, .. }: &Leg<'_>,
    ) -> Result<(), Stopped> {
        let staged = self.order(MirrorRequest::Stage { volume, snapshot: snapshot.token, since })?;
        let OperatorReply::Mirror(MirrorReply::Staged { progress, must_copy: false }) = staged else {
            panic!("{staged:?}")
        };
        let (source, from) = (&self.world.pools[1 - self.at], job.source.row.volume);
        let base = match since {
            Since::Snapshot(token) => Some(job.source.find(token).expect("it cannot fail").epoch),
            Since::Origin | Since::Nothing => None,
        };
        if base
            .into_iter()
            .chain([snapshot.epoch])
            .any(|epoch| source.state().snapshot(from, epoch).is_none())
        {
            return Err(Stopped);
        }
        let changed = match since {
            Since::Nothing => BTreeSet::from_iter(0..CHUNKS),
            _ => source.changed(from, base.unwrap_or(Epoch::BEFORE_ALL), snapshot.epoch),
        };
        let content = source.read(from, Some(snapshot.epoch));
        if progress.offset > 0 {
            self.world.count("resumed transfers");
        }
        for &chunk in changed.range(progress.offset..) {
            self.world.interfere()?;
            self.world.pools[self.at].write(
                Some(self.runner),
                volume,
                chunk,
                content[usize::try_from(chunk).expect("it cannot fail")],
            )?;
            if self.world.rng.below(2) == 0 {
                self.order(MirrorRequest::Progress(volume, Progress { offset: chunk + 1, ..progress }))?;
            }
        }
        self.order(MirrorRequest::Progress(
            volume,
            Progress { offset: CHUNKS, is_complete: true, ..progress },
        ))
        .map(drop)
    }
}
