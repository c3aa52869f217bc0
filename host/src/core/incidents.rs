//! Turns the hosts' checks of the health into news: a problem has begun, lasts, or has ended.
//!
//! One host decides at a time, and all keep the [`Ledger`]. Two copies of it merge to the same result in any order, so the next host goes on
//! where a lost one stopped.
//!
//! Invariants:
//! - Each change of an incident raises its serial number, and a receiver gets each number at most once, unless a delivery's outcome is lost.
//! - A problem ends only when a host that has seen it looks again, and nothing hides it.

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::Name;
use serde::{Deserialize, Serialize};

/// A shorter problem, such as a restart or a failover, is no news.
const LASTS_SECONDS: i64 = 30;

/// A problem has ended when it has been absent for this long. The time grows by `FLAP_FACTOR` each time that the problem comes back.
const QUIET_SECONDS: i64 = 30;
const FLAP_FACTOR: i64 = 4;
const FLAPS_MAX: u32 = 4;

/// A problem that comes back later than this does not flap.
const CALM_SECONDS: i64 = 6 * 3600;

const REPEAT_SECONDS: i64 = 86_400;

/// An ended incident is kept this long, for receivers and hosts that are down.
const KEPT_SECONDS: i64 = 7 * 86_400;

/// A problem, as `csnap health --json` has it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Finding {
    pub(crate) pool: String,
    pub(crate) check: String,
    pub(crate) severity: String,
    pub(crate) message: String,
    pub(crate) cure: String,
}

/// What one host has found.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sight {
    pub(crate) findings: Vec<Finding>,
    /// It has no agent to ask. Its findings count only if no host has one.
    pub(crate) is_blind: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Event {
    Problem,
    Reminder,
    Resolved,
}

/// Times are in seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Incident {
    serial: i64,
    pub(crate) event: Event,
    #[serde(flatten)]
    pub(crate) finding: Finding,
    pub(crate) seen_on: BTreeSet<Name>,
    pub(crate) since: i64,
    pub(crate) changed: i64,
    flaps: u32,
    /// The receivers that have got this serial number.
    told: BTreeSet<Name>,
}

/// The incidents that one message reports, by their keys. A test message has none.
pub(crate) type News = BTreeMap<String, Incident>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ledger(BTreeMap<String, Incident>);

/// The problems of all hosts, by their keys.
pub(crate) struct Survey {
    found: BTreeMap<String, (Finding, BTreeSet<Name>)>,
    /// The hosts whose findings count.
    seers: BTreeSet<Name>,
}

/// Since when each problem has been present, or absent. Every host keeps this, so that any can decide at once.
#[derive(Default)]
pub(crate) struct Watch {
    present_since: BTreeMap<String, i64>,
    absent_since: BTreeMap<String, i64>,
}

impl Finding {
    pub(crate) fn is_down(&self) -> bool {
        self.severity == "down"
    }

    /// The same while a problem's figures and details change: it has the message up to its first clause, without numbers.
    fn key(&self) -> String {
        let message = self.message.strip_prefix(&format!("pool {}: ", self.pool)).unwrap_or(&self.message);
        let clause =
            [": ", ", ", " ("].iter().fold(message, |text, end| text.split(end).next().unwrap_or(text));
        let words = clause.split(' ').filter(|word| !word.starts_with(|first: char| first.is_ascii_digit()));
        format!("{} {} {}: {}", self.pool, self.check, self.severity, Vec::from_iter(words).join(" "))
    }
}

impl Survey {
    pub(crate) fn of(sights: &BTreeMap<Name, Sight>) -> Self {
        let are_all_blind = sights.values().all(|sight| sight.is_blind);
        let mut survey = Self { found: BTreeMap::new(), seers: BTreeSet::new() };
        for (host, sight) in sights.iter().filter(|(_, sight)| are_all_blind || !sight.is_blind) {
            survey.seers.insert(host.clone());
            for finding in &sight.findings {
                let (_, hosts) =
                    survey.found.entry(finding.key()).or_insert((finding.clone(), BTreeSet::new()));
                hosts.insert(host.clone());
            }
        }
        survey
    }

    /// Whether the problem would have been found. Most checks need a server, and some see only their own host. An outage is over for
    /// whoever finds none.
    fn would_find(&self, incident: &Incident, is_member: impl Fn(&Name) -> bool) -> bool {
        let has_outage = self.found.values().any(|(it, _)| it.is_down() && it.pool == incident.finding.pool);
        let is_seen_again = incident.seen_on.iter().any(|host| self.seers.contains(host) || !is_member(host));
        match incident.finding.check.as_str() {
            "server" | "replicas" if incident.finding.is_down() => !has_outage,
            _ => is_seen_again && (incident.finding.is_down() || !has_outage),
        }
    }
}

