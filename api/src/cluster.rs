//! The handle on a cluster. Each other module adds its operations.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use csnap_admin::{agents, installed, lockds, stores};
use csnap_proto::message::operate::OperatorRequest;

use crate::error::Result;
use crate::event::{Event, Events};
use crate::session::Session;

/// A csnap cluster, reached through this host's agent. A handle is for one [pool](Self::pool).
///
/// The handle holds no connection, and is cheap to clone. Operations can run on it concurrently. Of those that attach volumes, a node
/// allows 1,024 at once, and a process keeps the most that it has used until it exits.
#[derive(Clone, Debug)]
pub struct Cluster {
    dir: PathBuf,
    pub(crate) events: Events,
    pub(crate) keeps_repositories_to_host: bool,
}

impl Cluster {
    /// The cluster whose agents have their sockets under `dir`: the data directory of `csnap up`, or `/run/csnap`.
    ///
    /// From now on this process trusts daemons that run as the owner of `dir`.
    ///
    /// ```
    /// # #[tokio::main] async fn main() {
    /// let error = csnap::Cluster::new("/nowhere").volumes().await.unwrap_err();
    /// assert_eq!(error.code(), csnap::Code::Unavailable);
    /// # }
    /// ```
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        let dir = dir.into();
        lockds::trust_owners(&dir);
        csnap_admin::installed::use_relays_under(&dir);
        stores::use_certificate_under(&dir, |why| tracing::warn!("{why}"));
        Self { dir, events: Events::default(), keeps_repositories_to_host: false }
    }

    /// The cluster that the `csnap` command uses by default: `$CSNAP_DIR`, or else `./csnap-data` unless it is another user's, or else this host's installed node.
    /// `$CSNAP_POOL_NAME` chooses its [pool](Self::pool).
    #[must_use]
    pub fn local() -> Self {
        let first =
            Self::new(std::env::var_os("CSNAP_DIR").map_or_else(installed::default_dir, PathBuf::from));
        let Some(name) = std::env::var("CSNAP_POOL_NAME").ok().filter(|name| !name.is_empty()) else {
            return first;
        };
        // No agent is found for a pool that does not exist.
        first.pool(&name).unwrap_or_else(|_| first.at(first.dir.join(installed::POOLS).join(name)))
    }

    /// Reports the events of this handle's operations to `handler`, which must not block. To tell concurrent operations apart, give
    /// each a clone of the handle.
    ///
    /// ```
    /// use csnap::{Cluster, Event};
    ///
    /// let cluster = Cluster::local().on_event(|event| match event {
    ///     Event::Progress { done_bytes, total_bytes, .. } => eprintln!("{done_bytes} of {total_bytes}"),
    ///     Event::Notice(text) => eprintln!("{text}"),
    ///     _ => {}
    /// });
    /// ```
    #[must_use]
    pub fn on_event(self, handler: impl Fn(Event<'_>) + Send + Sync + 'static) -> Self {
        Self { events: Events(Arc::new(handler)), ..self }
    }

    /// The directory that the agents are found under.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn at(&self, dir: PathBuf) -> Self {
        Self { dir, ..self.clone() }
    }

    /// A session on the node of the first agent that answers. It finds the server through any agent.
    pub(crate) async fn session(&self) -> anyhow::Result<Session> {
        let (agent, status) = agents::any(&self.dir).await?;
        let all = agents::find(&self.dir)?.into_iter().map(|agent| agent.path).collect();
        Session::new(all, agent, status.node, self.events.clone())
    }

    /// One request whose only answer is success.
    pub(crate) async fn done(&self, request: OperatorRequest) -> Result<()> {
        let mut session = self.session().await?;
        let done = session.done(request).await;
        session.finish(done).await
    }
}
