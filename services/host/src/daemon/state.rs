//! What the tasks of the host daemon share.
//!
//! Invariant: a version of the record is on this host's disk before any task or any other host sees it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use csnap_admin::installed::Installed;
use csnap_admin::{PoolName, binary, fail, lockds, one_line};
use csnap_proto::Name;
use csnap_transport::Tls;
use csnap_transport::certificate::Certificate;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, watch};

use super::notify::Notifier;
use super::relay::Relay;
use super::{keys, last_copy};
use crate::ca;
use crate::core::host::Host;
use crate::core::record::{FORMAT, ROLES, Record, Settings, Version};
use crate::core::steps::{Groups, Seen};
use crate::machine::files::{self, INHERITED, PUBLIC};
use crate::machine::services::Manager;
use crate::wire::{Client, Report, Request};

/// How often a task looks again when the record has not changed.
pub(super) const TICK: Duration = Duration::from_secs(2);

pub(super) struct Daemon {
    pub(super) node: Name,
    /// As `csnap --version` prints it.
    release: &'static str,
    pub(super) manager: Manager,
    pub(super) layout: Installed,
    pub(super) tls: Tls,
    record: watch::Sender<Option<Rc<Record>>>,
    /// The last version that this host agrees with.
    pub(super) applied: Cell<Version>,
    /// The highest epoch that a host which refuses this one has named.
    pub(super) epoch_elsewhere: Cell<u64>,
    /// Another host has said that this one's certificate is revoked.
    pub(super) is_revoked: Notify,
    /// The last answer of each other host, or why there was none.
    pub(super) reports: RefCell<BTreeMap<Name, Result<Report, String>>>,
    /// The resolved address of each other host.
    pub(super) addresses: RefCell<BTreeMap<Name, std::net::IpAddr>>,
    pub(super) relay: Relay,
    /// Whether the last attempt to ask each host failed over a certificate.
    pub(super) is_refused: RefCell<BTreeMap<Name, bool>>,
    /// What the changes in progress wait for.
    pub(super) progress: RefCell<Vec<String>>,
    /// The replicas that a scrub has found to be needed.
    pub(super) last_copy: RefCell<BTreeMap<(PoolName, Name), last_copy::Refusal>>,
    pub(super) notifier: Notifier,
    pub(super) keyring_changes: keys::Changes,
    /// The host has deleted its secrets, and takes none again.
    pub(super) has_left: Cell<bool>,
    /// The last failure of each task.
    troubles: RefCell<BTreeMap<&'static str, String>>,
}

impl Daemon {
    /// A record that cannot be read is fetched again from the other hosts.
    pub(super) fn open(manager: Manager, release: &'static str) -> anyhow::Result<Self> {
        let layout = manager.layout();
        let tls = lockds::load_tls(&files::config(&layout, "host"))?;
        let for_stores = tls.clone();
        csnap_storage::replicated::use_tls(move || Some(for_stores));
        Ok(Self {
            node: tls.own().caller.name,
            record: watch::Sender::new(files::read_json(&layout.record_file()).map(Rc::new)),
            notifier: Notifier::open(&layout),
            keyring_changes: keys::Changes::default(),
            has_left: Cell::default(),
            release,
            manager,
            layout,
            tls,
            applied: Cell::default(),
            epoch_elsewhere: Cell::default(),
            is_revoked: Notify::new(),
            reports: RefCell::default(),
            is_refused: RefCell::default(),
            addresses: RefCell::default(),
            relay: Relay::start()?,
            progress: RefCell::default(),
            last_copy: RefCell::default(),
            troubles: RefCell::default(),
        })
    }

    pub(super) fn record(&self) -> anyhow::Result<Rc<Record>> {
        match self.record.borrow().clone() {
            Some(record) => Ok(record),
            None => fail!(NotFound, "{} has no member record yet", self.node),
        }
    }

    pub(super) fn version(&self) -> Version {
        self.record.borrow().as_ref().map(|record| record.version).unwrap_or_default()
    }

    /// The record, if this host may change it.
    pub(super) fn own_record(&self) -> anyhow::Result<Rc<Record>> {
        let record = self.record()?;
        if record.authority != self.node {
            fail!(Unavailable, "the authority is on {} now; try again", record.authority);
        }
        self.check_is_not_superseded()?;
        Ok(record)
    }

    /// A former authority still has the CA's key, and must not sign itself back in after its removal.
    pub(super) fn check_is_not_superseded(&self) -> anyhow::Result<()> {
        if self.epoch_elsewhere.get() > self.version().epoch {
            fail!(
                Denied,
                "the authority has moved, and the other hosts refuse {}; see csnap cluster show there",
                self.node
            );
        }
        Ok(())
    }

    /// Ends once every other host has answered or failed to. They may have moved the authority while this host was down.
    pub(super) async fn has_asked_all(&self) {
        let is_asked = |name: &Name| *name == self.node || self.reports.borrow().contains_key(name);
        while !self.record().is_ok_and(|record| record.members.keys().all(is_asked)) {
            tokio::time::sleep(TICK / 40).await;
        }
    }