impl Watch {
    pub(crate) fn note(
        &mut self,
        survey: &Survey,
        ledger: &Ledger,
        is_member: impl Fn(&Name) -> bool,
        now: i64,
    ) {
        let since = |times: &BTreeMap<String, i64>, key: &String| {
            (key.clone(), times.get(key).map_or(now, |since| now.min(*since)))
        };
        self.present_since = survey.found.keys().map(|key| since(&self.present_since, key)).collect();
        let absent = ledger
            .0
            .iter()
            .filter(|(key, it)| !survey.found.contains_key(*key) && survey.would_find(it, &is_member));
        self.absent_since = absent.map(|(key, _)| since(&self.absent_since, key)).collect();
    }
}

impl Incident {
    fn advance(&mut self, event: Event, now: i64) {
        (self.serial, self.event, self.changed) = (now.max(self.serial + 1), event, now);
        self.told.clear();
    }
}

impl Ledger {
    /// For the host that decides.
    pub(crate) fn judge(&mut self, survey: &Survey, watch: &Watch, now: i64) {
        for (key, since) in watch.present_since.iter().filter(|(_, since)| now - **since >= LASTS_SECONDS) {
            let Some((finding, seen_on)) = survey.found.get(key).cloned() else { continue };
            let former = self.0.remove(key);
            let (event, since, flaps) = match &former {
                None => (Event::Problem, *since, 0),
                Some(ended) if ended.event == Event::Resolved => {
                    let is_calm = now - ended.changed > CALM_SECONDS;
                    (Event::Problem, *since, if is_calm { 0 } else { FLAPS_MAX.min(ended.flaps + 1) })
                }
                Some(open) if (now - open.changed).abs() >= REPEAT_SECONDS => {
                    (Event::Reminder, open.since, open.flaps)
                }
                Some(open) => {
                    self.0.insert(key.clone(), open.clone());
                    continue;
                }
            };
            let serial = now.max(former.map_or(0, |former| former.serial + 1));
            let told = BTreeSet::new();
            self.0.insert(
                key.clone(),
                Incident { serial, event, finding, seen_on, since, changed: now, flaps, told },
            );
        }
        for (key, incident) in self.0.iter_mut().filter(|(_, it)| it.event != Event::Resolved) {
            let quiet = QUIET_SECONDS * FLAP_FACTOR.pow(incident.flaps.min(FLAPS_MAX));
            if watch.absent_since.get(key).is_some_and(|since| now - since >= quiet) {
                incident.advance(Event::Resolved, now);
            }
        }
    }

    pub(crate) fn forget_old(&mut self, now: i64) {
        self.0.retain(|_, it| it.event != Event::Resolved || now - it.changed < KEPT_SECONDS);
    }

    /// What a receiver that was added at `added` has yet to get. It does not learn of what had ended before.
    pub(crate) fn news_for(&self, receiver: &Name, added: i64) -> News {
        let is_news = |it: &Incident| {
            !it.told.contains(receiver) && (it.event != Event::Resolved || it.changed > added)
        };
        self.0.iter().filter(|(_, it)| is_news(it)).map(|(key, it)| (key.clone(), it.clone())).collect()
    }

