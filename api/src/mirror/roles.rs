//! Switches the sites of a mirror, and ends it.

use std::time::Duration;

use csnap_admin::text;
use csnap_mirror::core::{Volume, source};
use csnap_proto::message::label::{Creation, Labels};
use csnap_proto::message::mirror::{Change, End, Kind, Mirror, MirrorRequest, Role};
use csnap_proto::{Name, RequestToken, Target, WallMillis};
use csnap_transport::os::draw;
use tokio::time::Instant;

use super::runner::POLL_EVERY;
use super::site;
use super::status::{MirroredVolume, describe_promoted, is_handed_over};
use crate::cluster::Cluster;
use crate::consent::{Consent, Loss};
use crate::delete::DeleteOptions;
use crate::diff;
use crate::error::{Code, Result, code_of, fail};
use crate::session::{OWNERSHIP_ENDS_WITHIN, RETRY_PAUSE, Session, live};

/// A transfer makes way at once, but a lost runner keeps its copy until its lease has expired.
const RUNNER_ENDS_WITHIN: Duration = Duration::from_secs(30);

/// After a site has returned, the other finds it within this.
const MEET_WITHIN: Duration = Duration::from_secs(20);

/// One command for some volumes of a mirror, or for all if `named` is empty.
struct Command<'a> {
    session: Session,
    name: &'a Name,
    named: &'a [Name],
}

impl Cluster {
    /// Stops all writes to this site's primaries, and waits until the other site has the last of them. It is refused while a guest runs.
    /// The other site can then be [promoted](Self::promote_mirror), and these volumes become its copies.
    ///
    /// Here and below, an empty list of `volumes` means all of the mirror. Returns the volumes that were demoted.
    pub async fn demote_mirror(&self, name: &Name, volumes: &[Name]) -> Result<Vec<Name>> {
        let mut command = Command { session: self.session().await?, name, named: volumes };
        let done = Box::pin(command.demote()).await;
        command.session.finish(done).await
    }

    /// Makes this site's copies writable, all at once, and from the same run. It needs nothing from the other site, but it needs consent
    /// unless that was demoted. It also undoes a demotion. Returns the volumes as they were before.
    pub async fn promote_mirror(
        &self,
        name: &Name,
        volumes: &[Name],
        consent: Consent,
    ) -> Result<Vec<MirroredVolume>> {
        let mut command = Command { session: self.session().await?, name, named: volumes };
        let done = Box::pin(command.promote(consent)).await;
        command.session.finish(done).await
    }

    /// Where both sites have a primary, makes this site's a copy of the other's. Returns the volumes, each with the snapshot that keeps
    /// what was written here since the sites were last alike.
    pub async fn reverse_mirror(&self, name: &Name, volumes: &[Name]) -> Result<Vec<(Name, Option<Target>)>> {
        let mut command = Command { session: self.session().await?, name, named: volumes };
        let done = Box::pin(command.reverse()).await;
        command.session.finish(done).await
    }

    /// Ends a mirror, or takes volumes out of it. Copies become ordinary volumes with the content of their last run, and keep their
    /// snapshots. Primaries lose the snapshots that were kept for the other site.
    pub async fn remove_mirror(&self, name: &Name, volumes: &[Name]) -> Result<()> {
        let mut command = Command { session: self.session().await?, name, named: volumes };
        let done = Box::pin(command.remove(self)).await;
        command.session.finish(done).await
    }
}

fn names(volumes: &[Volume]) -> Vec<Name> {
    volumes.iter().map(|volume| volume.row.name.clone()).collect()
}

