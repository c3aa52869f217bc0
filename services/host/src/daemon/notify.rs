//! Checks the health while there are receivers, and tells them the news.
//!
//! Every host checks, and puts what it finds into its report. The first host by name that answers decides and sends, a witness last. That
//! needs no quorum, so the loss of the majority is reported too. Hosts that cannot reach each other each report their own side.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use csnap::{Cluster, Code, Problem};
use csnap_admin::installed::Installed;
use csnap_admin::{PoolName, agents, code_of, one_line};
use csnap_keys::{Home, Keyring};
use csnap_proto::Name;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use super::state::{Daemon, TICK};
use super::{gossip, keys};
use crate::ca;
use crate::commands::view::{NO_SERVER, NO_SERVER_CURE};
use crate::core::host::Host;
use crate::core::incidents::{Finding, News, Receiver, Sight, Survey, Watch};
use crate::core::record::{Member, Record};
use crate::notify::{Notifications, TimedOut};
use crate::wire::{Request, Silence};

const CHECK_EVERY: Duration = Duration::from_secs(10);

/// A host whose check hangs for longer no longer counts as having looked.
const SIGHT_LASTS: Duration = Duration::from_secs(60);

/// The pause after a failed delivery doubles within this range.
const RETRY: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(300)];

/// The longest pause for a receiver that may have got the message, because it only failed to answer.
const REPEAT_UNANSWERED_MAX: Duration = Duration::from_secs(3600);

pub(super) struct Notifier {
    state: RefCell<Notifications>,
    is_unsaved: Cell<bool>,
    sight: RefCell<Option<(Instant, Sight)>>,
    deliveries: RefCell<BTreeMap<Receiver, Delivery>>,
}

enum Delivery {
    InFlight(Option<String>),
    Failed { why: String, at: Instant, pause: Duration },
}

impl Notifier {
    pub(super) fn open(layout: &Installed) -> Self {
        let mut state = Notifications::read(layout);
        if let Ok(keyring) = Home::of(&layout.run).peek() {
            state.merge(&Notifications::in_keyring(&keyring), ca::seconds());
        }
        Self {
            state: state.into(),
            is_unsaved: true.into(),
            sight: None.into(),
            deliveries: RefCell::default(),
        }
    }

    pub(super) fn digest(&self) -> String {
        self.state.borrow().digest()
    }

    pub(super) fn sight(&self) -> Option<Sight> {
        self.sight.borrow().clone().filter(|(at, _)| at.elapsed() < SIGHT_LASTS).map(|(_, sight)| sight)
    }

    fn has_receivers(&self) -> bool {
        self.state.borrow().receivers().next().is_some()
    }
}

/// The change holds even if it cannot be saved, because a full disk must be reported too.
fn change(host: &Daemon, change: impl FnOnce(&mut Notifications)) -> anyhow::Result<()> {
    let mut state = host.notifier.state.borrow_mut();
    let before = state.clone();
    change(&mut state);
    if *state == before && !host.notifier.is_unsaved.get() {
        return Ok(());
    }
    let saved = state.write(&host.layout);
    host.notifier.is_unsaved.set(saved.is_err());
    host.note("save the state of notifications", saved.as_ref().map_err(|it| anyhow!(one_line(it))).copied());
    saved.context("the change holds, but is not saved on this host yet")
}

/// Takes in the webhooks of a keyring that may just have been unsealed, and saves those that it lacks.
pub(super) async fn keep_secrets(host: &Daemon, keyring: &Keyring) -> anyhow::Result<()> {
    let saved = change(host, |own| own.merge(&Notifications::in_keyring(keyring), ca::seconds()));
    let state = host.notifier.state.borrow().clone();
    // The rest must be in its file first, because the entry that comes from 0.5 has all receivers.
    if saved.is_err() || state.are_secrets_in(keyring) {
        return Ok(());
    }
    keys::change(host, move |home| Ok(home.update(|keyring| state.store_secrets(keyring))?)).await
}

