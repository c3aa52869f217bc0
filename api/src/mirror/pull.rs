//! Keeps this site's copies up to date, in the rounds that [`csnap_mirror::core`] describes.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use anyhow::Context;
use csnap_mirror::core::plan::{self, Job, Plan};
use csnap_mirror::core::{Site, chores, source};
use csnap_mirror::shell::wire::{Reply, Request};
use csnap_mirror::shell::{Broken, Link};
use csnap_proto::message::mirror::{End, LIST_MAX, Mirror, MirrorRequest, Role, TEXT_BYTES_MAX};
use csnap_proto::{Name, Target, WallMillis};
use tokio::time::Instant;
use tracing::{info, warn};

use super::roles::clean_up_after_leavers;
use super::runner::POLL_EVERY;
use super::site;
use super::transfer::{Paused, Transfers};
use crate::cluster::Cluster;
use crate::delete::DeleteOptions;
use crate::error::one_line;
use crate::keys;
use crate::repo::runner::is_fenced;
use crate::session::Session;
use crate::staging::Room;

/// A failed round is repeated after the first of these, and then after twice as long each time, or after the interval if that is shorter.
const RETRY: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(60)];

/// New copies get at least this long in each round, also if the run has taken its whole interval.
const SEEDING_MIN: Duration = Duration::from_secs(5);

struct Round<'a> {
    cluster: &'a Cluster,
    session: Session,
    name: &'a Name,
    mirror: Mirror,
    link: &'a mut Link,
    /// The other site is in the middle of sending a snapshot.
    is_streaming: bool,
    own: Site,
    /// The names of all volumes of this pool.
    taken: BTreeSet<Name>,
    other: Site,
    /// The other site's time and this site's, at the last list.
    clocks: [WallMillis; 2],
    troubles: Vec<String>,
}

pub(super) async fn run(cluster: &Cluster, name: &Name, mut link: Link) -> anyhow::Result<Infallible> {
    let mut session = cluster.session().await?;
    site::edit(&mut session, name, |mirror| drop(mirror.trouble.take_if(|it| site::is_about_link(it))))
        .await?;
    let (mut due, mut seen, mut retry) = (Instant::now(), None, RETRY[0]);
    loop {
        let (mirror, orders) = poll(&mut session, name, &mut link).await?;
        if seen.replace(orders) == Some(orders) && Instant::now() < due {
            session.pause(POLL_EVERY.min(due - Instant::now())).await?;
            continue;
        }
        let (began, every) = (Instant::now(), Duration::from_millis(mirror.settings.every_ms));
        let (own, other, taken, troubles) = Default::default();
        let (clocks, link) = ([site::now(); 2], &mut link);
        let mut round = Round {
            cluster,
            session: cluster.session().await?,
            name,
            mirror,
            link,
            is_streaming: false,
            own,
            taken,
            other,
            clocks,
            troubles,
        };
        // A run may fail each time because of one of its snapshots, so it is resumed only once.
        let result = session
            .during(async { Ok(Box::pin(round.run(orders.2, retry <= 2 * RETRY[0], began + every)).await) })
            .await?;
        round.session.close().await;
        let is_overtaken = site::mirror(&mut session, name).await?.orders != orders.0;
        let error = match result {
            Ok(is_due) => {
                (due, retry) = (if is_due { began } else { began + every }, RETRY[0]);
                site::set_trouble(&mut session, name, summary(&round.troubles).as_deref()).await?;
                continue;
            }
            Err(error) if error.is::<Broken>() || error.is::<Paused>() || is_fenced(&error) => {
                return Err(error);
            }
            Err(error) => error,
        };
        due = Instant::now() + retry.min(every);
        if !is_overtaken {
            warn!("mirror {name}: {error:#}");
            site::set_trouble(&mut session, name, Some(&one_line(&error))).await?;
            retry = RETRY[1].min(2 * retry);
        }
        if round.is_streaming {
            session.pause(if is_overtaken { Duration::ZERO } else { every.min(RETRY[1] / 4) }).await?;
            return Err(error);
        }
    }
}