impl Command<'_> {
    /// The named volumes, or else those of the mirror for which the command is meant.
    async fn chosen(
        &mut self,
        with_snapshots: bool,
        is_meant: impl Fn(&Volume) -> bool,
    ) -> anyhow::Result<Vec<Volume>> {
        let mut all = site::volumes(&mut self.session, self.name, with_snapshots).await?.0;
        all.retain(|it| if self.named.is_empty() { is_meant(it) } else { self.named.contains(&it.row.name) });
        if let Some(other) = self.named.iter().find(|name| all.iter().all(|it| it.row.name != **name)) {
            fail!(NotFound, "{other} is not in the mirror {}; see csnap mirror list", self.name);
        }
        Ok(all)
    }

    /// Waits for a runner that is making way, or for a guest that has just exited.
    async fn change(&mut self, volumes: &[Volume], change: Change) -> anyhow::Result<()> {
        let has_copies = volumes.iter().any(|it| it.role().is_copy());
        let until = Instant::now() + if has_copies { RUNNER_ENDS_WITHIN } else { OWNERSHIP_ENDS_WITHIN };
        loop {
            let changes = volumes.iter().map(|it| (it.row.volume, change)).collect();
            match site::change(&mut self.session, self.name, changes).await {
                Err(error) if code_of(&error) == Code::Busy && Instant::now() < until => {
                    self.session.pause(RETRY_PAUSE).await?
                }
                done => return done,
            }
        }
    }

    /// New volumes join at the site that was last promoted as a whole. At the second site, those that it had before stay out.
    async fn set_picking_up(&mut self, picks_up: bool) -> anyhow::Result<()> {
        let change = |mirror: &mut Mirror| {
            let from = if matches!(mirror.end, End::Listens { .. }) { WallMillis(0) } else { site::now() };
            mirror.picks_up_from = picks_up.then(|| mirror.picks_up_from.unwrap_or(from));
        };
        if self.named.is_empty() {
            site::edit(&mut self.session, self.name, change).await?;
        }
        Ok(())
    }

    async fn demote(&mut self) -> anyhow::Result<Vec<Name>> {
        let (name, mirror) = (self.name, site::mirror(&mut self.session, self.name).await?);
        site::order(&mut self.session, MirrorRequest::PickUp(name.clone())).await?;
        let volumes = self.chosen(false, |it| it.role().is_source()).await?;
        check_uncontested(name, &volumes)?;
        if volumes.is_empty() {
            fail!(NotFound, "this site has no primary of {name}; run the command at the other site");
        } else if mirror.peer_key.is_none() {
            fail!(Unavailable, "no second site has used the token of {name} yet");
        } else if let Some(why) = mirror.trouble.filter(|it| site::is_about_link(it)) {
            fail!(Unavailable, "nothing was demoted, because {why}");
        }
        self.change(&volumes, Change::Demote).await?;
        self.set_picking_up(false).await?;
        let (began, mut told) = (Instant::now(), None);
        loop {
            let mut left = self.chosen(false, |it| volumes.iter().any(|own| own.id() == it.id())).await?;
            if let Some(back) = left.iter().find(|it| it.role() == Role::Primary) {
                fail!(Busy, "{} was promoted again meanwhile", back.row.name);
            }
            left.retain(|it| it.role().is_source() && !is_handed_over(it));
            check_uncontested(name, &left)?;
            if left.is_empty() {
                return Ok(names(&volumes));
            }
            let Mirror { trouble, peer_trouble, .. } = site::mirror(&mut self.session, name).await?;
            let why = trouble.or(peer_trouble).map(|why| format!(": {why}")).unwrap_or_default();
            if began.elapsed() > 5 * POLL_EVERY && told.replace(why.clone()).as_ref() != Some(&why) {
                self.session.events.notice(&format!(
                    "waiting until the other site has the last writes{why}; to give up, interrupt this and run csnap mirror promote {name}"
                ));
            }
            self.session.pause(2 * RETRY_PAUSE).await?;
        }
    }

    async fn promote(&mut self, consent: Consent) -> anyhow::Result<Vec<MirroredVolume>> {
        let (name, mirror) = (self.name, site::mirror(&mut self.session, self.name).await?);
        let mut volumes = self.chosen(true, |it| it.role() != Role::Excluded).await?;
        volumes.retain(|it| it.role() != Role::Primary);
        let deleted = names(&Vec::from_iter(
            volumes.extract_if(.., |it| it.row.gone_ms.is_some() && self.named.is_empty()),
        ));
        if !deleted.is_empty() {
            let deleted = text::some_names(&deleted);
            let why = format!("the other site has deleted {deleted}; name such a copy to promote it");
            if volumes.is_empty() {
                fail!(NotFound, "nothing was promoted, because {why}");
            }
            self.session.events.notice(&format!("warning: {why}"));
        }
        let is_unfinished =
            |it: &mut Volume| it.role().is_copy() && it.row.base.is_none() && self.named.is_empty();
        let unfinished = names(&Vec::from_iter(volumes.extract_if(.., is_unfinished)));
        if volumes.is_empty() && !unfinished.is_empty() {
            fail!(NotFound, "no copy of {name} is complete yet; see csnap mirror list");
        }
        let shown = Vec::from_iter(volumes.iter().filter_map(|it| describe_promoted(&mirror, it)));
        consent.check(self.losses(&mirror, &volumes).await?)?;
        self.session.set_consent(consent);
        self.change(&volumes, Change::Promote { is_forced: consent == Consent::Given }).await?;
        self.set_picking_up(true).await?;
        if !unfinished.is_empty() {
            self.session.events.notice(&format!(
                "warning: not promoted, because the first copy is not complete: {}",
                text::names(&unfinished)
            ));
        }
        Ok(shown)
    }

    async fn losses(&mut self, mirror: &Mirror, volumes: &[Volume]) -> anyhow::Result<Vec<Loss>> {
        let old = volumes.iter().filter(|it| it.role().is_copy() && !is_handed_over(it));
        let old = Vec::from_iter(old.filter_map(|it| describe_promoted(mirror, it)));
        let mut losses =
            Vec::from_iter(old.iter().filter_map(|it| it.lag).max().map(|age| Loss::RecentWrites {
                volumes: old.iter().map(|it| it.name.clone()).collect(),
                age_seconds: age.as_secs(),
            }));
        if volumes.iter().any(|it| it.role().is_source()) {
            let is_offered =
                |it: &Volume| it.newest_run().is_some_and(|(_, run)| it.role().is_final(run.epoch));
            let mut offered = self.chosen(true, |_| true).await?;
            offered.retain(is_offered);
            losses.extend((!offered.is_empty()).then(|| Loss::SolePrimary { volumes: names(&offered) }));
        }
        Ok(losses)
    }

    async fn contested(&mut self) -> anyhow::Result<Vec<Volume>> {
        let (name, until) = (self.name, Instant::now() + MEET_WITHIN);
        loop {
            let mut volumes = self.chosen(false, |it| it.role() != Role::Excluded).await?;
            // A repetition finds copies. Beside them may be volumes that the other site never had.
            let is_done = match self.named.is_empty() {
                true => volumes.iter().any(|it| it.row.state.is_contested || it.role().is_copy()),
                false => volumes.iter().all(|it| it.row.state.is_contested || it.role().is_copy()),
            };
            if is_done {
                volumes.retain(|it| it.row.state.is_contested);
                return Ok(volumes);
            } else if Instant::now() > until {
                let why = site::mirror(&mut self.session, name).await?.trouble.map(|why| format!(" ({why})"));
                fail!(
                    Invalid,
                    "the other site is not known to have been promoted{}; to switch sites, run csnap mirror demote {name}",
                    why.unwrap_or_default()
                );
            }
            self.session.events.waiting("waiting for the other site");
            self.session.pause(POLL_EVERY).await?;
        }
    }

    async fn reverse(&mut self) -> anyhow::Result<Vec<(Name, Option<Target>)>> {
        let volumes = self.contested().await?;
        if volumes.is_empty() {
            return Ok(Vec::new());
        }
        self.change(&volumes, Change::Demote).await?;
        let (session, diverged) = (&mut self.session, Name::new(format!("diverged-{}", site::stamp()))?);
        let mut last = Vec::new();
        for Volume { row, .. } in &volumes {
            let at = |name: &Name| Target { volume: row.name.clone(), snapshot: Some(name.clone()) };
            let mut unchanged = row.base.as_ref().map(|(name, _)| at(name));
            if let Some(base) = &unchanged {
                let changed = diff::between(session, base, &live(&row.name)).await?;
                let is_same = changed.ranges.is_empty()
                    && changed.of.size_bytes == session.snapshot(base).await?.size_bytes;
                unchanged.take_if(|_| !is_same);
            }
            last.push(unchanged.ok_or_else(|| at(&diverged)));
        }
        let targets = Vec::from_iter(last.iter().cloned().filter_map(std::result::Result::err));
        if !targets.is_empty() {
            session
                .request(
                    Creation::Snapshots { targets, token: RequestToken(draw()), freeze: false }
                        .labelled(Labels::new()),
                )
                .await?;
        }
        let mut changes = Vec::new();
        for (volume, Ok(snapshot) | Err(snapshot)) in volumes.iter().zip(&last) {
            changes.push((volume.row.volume, Change::Follow(session.snapshot(snapshot).await?.epoch)));
        }
        site::change(session, self.name, changes).await?;
        self.set_picking_up(false).await?;
        Ok(names(&volumes).into_iter().zip(last.into_iter().map(std::result::Result::err)).collect())
    }

    async fn remove(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let (name, is_whole) = (self.name, self.named.is_empty());
        let mirror = site::edit(&mut self.session, name, |mirror| mirror.is_ending |= is_whole).await?;
        let volumes = self.chosen(true, |_| true).await?;
        self.change(&volumes, Change::Exclude).await?;
        clean_up_after_leavers(cluster, &mut self.session, name, &volumes).await?;
        if !is_whole {
            return Ok(());
        }
        let is_linked =
            mirror.peer_key.is_some() && !mirror.trouble.is_some_and(|it| site::is_about_link(&it));
        if is_linked {
            // The other site releases its bases when it learns of the end.
            self.session.pause(3 * POLL_EVERY).await?;
        }
        match site::delete(&mut self.session, name).await {
            // Both sites were told at once.
            Err(error) if code_of(&error) == Code::NotFound => {}
            deleted => deleted?,
        }
        if mirror.peer_key.is_some() {
            self.session.events.notice("if the other site still lists the mirror, remove it there too");
        }
        Ok(())
    }
}

