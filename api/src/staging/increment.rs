//! Adds the next snapshot to an existing volume. Until that snapshot is taken, others find the volume as it was.
//!
//! A thin volume takes the stream in a branch of its own, which the server drops if this process ends. An in-place volume has no
//! branches. So its stream goes into a clone of the base, and only the complete clone is copied into the volume.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::message::staging::{PARKED, StagingRequest};
use csnap_proto::{Epoch, Name, RequestToken, Target, VolumeId};

use super::writer::commit;
use super::{Draft, Incoming, Room, Shape, Writer};
use crate::cluster::Cluster;
use crate::copy::{attach, differs, release, total, without};
use crate::create::VolumeOptions;
use crate::error::{Code, code_of, fail};
use crate::resize::check_not_truncated;
use crate::session::{Session, live, unexpected};
use crate::stream::{Header, Identity};
use crate::{diff, keys, owner, sparse};

/// The process that wanted the volume asks again several times within this.
const MAKE_WAY_FOR: Duration = Duration::from_millis(500);

/// The first word in the name of a stream's draft.
pub(crate) const RECEIVING: &str = "receiving";

struct Increment<'a> {
    cluster: &'a Cluster,
    header: &'a Header,
    base: Target,
    identity: (VolumeId, Epoch),
    /// Tells this stream's staged data from that of other streams.
    token: RequestToken,
    room: Arc<Room>,
}

/// Receives the changes since the snapshot `since` of the volume `name`.
pub(crate) async fn receive(
    (cluster, session): (&Cluster, &mut Session),
    (name, since): (&Name, &Identity),
    header: &Header,
    stream: &mut Incoming,
) -> anyhow::Result<()> {
    let base = Target { volume: name.clone(), snapshot: Some(since.name.clone()) };
    let found = diff::between(session, &base, &base).await?.of;
    if found.from_token != since.token {
        bail!(
            "{base} is not the snapshot that this incremental stream is based on, although the name matches"
        );
    }
    // A volume that was restored from a repository has the same snapshots under a new key.
    if keys::label_of(session, found.volume).await? != header.key.as_ref().map(|key| key.label.to_string()) {
        fail!(
            Invalid,
            "{name} is not encrypted with the same key as the stream's volume; send a full stream"
        );
    } else if let Some(key) = &header.key {
        keys::adopt(session, &keys::open_pool(session).await?, &key.root).await?;
    }
    check_not_truncated(&session.attach_config().await?, &session.volume(name).await?).await?;
    let digest = blake3::hash(&[since.token.0, header.snapshot.token.0].concat());
    let token = RequestToken(std::array::from_fn(|at| digest.as_bytes()[at]));
    let room = Room::measure(session).await?;
    let increment = Increment { cluster, header, base, identity: (found.volume, found.from), token, room };
    if increment.reserve(session, false).await? {
        Box::pin(increment.receive_in_branch(session, stream)).await
    } else {
        Box::pin(increment.receive_in_clone(session, stream)).await
    }
}

fn can_resume_after(error: &anyhow::Error) -> bool {
    ![Code::NoSpace, Code::NotFound].contains(&code_of(error))
}