/// Returns the mirror, and what changes when an operator at either site gives an order. Its last part says that the other site is ending.
async fn poll(
    session: &mut Session,
    name: &Name,
    link: &mut Link,
) -> anyhow::Result<(Mirror, (u64, u64, bool))> {
    let mirror = site::mirror(session, name).await?;
    anyhow::ensure!(mirror.peer_key == Some(link.peer_key), "another site has used a new token");
    let poll = Request::Poll { every_ms: mirror.settings.every_ms, trouble: mirror.trouble.clone() };
    let Reply::State { orders, is_ending, addresses } = session.during(link.ask(&poll)).await? else {
        return Err(Link::unexpected());
    };
    let is_valid =
        (1..=LIST_MAX).contains(&addresses.len()) && addresses.iter().all(|it| it.len() <= TEXT_BYTES_MAX);
    if is_valid && matches!(&mirror.end, End::Dials { addresses: known } if *known != addresses) {
        site::edit(session, name, |it| it.end = End::Dials { addresses: addresses.clone() }).await?;
    }
    let orders = (mirror.orders, orders, is_ending);
    Ok((mirror, orders))
}

fn summary(troubles: &[String]) -> Option<String> {
    let more = if troubles.len() > 1 { format!(" (and {} more)", troubles.len() - 1) } else { String::new() };
    troubles.first().map(|first| format!("{first}{more}"))
}

