//! A new volume while it is being filled. Only the process that fills a draft can attach it.
//!
//! A draft is hidden at first, and the server removes it if the session ends. With its first snapshot or [`Draft::keep`] it is listed
//! under a name of its own, and outlives the command. The same command finds it again by that name.

use csnap_proto::message::label::{DRAFT, DRAFT_OF};
use csnap_proto::message::operate::{OperatorRequest, Source};
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::message::staging::StagingRequest;
use csnap_proto::{Epoch, Name, Target, VolumeId, WallMillis};

use super::writer::commit;
use crate::cluster::Cluster;
use crate::create::{VolumeOptions, create};
use crate::delete::DeleteOptions;
use crate::error::{Result, fail, unless_missing};
use crate::import::hidden;
use crate::keys;
use crate::label::{self, Labels};
use crate::session::Session;
use crate::stream::Identity;

/// How a draft is created.
pub(crate) struct Shape {
    pub(crate) size_bytes: u64,
    pub(crate) options: VolumeOptions,
    /// The draft is a clone of this snapshot.
    pub(crate) parent: Option<Target>,
}

impl Shape {
    async fn allows_key_of(&self, session: &mut Session, draft: VolumeId) -> anyhow::Result<bool> {
        let label = keys::label_of(session, draft).await?;
        let Some(parent) = &self.parent else {
            return self.options.keying.allows(session, label.as_deref()).await;
        };
        let parent = session.volume(&parent.volume).await?.id;
        Ok(keys::label_of(session, parent).await? == label)
    }
}

pub(crate) struct Draft {
    pub(crate) name: Name,
    pub(crate) id: VolumeId,
    /// As they were when this process took the draft over.
    pub(crate) labels: Labels,
    /// It outlives the command.
    pub(crate) is_kept: bool,
    /// An earlier command has written to it.
    pub(crate) is_resumed: bool,
    final_name: Name,
}

impl Draft {
    /// The name of the draft for the volume `final_name`, for the work that `key` identifies.
    pub(crate) fn name_for(verb: &str, final_name: &Name, key: impl IntoIterator<Item = u8>) -> Name {
        let digest = blake3::hash(&Vec::from_iter(key.into_iter().chain(final_name.as_str().bytes())));
        Name::new(format!("{verb}-{:.64}-{:.12}", final_name.as_str(), digest.to_hex().as_str()))
            .expect("it has only the characters of names, and is short")
    }

    /// A draft that cannot be resumed. It has its final name at once, and its first snapshot publishes it.
    pub(crate) async fn temporary(session: &mut Session, name: &Name, shape: Shape) -> anyhow::Result<Self> {
        let Shape { size_bytes, options, parent } = shape;
        let source = |layout| parent.map_or_else(|| hidden(layout), |of| Source::Scratch { of });
        let id = create(session, name, size_bytes, source, &options).await?.id;
        let (name, final_name) = (name.clone(), name.clone());
        Ok(Self { name, id, labels: Labels::new(), is_kept: false, is_resumed: false, final_name })
    }

    /// Creates the draft `name`, or takes over that of an interrupted command. One with another key is of no use, and is replaced.
    pub(crate) async fn open(
        (cluster, session): (&Cluster, &mut Session),
        name: &Name,
        final_name: &Name,
        shape: Shape,
    ) -> anyhow::Result<Self> {
        let earlier = unless_missing(session.volume(name).await, true)?;
        if let Some(by) = earlier.iter().flat_map(|it| &it.attached).find(|by| by.snapshot.is_none()) {
            fail!(
                Busy,
                "process {} on node {node} is already writing {final_name}; wait for it, or if that node is lost, \
                 power it off and run csnap node fence {node} --fenced",
                by.pid,
                node = by.node
            );
        }
        let mut draft = match earlier {
            Some(earlier) if shape.allows_key_of(session, earlier.id).await? => {
                let (name, final_name) = (name.clone(), name.clone());
                Self {
                    name,
                    id: earlier.id,
                    labels: Labels::new(),
                    is_kept: true,
                    is_resumed: true,
                    final_name,
                }
            }
            unfit => {
                if unfit.is_some() {
                    Box::pin(cluster.discard(name)).await?;
                }
                Self::temporary(session, name, shape).await?
            }
        };
        draft.final_name = final_name.clone();
        let writer = session.attach_config().await?.instance.to_string();
        let labels = [(DRAFT, Some(writer)), (DRAFT_OF, Some(final_name.to_string()))];
        draft.labels = draft.label(session, labels).await?;
        Ok(draft)
    }

    /// Sets labels, or removes those without a value. Returns all labels.
    pub(crate) async fn label(
        &self,
        session: &mut Session,
        changes: impl IntoIterator<Item = (&str, Option<String>)>,
    ) -> anyhow::Result<Labels> {
        let changes = changes.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        label::ask(session, PolicyRequest::Label { of: (self.id, None), changes, only_if: None }).await
    }

    pub(crate) async fn keep(&mut self, session: &mut Session) -> anyhow::Result<()> {
        assert_ne!(self.name, self.final_name, "a temporary draft would be published incomplete");
        if !self.is_kept {
            session.done(OperatorRequest::VolumePublish { name: self.name.clone() }).await?;
        }
        self.is_kept = true;
        Ok(())
    }

    /// Discards the live content, and continues from one of the draft's snapshots.
    pub(crate) async fn branch_from(&self, session: &mut Session, snapshot: Epoch) -> anyhow::Result<()> {
        session.done(OperatorRequest::Staging(StagingRequest::Branch(self.id, snapshot))).await
    }

    pub(crate) fn target(&self, snapshot: &Name) -> Target {
        Target { volume: self.name.clone(), snapshot: Some(snapshot.clone()) }
    }

    pub(crate) async fn snapshot(
        &mut self,
        session: &mut Session,
        snapshot: &Identity,
        created: Option<WallMillis>,
    ) -> anyhow::Result<()> {
        commit(session, self.target(&snapshot.name), snapshot.token, created).await?;
        self.is_kept = true;
        Ok(())
    }

    /// Gives the draft its final name, which makes it an ordinary volume.
    pub(crate) async fn publish(&self, session: &mut Session) -> anyhow::Result<()> {
        assert!(self.is_kept, "a draft is published with a snapshot");
        if self.name == self.final_name {
            return Ok(());
        }
        self.label(session, [(DRAFT, Some(String::new()))]).await?;
        session
            .done(OperatorRequest::VolumeRename { from: self.name.clone(), to: self.final_name.clone() })
            .await
    }
}

impl Cluster {
    /// Deletes a volume that csnap has made or renamed for its own purposes, with its snapshots and their holds, if it exists.
    pub(crate) async fn discard(&self, volume: &Name) -> Result<()> {
        self.release_all_holds(volume).await?;
        let options = DeleteOptions::new().recursive(true).now(true).if_exists(true);
        self.clone().on_event(|_| {}).delete_volume(volume, &options).await.map(drop)
    }

    pub(crate) async fn release_all_holds(&self, volume: &Name) -> Result<()> {
        for (target, owners) in self.holds().await?.into_iter().filter(|(held, _)| held.volume == *volume) {
            for owner in owners {
                self.release_hold_as(std::slice::from_ref(&target), &owner).await?;
            }
        }
        Ok(())
    }
}
