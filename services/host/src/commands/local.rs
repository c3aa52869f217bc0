//! The installed host that a command runs on. The authority carries a change out; a command only asks for it, and watches.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use csnap::{Cluster, Consent, Loss, ServerState};
use csnap_admin::installed::Installed;
use csnap_admin::process::notice;
use csnap_admin::{fail, lockds};
use csnap_proto::Name;
use csnap_transport::Tls;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::reach;
use crate::core::changes::Change;
use crate::core::host::Host;
use crate::core::record::{Record, State, Version};
use crate::machine::files;
use crate::wire::{Client, Overview, Report, Request, Shrinkage, Silence, Unanswered};

/// A host daemon that is restarting is back within this.
const BACK_WITHIN: Duration = Duration::from_secs(10);

/// A command stops watching a change that has shown no progress for this long.
const STUCK_AFTER: Duration = Duration::from_secs(90);

/// What a command waits for is printed at most this often.
const TELL_EVERY: Duration = Duration::from_secs(5);

pub(super) const LOOK_EVERY: Duration = Duration::from_millis(250);

pub(super) struct Local {
    pub(super) layout: Installed,
    pub(super) node: Name,
    pub(super) tls: Tls,
    pub(super) client: Client,
}

impl Local {
    pub(super) fn new(dir: &Path) -> anyhow::Result<Self> {
        let Some(layout) = Installed::running_in(dir)
            .map(|pool| pool.host())
            .filter(|layout| files::config(layout, "host").exists())
        else {
            fail!(
                NotFound,
                "this command needs a host that csnap cluster install or join has set up, and {} belongs to none",
                dir.display()
            );
        };
        let tls = lockds::load_tls(&files::config(&layout, "host"))
            .context("cannot use the operator's certificate, which needs root")?;
        Ok(Self { layout, node: tls.own().caller.name, client: Client::Operator(tls.clone()), tls })
    }

    pub(super) fn record(&self) -> anyhow::Result<Record> {
        match files::read_json::<Record>(&self.layout.record_file()) {
            Some(record) if record.member(&self.node).is_ok_and(|own| !own.is_dismissed()) => Ok(record),
            Some(_) => fail!(Denied, "{} was removed from the cluster", self.node),
            None => fail!(
                NotFound,
                "this host has no member record; run csnap cluster set-authority DIR on the host with the directory that csnap cluster init wrote"
            ),
        }
    }

    /// For a command that needs this host's agent.
    pub(super) fn check_is_server(&self) -> anyhow::Result<()> {
        if self.layout.is_witness() {
            fail!(Invalid, "{} is a witness; run the command on a server", self.node);
        }
        Ok(())
    }

    pub(super) fn own_host(&self) -> Host {
        let address = files::loopback_address(&self.layout).unwrap_or([127, 0, 0, 1].into()).to_string();
        Host { name: self.node.clone(), address }
    }

    pub(super) async fn ask_own<T: DeserializeOwned>(&self, request: &Request) -> anyhow::Result<T> {
        patiently(async || self.client.ask(&self.own_host(), request).await).await
    }

    pub(super) async fn ask_authority<T: DeserializeOwned>(&self, request: &Request) -> anyhow::Result<T> {
        if self.record()?.authority == self.node {
            return self.ask_own(request).await;
        }
        let ask = async || {
            self.client.ask(&self.record().and_then(|record| record.host(&record.authority))?, request).await
        };
        match patiently(ask).await {
            Err(error) if Silence::of(&error).is_some_and(|why| why != Silence::Refused) => {
                fail!(
                    Unavailable,
                    "{error:#}; this change needs that host, because it has the cluster's certificate authority. Start the host; if its address has changed, run csnap cluster set-address there; if it is lost, run csnap cluster set-authority here"
                )
            }
            answer => answer,
        }
    }

    /// Whether the host that has the authority is another one, and is down.
    pub(super) async fn has_lost_authority(&self, record: &Record) -> anyhow::Result<bool> {
        let authority = record.host(&record.authority)?;
        Ok(authority.name != self.node
            && patiently(async || self.client.ask::<Version>(&authority, &Request::Version).await)
                .await
                .is_err())
    }

    /// Checks that a change gives no pool a replica that is much smaller than the others.
    pub(super) async fn check_space(&self, change: &Change, consent: Consent) -> anyhow::Result<()> {
        let found: Vec<Shrinkage> = match consent {
            Consent::Given => Vec::new(),
            Consent::DryRun => self.ask_authority(&Request::Preview(change.clone())).await?,
            // The change itself fails with the same error, unless the authority is too old for a preview.
            Consent::Withheld => {
                let authority = self.record().and_then(|record| record.host(&record.authority))?;
                let host = if authority.name == self.node { self.own_host() } else { authority };
                self.client.ask(&host, &Request::Preview(change.clone())).await.unwrap_or_default()
            }
        };
        let loss = |Shrinkage { pool, node, free_bytes: [free_bytes, left_bytes] }| Loss::Space {
            pool: pool.to_string(),
            node,
            free_bytes,
            left_bytes,
        };
        Ok(consent.check(found.into_iter().map(loss).collect())?)
    }