impl Round<'_> {
    /// Returns whether another round is due at once: a new copy is ready to join the runs, or the run was an older one.
    async fn run(
        &mut self,
        is_other_ending: bool,
        may_resume: bool,
        next_run: Instant,
    ) -> anyhow::Result<bool> {
        self.list_other(&Request::List).await?;
        self.list_own().await?;
        self.do_chores(is_other_ending).await?;
        if is_other_ending && self.own.0.iter().all(|it| it.role() == Role::Excluded) {
            info!("the other site has ended the mirror {}", self.name);
            return site::delete(&mut self.session, self.name).await.map(|()| false);
        }
        self.confirm().await?;
        let wanted = plan::wanted_run(&self.own, &self.other, &self.taken, may_resume);
        let is_fresh = !wanted.is_empty();
        if is_fresh && !self.mirror.is_ending {
            self.list_other(&Request::Take(wanted)).await?;
        }
        let (own, other) = (self.own.clone(), self.other.clone());
        let Plan { run, seeds, troubles, is_run_incomplete } = plan::plan(&own, &other, &self.taken);
        anyhow::ensure!(!is_run_incomplete, "the other site's volumes changed while it took a run");
        self.troubles.extend(troubles);
        if run.is_empty() && seeds.is_empty() {
            return Ok(false);
        }
        let mut held = BTreeMap::new();
        for volume in &own.0 {
            let at = |name: &Name| Target { volume: volume.row.name.clone(), snapshot: Some(name.clone()) };
            held.extend(volume.snapshots.iter().map(|it| ((it.token, volume.key().cloned()), at(&it.name))));
        }
        let room = Room::measure(&mut self.session).await?;
        let mut transfers =
            Transfers { mirror: self.name, settings: self.mirror.settings, clocks: self.clocks, room, held };
        if !run.is_empty() {
            self.publish_run(&mut transfers, &run).await?;
        }
        let until = next_run.max(Instant::now() + SEEDING_MIN);
        let mut has_seeded = false;
        for job in &seeds {
            let until = Some(until).filter(|_| has_seeded || !run.is_empty());
            if until.is_some_and(|until| Instant::now() > until) {
                break;
            }
            has_seeded |= self.seed(&mut transfers, job, until).await?;
        }
        Ok(has_seeded || !is_fresh && !run.is_empty() && self.troubles.is_empty())
    }

    async fn list_other(&mut self, request: &Request) -> anyhow::Result<()> {
        match self.session.during(self.link.ask(request)).await? {
            Reply::Volumes { site, now, roots, trouble }
                if site.is_valid() && roots.len() <= site.0.len() =>
            {
                for root in roots {
                    keys::adopt(&self.session, &keys::open_pool(&self.session).await?, &root.parse()?)
                        .await?;
                }
                (self.other, self.clocks) = (site, [now, site::now()]);
                self.troubles.extend(trouble);
                Ok(())
            }
            _ => Err(Link::unexpected()),
        }
    }

    async fn list_own(&mut self) -> anyhow::Result<()> {
        self.own = site::volumes(&mut self.session, self.name, true).await?;
        self.taken = self.session.volumes().await?.into_iter().map(|volume| volume.name).collect();
        Ok(())
    }

    async fn do_chores(&mut self, is_other_ending: bool) -> anyhow::Result<()> {
        if let Some(request) = chores::roles(self.name, &self.own, &self.other, is_other_ending) {
            self.session.done(request).await?;
            Box::pin(clean_up_after_leavers(self.cluster, &mut self.session, self.name, &self.own.0)).await?;
            self.list_own().await?;
        }
        site::prune(&mut self.session, &source::released(&self.own)).await?;
        let settings = &self.mirror.settings;
        // Also before a run, which may need the space.
        let expired = [
            chores::expired(&self.own, &self.other, settings),
            chores::outlived(&self.own, settings, site::now()),
        ]
        .concat();
        site::prune(&mut self.session, &expired).await?;
        for gone in chores::abandoned(&self.own, &self.other, settings) {
            // A hold, a reader or a trash without room keeps it.
            if self.cluster.delete_volume(&gone.row.name, &DeleteOptions::new().recursive(true)).await.is_ok()
            {
                info!("deleted {}, whose primary is gone, and whose retention has ended", gone.row.name);
            }
        }
        let requests = chores::properties(&self.own, &self.other, &self.taken);
        for request in requests.iter().cloned() {
            self.troubles.extend(self.session.request(request).await.err().as_ref().map(one_line));
        }
        if requests.is_empty() && expired.is_empty() { Ok(()) } else { self.list_own().await }
    }

    async fn confirm(&mut self) -> anyhow::Result<()> {
        let confirmations = chores::confirmations(&self.own, &self.other);
        if !confirmations.is_empty() {
            self.session.during(self.link.ask(&Request::Confirm(confirmations))).await?;
        }
        Ok(())
    }

    async fn publish_run(&mut self, transfers: &mut Transfers<'_>, run: &[Job<'_>]) -> anyhow::Result<()> {
        let mut arrivals = Vec::new();
        for job in run {
            let staged = transfers.stage(&mut self.session, (self.link, &mut self.is_streaming), job, None);
            arrivals.push(
                Box::pin(staged).await.with_context(|| format!("cannot update {}", job.source.row.name))?,
            );
        }
        site::order(&mut self.session, MirrorRequest::Publish(arrivals)).await?;
        self.own = site::volumes(&mut self.session, self.name, true).await?;
        self.confirm().await?;
        site::prune(&mut self.session, &chores::expired(&self.own, &self.other, &self.mirror.settings)).await
    }

    /// Returns whether it has succeeded. One new copy that fails does not hold up the others.
    async fn seed(
        &mut self,
        transfers: &mut Transfers<'_>,
        job: &Job<'_>,
        until: Option<Instant>,
    ) -> anyhow::Result<bool> {
        let seeded = async {
            let arrival =
                transfers.stage(&mut self.session, (self.link, &mut self.is_streaming), job, until).await?;
            site::order(&mut self.session, MirrorRequest::Publish(vec![arrival])).await
        };
        match Box::pin(seeded).await.with_context(|| format!("cannot copy {}", job.source.row.name)) {
            Err(error) if self.is_streaming || error.is::<Broken>() || is_fenced(&error) => Err(error),
            seeded => Ok(seeded.map_err(|error| self.troubles.push(one_line(&error))).is_ok()),
        }
    }
}