impl Increment<'_> {
    fn name(&self) -> &Name {
        &self.base.volume
    }

    /// Returns `false` if the volume has no branches, unless it may be overwritten `in_place`.
    async fn reserve(&self, session: &mut Session, in_place: bool) -> anyhow::Result<bool> {
        let (base, identity) = (self.base.clone(), self.identity);
        let begin = OperatorRequest::Staging(StagingRequest::Begin { base, identity, in_place });
        let mut reply = session.request(begin.clone()).await?;
        if reply == OperatorReply::Written {
            // A rollback in place writes the volume too, so the content decides.
            let volume = attach(&session.attach_config().await?, &live(self.name())).await?;
            let vouched = async {
                self.check_unmodified(session, &volume).await?;
                session.request(begin).await
            };
            reply = release(&volume, vouched.await).await?;
        }
        match reply {
            OperatorReply::Done => Ok(true),
            OperatorReply::MustCopy => Ok(false),
            _ => Err(unexpected()),
        }
    }

    async fn check_unmodified(
        &self,
        session: &mut Session,
        volume: &csnap_client::Volume,
    ) -> anyhow::Result<()> {
        let Self { base: target, .. } = self;
        let changed = diff::between(session, target, volume.target()).await?;
        let base = attach(&session.attach_config().await?, target).await?;
        let is_modified = async {
            Ok(base.size_bytes() != volume.size_bytes() || differs(&base, volume, &changed.ranges).await?)
        };
        if release(&base, session.during(is_modified).await).await? {
            bail!(
                "{} was modified since {target}; roll it back first: csnap snapshot rollback {target}",
                self.name()
            );
        }
        Ok(())
    }

    async fn open_reserved(&self, session: &mut Session) -> anyhow::Result<Writer> {
        let writer = Writer::open(session, self.name(), self.header.size_bytes, &self.room).await?;
        // The server undoes the receive of a process that it has lost, but never under a writer.
        if session.volume(self.name()).await?.blocked.is_none() {
            fail!(Unavailable, "the server has undone the receive, because it had lost its connection");
        }
        Ok(writer)
    }

    async fn commit(&self, session: &mut Session) -> anyhow::Result<()> {
        let Header { snapshot, created, .. } = self.header;
        let target = Target { volume: self.name().clone(), snapshot: Some(snapshot.name.clone()) };
        commit(session, target, snapshot.token, *created).await
    }

    async fn receive_in_branch(&self, session: &mut Session, stream: &mut Incoming) -> anyhow::Result<()> {
        let (name, volume) = (self.name(), self.identity.0);
        let abandon = |token| OperatorRequest::Staging(StagingRequest::Abandon(volume, token));
        loop {
            let resume = OperatorRequest::Staging(StagingRequest::Resume(volume, self.token));
            let is_resumed = session.request(resume).await? == OperatorReply::Resumed;
            if stream.offset > 0 && !is_resumed {
                bail!("{name} is unchanged, because the received data was deleted; send the stream again");
            }
            match self.write_branch(session, stream, is_resumed).await {
                Ok(()) if stream.has_ended => return Ok(()),
                Ok(()) => session.done(abandon(Some(self.token))).await?,
                Err(error) => {
                    let is_kept = can_resume_after(&error) && (is_resumed || stream.offset > 0);
                    // If this fails too, the server undoes the receive when the session ends.
                    let is_kept =
                        session.done(abandon(is_kept.then_some(self.token))).await.is_ok() && is_kept;
                    let discard = format!(
                        "; {}; unless the pool is low on space, {name}@{PARKED} keeps the received data until you delete it",
                        stream.cure()
                    );
                    return Err(
                        error.context(format!("{name} is unchanged{}", if is_kept { &discard } else { "" }))
                    );
                }
            }
            let is_free = self.wait_until_free(session).await;
            is_free.with_context(|| {
                format!("{name} was needed elsewhere during the receive; {}", stream.cure())
            })?;
        }
    }

    /// Takes the snapshot if the stream ends before anybody wants the volume.
    async fn write_branch(
        &self,
        session: &mut Session,
        stream: &mut Incoming,
        is_resumed: bool,
    ) -> anyhow::Result<()> {
        let writer = self.open_reserved(session).await?.comparing(is_resumed && stream.offset == 0);
        let written = session.during(stream.write_to(&writer, writer.volume.wanted())).await;
        writer.close(written).await?;
        if stream.has_ended { self.commit(session).await } else { Ok(()) }
    }

    /// Waits for tools, but not for a guest.
    async fn wait_until_free(&self, session: &mut Session) -> anyhow::Result<()> {
        let mut has_told = false;
        loop {
            session.pause(MAKE_WAY_FOR).await?;
            let error = match self.reserve(session, false).await {
                Err(error) if code_of(&error) == Code::Busy => error,
                reserved => return reserved.map(drop),
            };
            if !owner::list(session, Some(self.identity.0)).await?.is_empty() {
                return Err(error);
            }
            if !std::mem::replace(&mut has_told, true) {
                session.events.notice(&format!("the receive waits: {error:#}"));
            }
        }
    }

    async fn receive_in_clone(&self, session: &mut Session, stream: &mut Incoming) -> anyhow::Result<()> {
        let (name, size_bytes) = (self.name(), self.header.size_bytes);
        let shape = Shape { size_bytes, options: VolumeOptions::new(), parent: Some(self.base.clone()) };
        let mut draft = Draft::open(
            (self.cluster, session),
            &Draft::name_for(RECEIVING, name, self.token.0),
            name,
            shape,
        )
        .await?;
        let staged = async {
            let writer =
                Writer::open(session, &draft.name, size_bytes, &self.room).await?.comparing(draft.is_resumed);
            let written = session.during(stream.write_to(&writer, std::future::pending())).await;
            writer.close(written).await?;
            let needed = total(&diff::between(session, &self.base, &live(&draft.name)).await?.ranges);
            self.room.check(needed).await.context("an in-place volume needs room for twice the changes")?;
            self.reserve(session, true).await
        };
        if let Err(error) = staged.await {
            let is_kept = can_resume_after(&error) && (draft.is_resumed || stream.offset > 0);
            if is_kept && draft.keep(session).await.is_ok() {
                let discard = format!("csnap volume delete {} --now", draft.name);
                return Err(error.context(format!(
                    "{name} is unchanged; {}, or free its space with {discard}",
                    stream.cure()
                )));
            }
            if draft.is_kept {
                self.cluster.discard(&draft.name).await?;
            }
            return Err(error.context(format!("{name} is unchanged")));
        }
        let copied = Box::pin(self.copy_in_place(session, &draft.name)).await;
        copied.with_context(|| {
            format!(
                "{name} is partially overwritten; send the stream again, or run csnap snapshot rollback {}",
                self.base
            )
        })
    }

    /// Gives the reserved volume the content of the draft, whatever an interrupted copy has left in it.
    async fn copy_in_place(&self, session: &mut Session, draft: &Name) -> anyhow::Result<()> {
        let from = attach(&session.attach_config().await?, &live(draft)).await?;
        let writer = self.open_reserved(session).await?.comparing(true);
        let copied = async {
            writer.volume.drop_cache().await?;
            let mut ranges = diff::between(session, &self.base, &live(draft)).await?.ranges;
            // For an adopted origin, this includes all that lies beyond the base's size.
            ranges.extend(diff::between(session, &self.base, &live(self.name())).await?.ranges);
            let ranges = without(&sparse::joined(ranges), &[(self.header.size_bytes, VOLUME_BYTES_MAX)]);
            let copy = writer.plan_copy((session, &from), &ranges).await?;
            session.during(copy).await
        };
        let copied = copied.await;
        release(&from, writer.close(copied).await).await?;
        self.commit(session).await
    }
}