    /// Ends when the record is no longer of this version, or after `time`.
    pub(super) async fn pause(&self, seen: Version, time: Duration) {
        let mut records = self.record.subscribe();
        let _ = tokio::time::timeout(
            time,
            records.wait_for(|record| record.as_ref().is_some_and(|record| record.version != seen)),
        )
        .await;
    }

    /// Takes a version if it is newer.
    pub(super) fn adopt(&self, record: Record) -> anyhow::Result<()> {
        if record.version > self.version() {
            files::write(&self.layout.record_file(), &serde_json::to_string_pretty(&record)?, PUBLIC, None)?;
            let before = self.record().ok();
            let is_same = |name: &Name| {
                record.host(name).ok().is_some_and(|host| {
                    before.as_ref().is_none_or(|before| before.host(name).ok() == Some(host))
                })
            };
            self.reports.borrow_mut().retain(|name, _| is_same(name));
            self.addresses.borrow_mut().retain(|name, _| is_same(name));
            self.record.send_replace(Some(Rc::new(record)));
        }
        Ok(())
    }

    /// Changes the record as the authority. After an error it is as before.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut Record) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let before = self.own_record()?;
        let mut record = Record::clone(&before);
        let result = change(&mut record)?;
        if record != *before {
            let (number, format) = (before.version.number + 1, record.needed_format());
            record.version = Version { number, nonce: getrandom::u32()?, format, ..before.version };
            self.adopt(record)?;
        }
        Ok(result)
    }

    pub(super) async fn ask<T: DeserializeOwned>(&self, host: &Host, request: &Request) -> anyhow::Result<T> {
        Client::Operator(self.tls.clone()).ask(host, request).await
    }

    /// Keeps a task's failure for the report, and logs it once.
    pub(super) fn note(&self, task: &'static str, result: anyhow::Result<()>) {
        let mut troubles = self.troubles.borrow_mut();
        let before = troubles.remove(task);
        if let Err(error) = result {
            let trouble = format!("{} cannot {task}: {}", self.node, one_line(&error));
            if before.as_ref() != Some(&trouble) {
                tracing::warn!("{trouble}");
            }
            troubles.insert(task, trouble);
        }
    }

    /// The certificates that this host uses.
    pub(super) fn certificates(&self) -> Vec<Certificate> {
        ROLES
            .into_iter()
            .filter_map(|role| {
                files::text(&files::credential(&self.layout.config, role, &self.node, "pem")).try_into().ok()
            })
            .collect()
    }

    pub(super) fn report(&self) -> Report {
        Report {
            version: self.version(),
            applied: self.applied.get(),
            release: binary::is_run_by(std::process::id()).unwrap_or(false).then(|| self.release.to_owned()),
            format_max: FORMAT,
            seconds: ca::seconds(),
            certificates: self.certificates(),
            settings: self.settings(),
            keys: keys::of_this_host(self),
            seal: Some(keys::home(self).seal()),
            repositories: super::repositories::of_this_host(self),
            notifications: Some(self.notifier.digest()),
            sight: self.notifier.sight(),
            links_down: self.relay.links_down(),
            troubles: self.troubles.borrow().values().cloned().collect(),
        }
    }

    /// With this host's own.
    pub(super) fn all_reports(&self) -> BTreeMap<Name, Result<Report, String>> {
        self.reports.borrow().clone().into_iter().chain([(self.node.clone(), Ok(self.report()))]).collect()
    }

    pub(super) fn answers(&self, name: &Name) -> bool {
        *name == self.node || self.reports.borrow().get(name).is_some_and(Result::is_ok)
    }

    pub(super) fn seen(&self, groups: Groups) -> Seen {
        Seen { groups, up: self.all_reports().into_keys().filter(|name| self.answers(name)).collect() }
    }

    /// Refuses a format of the record that a host which answers would not keep whole.
    pub(super) fn check_all_keep(&self, format: u32) -> anyhow::Result<()> {
        match self
            .all_reports()
            .into_iter()
            .find(|(_, report)| report.as_ref().is_ok_and(|it| it.format_max < format))
        {
            Some((name, _)) => {
                fail!(Invalid, "{name} runs an older release; install this one on every host first")
            }
            None => Ok(()),
        }
    }

    fn settings(&self) -> Settings {
        let of_daemon = |(daemon, names): (&str, &[&str])| {
            let keys = Some(files::keys(&self.layout, daemon)).filter(|keys| !keys.is_empty())?;
            let inherited = keys.into_iter().filter(|(key, _)| names.contains(&key.as_str()));
            Some((daemon.to_owned(), inherited.map(|(key, value)| (key, value.to_string())).collect()))
        };
        INHERITED.into_iter().filter_map(of_daemon).collect()
    }
}