    /// Asks for a change, and waits for it.
    pub(super) async fn change(&self, change: &Change) -> anyhow::Result<Record> {
        self.ask_authority::<()>(&Request::Change(change.clone())).await?;
        self.wait_until_settled(change).await
    }

    /// Waits until a change is complete, and all hosts that answer have applied it and are back.
    pub(super) async fn wait_until_settled(&self, change: &Change) -> anyhow::Result<Record> {
        self.wait_while(|record| change.is_pending(record), change.needs_answer_of()).await
    }

    /// The same for a change that starts daemons, whose ports may be blocked.
    pub(super) async fn wait_and_name_blocked_ports(&self, change: &Change) -> anyhow::Result<Record> {
        let tell = async {
            sleep(BACK_WITHIN).await;
            reach::tell_blocked_ports_of_members(self).await;
            std::future::pending().await
        };
        tokio::select! {
            settled = self.wait_until_settled(change) => settled,
            never = Box::pin(tell) => never,
        }
    }

    pub(super) async fn all_answer(&self) -> anyhow::Result<bool> {
        let Overview { record, reports, .. } = self.ask_authority(&Request::Overview).await?;
        Ok(record
            .hosts(|member| member.state == State::Joined)
            .iter()
            .all(|host| matches!(reports.get(&host.name), Some(Ok(_)))))
    }

    /// The same for any condition. The host that `must_answer` is waited for even if it is down.
    pub(super) async fn wait_while(
        &self,
        is_pending: impl Fn(&Record) -> bool,
        must_answer: Option<&Name>,
    ) -> anyhow::Result<Record> {
        let (mut last, mut last_changed, mut last_told) = (String::new(), Instant::now(), Instant::now());
        let mut complete_at = None;
        loop {
            let overview: Overview = self.ask_authority(&Request::Overview).await?;
            let Some(what) = awaited(&overview, is_pending(&overview.record), must_answer, &mut complete_at)
            else {
                self.wait_for_agents(&overview).await;
                return Ok(overview.record);
            };
            if !is_same_step(&what, &last) {
                (last, last_changed) = (what, Instant::now());
            }
            if last_changed.elapsed() > STUCK_AFTER {
                fail!(
                    TimedOut,
                    "{last}; the change goes on in the background, so correct that, and repeat the command to watch it"
                );
            }
            if last_told.elapsed() > TELL_EVERY && last_changed >= last_told {
                last_told = Instant::now();
                notice(&last);
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Gives the agents that have restarted some seconds to find each other.
    async fn wait_for_agents(&self, overview: &Overview) {
        let (cluster, until) = (Cluster::new(&self.layout.run), Instant::now() + BACK_WITHIN);
        let is_back = |node: &csnap::Node| match overview.reports.get(&node.name) {
            Some(Ok(_)) => node.agent.as_ref().is_some_and(|agent| !agent.nbd_uris.is_empty()),
            _ => overview.record.members.contains_key(&node.name),
        };
        let is_whole = |status: csnap::Status| {
            status.server.state == ServerState::Serving && status.nodes.iter().all(is_back)
        };
        while Instant::now() < until
            && !self.layout.is_witness()
            && !cluster.node_status().await.is_ok_and(is_whole)
        {
            sleep(LOOK_EVERY).await;
        }
    }
}

/// An error may name a temporary file, which has another random number at each attempt.
fn is_same_step(a: &str, b: &str) -> bool {
    let is_fixed = |part: &&str| part.len() < 8 || !part.bytes().all(|byte| byte.is_ascii_hexdigit());
    a.split('.').filter(is_fixed).eq(b.split('.').filter(is_fixed))
}

/// Repeats a request while its daemon may be restarting.
pub(super) async fn patiently<T>(ask: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let until = Instant::now() + BACK_WITHIN;
    loop {
        match ask().await {
            Err(error) if error.is::<Unanswered>() && Instant::now() < until => sleep(LOOK_EVERY).await,
            answer => return answer,
        }
    }
}

/// What a change still waits for. `complete_at` keeps the first version in which it was seen to be complete.
fn awaited(
    Overview { record, reports, progress }: &Overview,
    is_pending: bool,
    must_answer: Option<&Name>,
    complete_at: &mut Option<Version>,
) -> Option<String> {
    if is_pending {
        return Some(if progress.is_empty() {
            "waiting for the authority".to_owned()
        } else {
            progress.join("; ")
        });
    }
    let version = *complete_at.get_or_insert(record.version);
    record.members.keys().find_map(|name| match reports.get(name) {
        Some(Ok(report)) if report.applied >= version => None,
        Some(Ok(Report { troubles, .. })) if !troubles.is_empty() => Some(troubles.join("; ")),
        Some(Err(why)) => (must_answer == Some(name))
            .then(|| format!("the authority cannot reach {name} on port {}: {why}", files::HOST_PORT)),
        _ => Some(format!("waiting for {name} to apply the change")),
    })
}
