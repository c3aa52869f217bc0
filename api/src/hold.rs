//! Holds, which protect volumes and snapshots from deletion.

use std::collections::BTreeMap;

use csnap_admin::fail;
use csnap_admin::text;
use csnap_proto::message::policy::{Held, PolicyReply, PolicyRequest};
use csnap_proto::{Name, Target};

use crate::cluster::Cluster;
use crate::error::Result;
use crate::session::{Session, expect_snapshot};

/// The owner of a hold for which none was named.
pub const DEFAULT_OWNER: &str = csnap_proto::message::policy::DEFAULT_OWNER;

/// The owners that hold each volume and snapshot.
pub type Holds = BTreeMap<Target, Vec<Name>>;

impl Cluster {
    /// Protects snapshots from every kind of deletion, in the name of [`DEFAULT_OWNER`]. Changes nothing unless all of them exist.
    pub async fn hold(&self, targets: &[Target]) -> Result<()> {
        targets.iter().try_for_each(expect_snapshot)?;
        self.hold_as(targets, &default_owner()).await
    }

    /// Undoes [`Self::hold`].
    pub async fn release_hold(&self, targets: &[Target]) -> Result<()> {
        targets.iter().try_for_each(expect_snapshot)?;
        self.release_hold_as(targets, &default_owner()).await
    }

    /// Protects volumes or snapshots until every owner has released them. Changes nothing unless all of them exist. A volume's hold does
    /// not cover its snapshots.
    pub async fn hold_as(&self, targets: &[Target], owner: &Name) -> Result<()> {
        let mut session = self.session().await?;
        let held = set(&mut session, targets, owner, true).await;
        session.finish(held).await
    }

    /// Undoes [`Self::hold_as`]. The holds of other owners stay.
    pub async fn release_hold_as(&self, targets: &[Target], owner: &Name) -> Result<()> {
        let mut session = self.session().await?;
        let left = async {
            set(&mut session, targets, owner, false).await?;
            list(&mut session).await
        };
        let left = left.await;
        for (target, owners) in
            session.finish(left).await?.iter().filter(|(target, _)| targets.contains(target))
        {
            self.events.notice(&format!("{target} is still held by {}", text::names(owners)));
        }
        Ok(())
    }

    /// All holds.
    pub async fn holds(&self) -> Result<Holds> {
        let mut session = self.session().await?;
        let holds = list(&mut session).await;
        session.finish(holds).await
    }
}

fn default_owner() -> Name {
    Name::new(DEFAULT_OWNER).expect("letters are a name")
}

async fn set(session: &mut Session, targets: &[Target], owner: &Name, is_held: bool) -> anyhow::Result<()> {
    for target in targets {
        match target.snapshot {
            Some(_) => drop(session.snapshot(target).await?),
            None => drop(session.volume(&target.volume).await?),
        }
    }
    for target in targets.iter().cloned() {
        session.policy(PolicyRequest::HoldAs { target, owner: owner.clone(), is_held }).await?;
    }
    // A server of 0.5 answers this request without looking at the marks.
    if !is_held
        && owner.as_str() == DEFAULT_OWNER
        && let Some(kept) =
            session.marked().await?.iter().find(|it| it.marks.is_held && targets.contains(&it.target))
    {
        fail!(
            Unavailable,
            "{} is still held; if the cluster is being upgraded, finish that and try again",
            kept.target
        );
    }
    Ok(())
}

pub(crate) async fn list(session: &mut Session) -> anyhow::Result<Holds> {
    let marked = session.marked().await?.into_iter().filter(|marked| marked.marks.is_held);
    let mut holds: Holds = marked.map(|marked| (marked.target, vec![default_owner()])).collect();
    let owned = session.list::<Held>(
        |last| PolicyRequest::HoldList { after: last.map(|last| last.id) },
        |reply| if let PolicyReply::Holds(rows) = reply { Some(rows) } else { None },
    );
    for Held { target, owners, .. } in owned.await? {
        let all = holds.entry(target).or_default();
        all.extend(Vec::from_iter(owners.into_iter().filter(|owner| !all.contains(owner))));
    }
    Ok(holds)
}