    pub(crate) fn note_told(&mut self, receiver: &Name, news: &News) {
        for (key, sent) in news {
            if let Some(incident) = self.0.get_mut(key).filter(|it| it.serial == sent.serial) {
                incident.told.insert(receiver.clone());
            }
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (key, theirs) in &other.0 {
            let own = self.0.entry(key.clone()).or_insert_with(|| theirs.clone());
            let told = (own.serial == theirs.serial).then(|| &own.told | &theirs.told);
            if theirs > own {
                own.clone_from(theirs);
            }
            own.told = told.unwrap_or(own.told.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    fn finding(text: &str) -> Finding {
        let (severity, check) =
            if text.starts_with("no ") { ("down", "server") } else { ("warning", "nodes") };
        let [pool, check, severity, message, cure] =
            ["default", check, severity, text, "wait"].map(str::to_owned);
        Finding { pool, check, severity, message, cure }
    }

    /// The host that decides, with one receiver that is always up.
    #[derive(Clone, Default)]
    struct Site {
        ledger: Ledger,
        now: i64,
    }

    impl Site {
        /// Lets time pass while each host finds these problems. Returns what the receiver gets.
        fn pass(
            &mut self,
            watch: &mut Watch,
            seconds: i64,
            hosts: &[(&str, &[&str])],
        ) -> Vec<(Event, String)> {
            let sight = |(host, found): &(&str, &[&str])| {
                (
                    name(host),
                    Sight { findings: found.iter().copied().map(finding).collect(), is_blind: *host == "w" },
                )
            };
            let (survey, mut got) = (Survey::of(&hosts.iter().map(sight).collect()), Vec::new());
            for _ in 0..seconds / 10 {
                self.now += 10;
                watch.note(&survey, &self.ledger, |_| true, self.now);
                self.ledger.judge(&survey, watch, self.now);
                let news = self.ledger.news_for(&name("ops"), 0);
                self.ledger.note_told(&name("ops"), &news);
                got.extend(news.into_values().map(|it| (it.event, it.finding.message)));
            }
            got
        }
    }

    const FULL: &str = "the disk of n2's replica is nearly full: 900M free";

    fn events(got: Vec<(Event, String)>) -> Vec<Event> {
        got.into_iter().map(|(event, _)| event).collect()
    }

    #[test]
    fn a_lasting_problem_is_told_once_then_daily_and_at_its_end() {
        let (mut site, watch) = (Site::default(), &mut Watch::default());
        assert_eq!(site.pass(watch, 20, &[("n1", &["node n2 is down"])]), []);
        assert_eq!(events(site.pass(watch, 600, &[("n1", &[FULL]), ("n2", &[FULL])])), [Event::Problem]);
        let fuller: &[&str] = &["the disk of n2's replica is nearly full: 12M free"];
        assert_eq!(events(site.pass(watch, 2 * 86_400, &[("n1", fuller)])), [Event::Reminder; 2]);
        let other = "the disk of n1's replica is nearly full: 900M free";
        let got = site.pass(watch, 600, &[("n1", &[other])]);
        assert_eq!(got, [(Event::Problem, other.to_owned()), (Event::Resolved, fuller[0].to_owned())]);
    }

    #[test]
    fn a_check_that_flaps_all_day_sends_a_few_messages() {
        for period in [40, 100, 600, 3000] {
            let (mut site, watch, mut got) = (Site::default(), &mut Watch::default(), Vec::new());
            while site.now < 80_000 {
                got.extend(site.pass(watch, period, &[("n1", &[FULL])]));
                got.extend(site.pass(watch, period, &[("n1", &[])]));
            }
            got.extend(site.pass(watch, 3 * 3600, &[("n1", &[])]));
            assert!(
                (2..=10).contains(&got.len()) && got.last().unwrap().0 == Event::Resolved,
                "{period}: {got:?}"
            );
        }
    }

    #[test]
    fn a_problem_does_not_end_because_nobody_can_see_it() {
        let (mut site, watch) = (Site::default(), &mut Watch::default());
        site.pass(watch, 60, &[("n1", &[]), ("n2", &[FULL])]);
        assert_eq!(site.pass(watch, 600, &[("n1", &[]), ("w", &["no server answers"])]), []);
        assert_eq!(events(site.pass(watch, 600, &[("w", &["no server answers"])])), [Event::Problem]);
        assert_eq!(events(site.pass(watch, 600, &[("n2", &["no server: lockd is away"])])), [Event::Problem]);
        assert_eq!(events(site.pass(watch, 600, &[("n2", &[])])), [Event::Resolved; 3]);
    }

    #[test]
    fn another_host_goes_on_from_a_merged_ledger_and_repeats_nothing() {
        let (mut first, mut second) = (Site::default(), Site::default());
        let stale = first.ledger.clone();
        first.pass(&mut Watch::default(), 60, &[("n1", &[FULL]), ("n2", &[FULL])]);
        for ledger in [&first.ledger, &stale] {
            second.ledger.merge(ledger);
        }
        let (watch, open) = (&mut Watch::default(), first.ledger.clone());
        assert_eq!(second.pass(watch, 600, &[("n2", &[FULL])]), []);
        assert_eq!(events(second.pass(watch, 600, &[("n2", &[])])), [Event::Resolved]);
        first.ledger.merge(&second.ledger);
        second.ledger.merge(&open);
        assert_eq!(first.ledger, second.ledger);
        assert_eq!(first.ledger.news_for(&name("late"), 0).len(), 1);
        assert_eq!(first.ledger.news_for(&name("new"), second.now).len(), 0);
    }
}