/// Answers [`Request::MergeNotifications`].
pub(super) fn merge(host: &Daemon, theirs: &Notifications) -> anyhow::Result<Notifications> {
    change(host, |own| own.merge(theirs, ca::seconds()))?;
    Ok(host.notifier.state.borrow().clone())
}

/// Leaves both hosts with the same state. A request that fails is repeated in the next round.
pub(super) async fn exchange(host: &Daemon, other: &Host, their_digest: &str) {
    if host.notifier.digest() != their_digest {
        let request = Request::MergeNotifications(Box::new(host.notifier.state.borrow().clone()));
        if let Ok(merged) = host.ask(other, &request).await {
            let _ = merge(host, &merged);
        }
    }
}

pub(super) async fn run(host: &Rc<Daemon>) -> Infallible {
    host.has_asked_all().await;
    let decide = async {
        let mut watch = Watch::default();
        loop {
            if let Ok(record) = host.record() {
                decide(host, &record, &mut watch);
            }
            sleep(TICK).await;
        }
    };
    let check = async {
        loop {
            let sight = if host.notifier.has_receivers() { Some(Box::pin(look(host)).await) } else { None };
            host.notifier.sight.replace(sight.map(|sight| (Instant::now(), sight)));
            sleep(if host.notifier.has_receivers() { CHECK_EVERY } else { TICK }).await;
        }
    };
    tokio::select! {
        never = decide => never,
        never = check => never,
    }
}

async fn look(host: &Daemon) -> Sight {
    let record = host.record().ok();
    let (mut names, mut pools) =
        (record.iter().flat_map(|it| it.members.keys().cloned()).collect(), BTreeSet::new());
    if host.layout.is_witness() {
        let [pool, check, severity, message, cure] =
            [PoolName::FIRST.as_str(), "server", "down", NO_SERVER, NO_SERVER_CURE].map(str::to_owned);
        let is_alone =
            !record.iter().flat_map(|it| it.hosts(Member::is_server)).any(|it| host.answers(&it.name));
        let finding = is_alone.then_some(Finding { pool, check, severity, message, cure });
        return Sight::of(finding, &names, pools);
    }
    for pool in host.layout.pools() {
        if agents::status(&pool.run.join("agent.sock")).await.is_ok() {
            pools.insert(pool.pool.to_string());
        }
    }
    let health = Cluster::new(&host.layout.run).on_event(|_| {}).health_of_all_pools().await;
    names.extend(health.volumes().cloned());
    let finding = |Problem { check, severity, message, cure, pool, .. }| {
        let (pool, severity) =
            (pool.unwrap_or_else(|| PoolName::FIRST.to_string()), severity.as_str().to_owned());
        Finding { pool, check: check.to_owned(), severity, message, cure }
    };
    Sight::of(health.problems.into_iter().map(finding), &names, pools)
}

fn decide(host: &Rc<Daemon>, record: &Record, watch: &mut Watch) {
    let (notifier, now) = (&host.notifier, ca::seconds());
    let others =
        host.reports.borrow().clone().into_iter().filter_map(|(name, it)| Some((name, it.ok()?.sight?)));
    let sights = BTreeMap::from_iter(others.chain(notifier.sight().map(|own| (host.node.clone(), own))));
    let members = record.members.keys().cloned().collect();
    let survey = Survey::of(&sights, &members);
    watch.note(&survey, &notifier.state.borrow().ledger, now);
    let mut hosts = Vec::from_iter(sights.keys().filter_map(|name| record.host(name).ok()));
    hosts.sort_by_key(|it| record.is_witness(&it.name));
    // During a pause nobody judges, so a problem that begins and ends within the pause is never reported.
    let is_reporter = hosts.first().is_some_and(|first| first.name == host.node)
        && notifier.state.borrow().paused_until(now).is_none();
    if is_reporter {
        let judge = |state: &mut Notifications| {
            state.ledger.judge(&survey, watch, now);
            state.ledger.forget_old(now);
        };
        let _ = change(host, judge);
    }
    let due = BTreeMap::from_iter(notifier.state.borrow().news().filter(|_| is_reporter));
    let mut deliveries = notifier.deliveries.borrow_mut();
    deliveries.retain(|name, it| due.contains_key(name) || matches!(it, Delivery::InFlight(_)));
    for (name, news) in due {
        let (failure, pause) = match deliveries.get(&name) {
            None => (None, RETRY[0]),
            Some(Delivery::Failed { why, at, pause }) if at.elapsed() >= *pause => {
                (Some(why.clone()), *pause * 2)
            }
            Some(_) => continue,
        };
        deliveries.insert(name.clone(), Delivery::InFlight(failure));
        spawn_local(deliver(Rc::clone(host), name, news, hosts.clone(), pause));
    }
    let failures = deliveries.iter().filter_map(|((name, _), it)| match it {
        Delivery::Failed { why, .. } | Delivery::InFlight(Some(why)) => Some(format!("{name}: {why}")),
        Delivery::InFlight(None) => None,
    });
    let failures = failures.reduce(|all, next| format!("{all}; {next}"));
    host.note("send notifications", failures.map_or(Ok(()), |why| Err(anyhow::Error::msg(why))));
}

