//! The words of one message.

use std::time::{Duration, SystemTime};

use csnap_admin::text::utc;
use csnap_proto::Name;
use serde_json::{Value, json};

use crate::core::incidents::{Event, Finding, Incident, News};

const SUBJECT_CHARS_MAX: usize = 160;

/// The longest `content` that Discord takes.
const CONTENT_CHARS_MAX: usize = 2000;

pub(super) const LINE_CHARS_MAX: usize = 600;

pub(super) struct Letter {
    /// One line that begins with a letter, so no program takes it for an option.
    pub(super) subject: String,
    pub(super) text: String,
    pub(super) json: Value,
    /// Guests are not served.
    pub(super) is_urgent: bool,
    pub(super) is_test: bool,
}

fn one_line(text: &str, chars_max: usize) -> String {
    text.chars().take(chars_max).map(|it| if it.is_control() { ' ' } else { it }).collect()
}

fn headline(Incident { event, finding, .. }: &Incident, chars_max: usize) -> String {
    let state = match event {
        Event::Problem => finding.severity.to_uppercase(),
        Event::Reminder => format!("STILL {}", finding.severity.to_uppercase()),
        Event::Resolved => "RESOLVED".to_owned(),
    };
    format!("{state} {}: {}", finding.check, one_line(&finding.message, chars_max))
}

fn paragraph(incident: &Incident, chars_max: usize) -> String {
    let time = |seconds: i64| utc(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.unsigned_abs()));
    let hosts = one_line(&Vec::from_iter(incident.seen_on.iter().map(Name::as_str)).join(", "), chars_max);
    let rest = match incident.event {
        Event::Resolved => format!(" until {}.", time(incident.changed)),
        _ => format!(".\nTo do: {}", one_line(&incident.finding.cure, chars_max)),
    };
    format!("{}\nSeen on {hosts} since {}{rest}\n", headline(incident, chars_max), time(incident.since))
}

fn as_json(key: &str, incident: &Incident, chars_max: usize) -> Value {
    let Incident {
        event,
        finding: Finding { pool, check, severity, message, cure },
        seen_on,
        since,
        changed,
        ..
    } = incident;
    let [key, message, cure] =
        [one_line(key, LINE_CHARS_MAX), one_line(message, chars_max), one_line(cure, chars_max)];
    json!({
        "key": key, "event": event, "pool": pool, "check": check, "severity": severity, "message": message, "cure": cure,
        "seen_on": seen_on, "since_ms": since * 1000, "time_ms": changed * 1000,
    })
}

/// The worst come first.
pub(super) fn rank(incident: &Incident) -> impl Ord + use<> {
    (incident.event == Event::Resolved, !incident.finding.is_down(), incident.event)
}

impl Letter {
    /// Each text of an incident is cut to `chars_max` characters.
    pub(super) fn new(sender: &Name, news: &News, chars_max: usize) -> Self {
        let mut incidents = Vec::from_iter(news.values());
        incidents.sort_by_key(|it| rank(it));
        let first = incidents.first().map_or("this is a test".to_owned(), |it| headline(it, chars_max));
        let more =
            if incidents.len() > 1 { format!(" (and {} more)", incidents.len() - 1) } else { String::new() };
        let subject = one_line(&format!("csnap on {sender}: {first}"), SUBJECT_CHARS_MAX) + &more;
        let mut parts = Vec::from_iter(incidents.iter().map(|it| paragraph(it, chars_max)));
        parts.push(match incidents.len() {
            0 => format!("This is a test of csnap notify, sent by {sender}.\n"),
            _ => format!("Sent by csnap on {sender}. For all that is wrong now, run csnap health.\n"),
        });
        let text = parts.join("\n");
        // Chat services differ in the field that they show.
        let json = json!({
            "node": sender, "title": subject, "text": text, "message": text,
            "content": String::from_iter(text.chars().take(CONTENT_CHARS_MAX)),
            "incidents": news.iter().map(|(key, it)| as_json(key, it, chars_max)).collect::<Value>(),
        });
        let is_urgent =
            incidents.first().is_some_and(|it| it.event != Event::Resolved && it.finding.is_down());
        Self { subject, text, json, is_urgent, is_test: news.is_empty() }
    }
}