/// Deletes what the volumes that have left the mirror no longer need. `before` has them with their snapshots, and their former roles.
pub(super) async fn clean_up_after_leavers(
    cluster: &Cluster,
    session: &mut Session,
    name: &Name,
    before: &[Volume],
) -> anyhow::Result<()> {
    let until = Instant::now() + 5 * POLL_EVERY;
    let unfinished = Vec::from_iter(
        before.iter().filter(|it| it.role().is_copy() && it.lacks_first_run()).map(|it| it.row.volume),
    );
    loop {
        let mut leavers = site::volumes(session, name, true).await?;
        leavers.0.retain(|it| it.role() == Role::Excluded);
        site::prune(session, &source::released(&leavers)).await?;
        // A snapshot that is being sent is free once the transfer has noticed the order.
        let is_sent = leavers
            .0
            .iter()
            .flat_map(|it| &it.snapshots)
            .any(|it| matches!(it.kind, Kind::Sent(_)) && !it.is_free);
        if is_sent && Instant::now() < until {
            session.pause(POLL_EVERY / 2).await?;
            continue;
        }
        for Volume { row, .. } in
            leavers.0.iter().filter(|it| unfinished.contains(&it.row.volume) && it.lacks_first_run())
        {
            if let Err(error) = cluster.delete_volume(&row.name, &DeleteOptions::new().recursive(true)).await
            {
                session.events.notice(&format!(
                    "warning: {} is an incomplete copy, and was not deleted: {error}",
                    row.name
                ));
            }
        }
        return Ok(());
    }
}

fn check_uncontested(name: &Name, volumes: &[Volume]) -> anyhow::Result<()> {
    if let Some(volume) = volumes.iter().find(|it| it.row.state.is_contested) {
        fail!(
            Invalid,
            "{} has a primary at both sites; at the site that is to give way, run csnap mirror reverse {name}",
            volume.row.name
        );
    }
    Ok(())
}
