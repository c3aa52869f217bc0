//! The pool's record of who changed what.

use std::time::SystemTime;

use csnap_admin::text::system_time;
use csnap_proto::Name;
use csnap_proto::message::policy::{self, PolicyReply, PolicyRequest};

use crate::cluster::Cluster;
use crate::error::Result;

/// One change to the pool.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HistoryEntry {
    /// Grows by one with each entry.
    pub number: u64,
    /// By the server's clock.
    pub time: SystemTime,
    /// Who made the change.
    pub actor: Actor,
    /// The command that does the same, such as `snapshot delete`.
    pub action: String,
    /// That command's arguments.
    pub object: String,
}

/// Who made a change.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Actor {
    /// A command or another program.
    #[non_exhaustive]
    Operator {
        /// The user that the program named. It is not verified, and may contain control characters.
        user: Option<String>,
        /// Where the program ran.
        node: Name,
        /// Its process.
        pid: u32,
    },
    /// A schedule.
    Schedule,
    /// The server, to free space in a full pool.
    FullPool,
    /// The server, because a volume of a lost node was wanted.
    Fencing,
}

impl Cluster {
    /// The last 4,096 changes by operators and the last 1,024 by schedules, oldest first.
    pub async fn history(&self) -> Result<Vec<HistoryEntry>> {
        let mut session = self.session().await?;
        let events = session.list::<policy::Event>(
            |last| PolicyRequest::History { after: last.map_or(0, |last| last.number) },
            |reply| if let PolicyReply::History(rows) = reply { Some(rows) } else { None },
        );
        let events = events.await;
        Ok(session.finish(events).await?.into_iter().map(entry).collect())
    }
}

fn entry(policy::Event { number, at, actor, action, object }: policy::Event) -> HistoryEntry {
    let actor = match actor {
        policy::Actor::Operator { user, node, pid } => Actor::Operator { user, node, pid },
        policy::Actor::Schedule => Actor::Schedule,
        policy::Actor::FullPool => Actor::FullPool,
        policy::Actor::Fencing => Actor::Fencing,
    };
    HistoryEntry { number, time: system_time(at), actor, action, object }
}
