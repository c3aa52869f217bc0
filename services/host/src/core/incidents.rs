//! Turns the hosts' checks of the health into news: a problem has begun, lasts, or has ended.
//!
//! One host decides at a time, and all keep the [`Ledger`]. Two copies of it merge to the same result in any order, so the next host goes on
//! where a lost one stopped.
//!
//! Invariants:
//! - Each change of an incident raises its serial number, and a receiver gets each number at most once, unless a delivery's outcome is lost.
//! - No problem hides another: a message with new words is reported, although its key was reported before.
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

/// A problem whose message has new words is reported again. Each such report doubles the wait for the next, up to this often.
const REVISIONS_MAX: u32 = 5;

/// An incident remembers at most this many words.
const WORDS_MAX: usize = 400;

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
    /// By their [keys](Finding::key).
    pub(crate) findings: BTreeMap<String, Finding>,
    /// The pools whose agent it could ask. Its findings in another pool count only if no host could ask that one.
    pub(crate) pools: BTreeSet<String>,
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
    /// How often the problem was reported again because it had changed, and the words of its earlier messages.
    #[serde(default)]
    revisions: u32,
    #[serde(default)]
    words: BTreeSet<String>,
    /// The receivers that have got this serial number.
    told: BTreeSet<Receiver>,
}

/// A receiver's name, and when it was added. One that is removed and added again is a new one.
pub(crate) type Receiver = (Name, i64);

/// The incidents that one message reports, by their keys. A test message has none.
pub(crate) type News = BTreeMap<String, Incident>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ledger(BTreeMap<String, Incident>);

/// The problems of all hosts.
pub(crate) struct Survey<'a> {
    /// By their keys.
    found: BTreeMap<String, (Finding, BTreeSet<Name>)>,
    sights: &'a BTreeMap<Name, Sight>,
    members: &'a BTreeSet<Name>,
}

/// How long each problem has been present, or absent. Every host keeps this, so that any can decide at once.
#[derive(Default)]
pub(crate) struct Watch {
    present: BTreeMap<String, Presence>,
    absent_since: BTreeMap<String, i64>,
    noted_at: i64,
}

/// A problem that comes and goes adds its times up.
struct Presence {
    since: i64,
    last_at: i64,
    seconds: i64,
    /// Since when its message says something that the receivers have not been told.
    differs_since: Option<i64>,
}

impl Sight {
    /// Problems that would have the same key each get their own, so that none hides another.
    pub(crate) fn of(
        findings: impl IntoIterator<Item = Finding>,
        names: &BTreeSet<Name>,
        pools: BTreeSet<String>,
    ) -> Self {
        let mut sight = Self { findings: BTreeMap::new(), pools };
        for finding in findings {
            let mut key = finding.key(names);
            if sight.findings.get(&key).is_some_and(|first| !first.words().eq(finding.words())) {
                let hash = blake3::hash(Vec::from_iter(finding.words()).join(" ").as_bytes());
                key += &format!(" ({})", &hash.to_hex()[..8]);
            }
            sight.findings.entry(key).or_insert(finding);
        }
        sight
    }
}

impl Finding {
    /// The words of the message, without its figures, units, ids and names of snapshots, which change while the problem stays the same.
    fn words(&self) -> impl Iterator<Item = &str> {
        let words = self.message.split(' ').map(|word| word.split('@').next().unwrap_or(word));
        words.map(|word| word.trim_matches(|it: char| !it.is_alphanumeric())).filter(|word| {
            let is_id = word.len() >= 8 && word.chars().all(|it| it.is_ascii_hexdigit());
            let is_unit = ["s", "ms", "µs", "day", "days"].contains(word);
            word.starts_with(char::is_alphabetic) && !is_id && !is_unit
        })
    }

    pub(crate) fn is_down(&self) -> bool {
        self.severity == "down"
    }

    /// Most other checks cannot run meanwhile.
    fn is_outage(&self) -> bool {
        self.is_down() && ["server", "replicas"].contains(&self.check.as_str())
    }

    /// The message up to its first clause, which says what the problem is about.
    fn subject(&self) -> impl Iterator<Item = &str> {
        let message = self.message.strip_prefix(&format!("pool {}: ", self.pool)).unwrap_or(&self.message);
        [": ", ", ", " ("].iter().fold(message, |text, end| text.split(end).next().unwrap_or(text)).split(' ')
    }

    fn is_about(&self, host: &Name) -> bool {
        self.subject().any(|word| word.trim_end_matches("'s") == host.as_str())
    }

    /// The same while a problem's figures and details change. `names` has those of the hosts and volumes, which may look like figures.
    pub(crate) fn key(&self, names: &BTreeSet<Name>) -> String {
        let is_figure = |word: &&str| {
            let stem = word.split(['\'', '@']).next().unwrap_or(word);
            word.starts_with(|first: char| first.is_ascii_digit())
                && !stem.parse().is_ok_and(|name| names.contains(&name))
        };
        let words = Vec::from_iter(self.subject().filter(|word| !is_figure(word))).join(" ");
        format!("{} {} {}: {words}", self.pool, self.check, self.severity)
    }
}

impl<'a> Survey<'a> {
    pub(crate) fn of(sights: &'a BTreeMap<Name, Sight>, members: &'a BTreeSet<Name>) -> Self {
        let mut survey = Self { found: BTreeMap::new(), sights, members };
        for (host, sight) in sights {
            for (key, finding) in &sight.findings {
                if survey.counts(host, &finding.pool) {
                    survey
                        .found
                        .entry(key.clone())
                        .or_insert((finding.clone(), BTreeSet::new()))
                        .1
                        .insert(host.clone());
                }
            }
        }
        survey
    }