/// Sends news in as many messages as the receiver needs. A message that the receiver refuses holds no other up.
async fn deliver(host: Rc<Daemon>, receiver: Receiver, news: News, hosts: Vec<Host>, mut pause: Duration) {
    let (name, mut failure) = (&receiver.0, None);
    let destination = host.notifier.state.borrow().destination(name);
    let mut messages = destination.map(|it| it.divide(&host.node, news)).unwrap_or_default();
    messages.reverse();
    while let Some(news) = messages.pop() {
        match deliver_anyhow(&host, name, &news, &hosts).await {
            Ok(outcome) => {
                tracing::info!("{} incidents for {name}: {outcome}", news.len());
                let _ = change(&host, |state| state.ledger.note_told(&receiver, &news));
                // A receiver that only limits the rate gets the rest soon.
                pause = RETRY[0];
            }
            Err((error, _)) if code_of(&error) == Code::Invalid && news.len() > 1 => {
                messages.extend(news.into_iter().map(|incident| News::from([incident])));
            }
            Err((error, may_have_arrived)) => {
                let pause = pause.min(if may_have_arrived { REPEAT_UNANSWERED_MAX } else { RETRY[1] });
                failure = Some(Delivery::Failed { why: one_line(&error), at: Instant::now(), pause });
                if code_of(&error) != Code::Invalid {
                    break;
                }
            }
        }
    }
    match failure {
        Some(failed) => host.notifier.deliveries.borrow_mut().insert(receiver, failed),
        None => host.notifier.deliveries.borrow_mut().remove(&receiver),
    };
    gossip::exchange_with_all(&host, &hosts).await;
}

/// If this host cannot send, as when it has no route out, each of the other `hosts` tries. A failure says whether the message may have
/// arrived.
async fn deliver_anyhow(
    host: &Daemon,
    name: &Name,
    news: &News,
    hosts: &[Host],
) -> Result<&'static str, (anyhow::Error, bool)> {
    let mut error = match deliver_here(host, name, news).await {
        Ok(outcome) => return Ok(outcome),
        Err(error) if error.is::<TimedOut>() => return Err((error, true)),
        Err(error) => error,
    };
    for other in hosts.iter().filter(|other| other.name != host.node) {
        match host.ask::<()>(other, &Request::Deliver(name.clone(), news.clone())).await {
            Ok(()) => return Ok("passed on by another host"),
            Err(theirs) if Silence::of(&theirs).is_some() || one_line(&theirs) == TimedOut.to_string() => {
                return Err((error, true));
            }
            Err(theirs) if code_of(&theirs) == Code::Invalid => error = theirs,
            Err(_) => {}
        }
    }
    Err((error, false))
}

/// Answers [`Request::Deliver`]. Returns what has become of the message.
pub(super) async fn deliver_here(host: &Daemon, name: &Name, news: &News) -> anyhow::Result<&'static str> {
    let destination = host.notifier.state.borrow().destination(name);
    let destination = destination.with_context(|| format!("{} does not know the receiver yet", host.node))?;
    destination.send(&host.node, news).await.map(|()| destination.target.outcome())
}
