//! A session's requests about schedules, holds, limits and the history. A server of an older release would hang up at them.

use std::collections::BTreeMap;

use csnap_proto::VolumeId;
use csnap_proto::limits::NAME_BYTES_MAX;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::message::policy::{Event, Marked, PolicyReply, PolicyRequest, ScheduleInfo, Usage};
use nix::unistd::{Uid, User};

use super::{Session, unexpected};
use crate::agents;

impl Session {
    /// Whether every node understands these requests. The first call asks the agent.
    pub(crate) async fn has_policies(&mut self) -> bool {
        if self.has_policies.is_none() {
            self.has_policies = Some(agents::require_current(&self.agent).await.is_ok());
            if self.has_policies == Some(true) {
                self.operator.introduce(user());
            }
        }
        self.has_policies == Some(true)
    }

    pub(crate) async fn policy(&mut self, request: PolicyRequest) -> anyhow::Result<OperatorReply> {
        if !self.has_policies().await {
            agents::require_current(&self.agent).await?;
        }
        self.request(OperatorRequest::Policy(request)).await
    }

    /// Every row of a list. `after` makes the request for the page behind a row.
    async fn list<T>(
        &mut self,
        after: impl Fn(Option<&T>) -> PolicyRequest,
        rows: impl Fn(PolicyReply) -> Option<Vec<T>>,
    ) -> anyhow::Result<Vec<T>> {
        let mut all = Vec::new();
        loop {
            let page = match self.policy(after(all.last())).await? {
                OperatorReply::Policy(reply) => rows(reply),
                _ => None,
            };
            match page.ok_or_else(|| unexpected(&OperatorReply::Done))? {
                page if page.is_empty() => return Ok(all),
                page => all.extend(page),
            }
        }
    }

    pub(crate) async fn schedules(&mut self) -> anyhow::Result<Vec<ScheduleInfo>> {
        let after = |last: Option<&ScheduleInfo>| PolicyRequest::ScheduleList {
            after: last.map_or(0, |last| last.number),
        };
        self.list(after, |reply| if let PolicyReply::Schedules(rows) = reply { Some(rows) } else { None })
            .await
    }

    pub(crate) async fn history(&mut self) -> anyhow::Result<Vec<Event>> {
        let after =
            |last: Option<&Event>| PolicyRequest::History { after: last.map_or(0, |last| last.number) };
        self.list(after, |reply| if let PolicyReply::History(rows) = reply { Some(rows) } else { None }).await
    }

    /// Snapshots that are held or damaged; none while an older release runs.
    pub(crate) async fn marked(&mut self) -> anyhow::Result<Vec<Marked>> {
        if !self.has_policies().await {
            return Ok(Vec::new());
        }
        let after =
            |last: Option<&Marked>| PolicyRequest::MarkedList { after: last.map(|last| last.snapshot) };
        self.list(after, |reply| if let PolicyReply::Marked(rows) = reply { Some(rows) } else { None }).await
    }

    /// As the last `Status` request measured it; nothing while an older release runs.
    pub(crate) async fn usage(&mut self) -> anyhow::Result<BTreeMap<VolumeId, Usage>> {
        if !self.has_policies().await {
            return Ok(BTreeMap::new());
        }
        let after = |last: Option<&Usage>| PolicyRequest::UsageList { after: last.map(|last| last.volume) };
        let rows = self
            .list(after, |reply| if let PolicyReply::Usage(rows) = reply { Some(rows) } else { None })
            .await?;
        Ok(rows.into_iter().map(|usage| (usage.volume, usage)).collect())
    }
}

/// Who runs this command. Under sudo, that is the person and not root.
fn user() -> String {
    let uid = Uid::current();
    let sudo = std::env::var("SUDO_USER").ok().filter(|name| uid.is_root() && !name.is_empty());
    let mut name = sudo.or_else(|| Some(User::from_uid(uid).ok()??.name)).unwrap_or_else(|| uid.to_string());
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
    name
}