    fn counts(&self, host: &Name, pool: &str) -> bool {
        let can_ask = |sight: &Sight| sight.pools.contains(pool);
        self.sights.get(host).is_some_and(|sight| can_ask(sight) || !self.sights.values().any(can_ask))
    }

    /// Whether the problem may only be out of sight. Some checks see only their own host, most need a server, and a later trouble of a host
    /// or of its replica takes the place of an earlier one.
    fn may_hide(&self, incident: &Incident, began: impl Fn(&String) -> i64) -> bool {
        let Incident { finding, seen_on, since, .. } = incident;
        let hides = |(key, (other, _)): (&String, &(Finding, _))| {
            let is_worse = other.check == "nodes" || other.check == "replicas" && finding.check != "nodes";
            let has_same_host =
                || self.members.iter().any(|host| finding.is_about(host) && other.is_about(host));
            other.is_outage() && other.pool == finding.pool
                || !finding.is_outage() && is_worse && began(key) > *since && has_same_host()
        };
        let has_looked = |host| self.counts(host, &finding.pool) || !self.members.contains(host);
        self.found.iter().any(hides) || !finding.is_outage() && !seen_on.iter().any(has_looked)
    }
}

impl Watch {
    pub(crate) fn note(&mut self, survey: &Survey, ledger: &Ledger, now: i64) {
        let step = (now - std::mem::replace(&mut self.noted_at, now)).clamp(0, LASTS_SECONDS);
        self.present.retain(|_, it| (0..=QUIET_SECONDS).contains(&(now - it.last_at)));
        let open = |key: &String| ledger.0.get(key).filter(|it| it.event != Event::Resolved);
        for (key, (finding, _)) in &survey.found {
            let it = self.present.entry(key.clone()).or_insert(Presence {
                since: now,
                last_at: now,
                seconds: -step,
                differs_since: None,
            });
            (it.last_at, it.seconds) = (now, it.seconds + step);
            let differs = open(key).is_some_and(|incident| incident.lacks_words_of(finding));
            it.differs_since = differs.then(|| it.differs_since.unwrap_or(now));
        }
        let began = |key: &String| open(key).map_or(self.present[key].since, |it| it.since);
        let absent = ledger
            .0
            .iter()
            .filter(|(key, it)| !survey.found.contains_key(*key) && !survey.may_hide(it, began));
        let since = |key| self.absent_since.get(key).map_or(now, |since| now.min(*since));
        self.absent_since = absent.map(|(key, _)| (key.clone(), since(key))).collect();
    }
}

impl Incident {
    /// Whether the problem has got another cause, or concerns more volumes or hosts.
    fn lacks_words_of(&self, finding: &Finding) -> bool {
        finding
            .words()
            .any(|word| !self.words.contains(word) && self.finding.words().all(|told| told != word))
    }

    fn advance(&mut self, event: Event, now: i64) {
        (self.serial, self.event, self.changed) = (now.max(self.serial + 1), event, now);
        self.told.clear();
    }
}

impl Ledger {
    /// For the host that decides.
    pub(crate) fn judge(&mut self, survey: &Survey, watch: &Watch, now: i64) {
        for (key, Presence { since, differs_since, .. }) in
            watch.present.iter().filter(|(_, it)| it.seconds >= LASTS_SECONDS)
        {
            let Some((finding, seen_on)) = survey.found.get(key).cloned() else { continue };
            let former = self.0.remove(key);
            let is_revised = |open: &Incident| {
                differs_since.is_some_and(|since| now - since >= LASTS_SECONDS)
                    && open.lacks_words_of(&finding)
                    && (now - open.changed).abs() >= LASTS_SECONDS << open.revisions.min(REVISIONS_MAX)
            };
            let (mut revisions, mut words) = (0, BTreeSet::new());
            let (event, since, flaps) = match &former {
                None => (Event::Problem, *since, 0),
                Some(ended) if ended.event == Event::Resolved => {
                    let is_calm = now - ended.changed > CALM_SECONDS;
                    (Event::Problem, *since, if is_calm { 0 } else { FLAPS_MAX.min(ended.flaps + 1) })
                }
                Some(open) if is_revised(open) => {
                    revisions = open.revisions.saturating_add(1);
                    let told = open.finding.words().map(str::to_owned).chain(open.words.iter().cloned());
                    words = told.take(WORDS_MAX).collect();
                    (Event::Problem, open.since, open.flaps)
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
                Incident {
                    serial,
                    event,
                    finding,
                    seen_on,
                    since,
                    changed: now,
                    flaps,
                    revisions,
                    words,
                    told,
                },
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

    /// What a receiver has yet to get. It does not learn of what had ended before it was added.
    pub(crate) fn news_for(&self, receiver: &Receiver) -> News {
        let is_news = |it: &Incident| {
            !it.told.contains(receiver) && (it.event != Event::Resolved || it.changed > receiver.1)
        };
        self.0.iter().filter(|(_, it)| is_news(it)).map(|(key, it)| (key.clone(), it.clone())).collect()
    }

    pub(crate) fn note_told(&mut self, receiver: &Receiver, news: &News) {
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
mod tests;
