//! The words of one message.

use std::time::{Duration, SystemTime};

use csnap_admin::text::utc;
use csnap_proto::Name;
use serde_json::{Value, json};

use crate::core::incidents::{Event, Finding, Incident, News};

const SUBJECT_CHARS_MAX: usize = 160;

/// The longest `content` that Discord takes.
const CONTENT_CHARS_MAX: usize = 2000;

/// The text is one argument of a program. The JSON has all incidents.
const INCIDENTS_IN_TEXT_MAX: usize = 40;
const LINE_CHARS_MAX: usize = 600;

pub(crate) struct Letter {
    /// One line that begins with a letter, so no program takes it for an option.
    pub(super) subject: String,
    pub(super) text: String,
    pub(super) json: String,
    pub(super) is_test: bool,
}

fn one_line(text: &str, chars_max: usize) -> String {
    text.chars().take(chars_max).map(|it| if it.is_control() { ' ' } else { it }).collect()
}

fn headline(Incident { event, finding, .. }: &Incident) -> String {
    let state = match event {
        Event::Problem => finding.severity.to_uppercase(),
        Event::Reminder => format!("STILL {}", finding.severity.to_uppercase()),
        Event::Resolved => "RESOLVED".to_owned(),
    };
    one_line(&format!("{state} {}: {}", finding.check, finding.message), LINE_CHARS_MAX)
}

fn paragraph(incident: &Incident) -> String {
    let time = |seconds: i64| utc(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.unsigned_abs()));
    let hosts = Vec::from_iter(incident.seen_on.iter().map(Name::as_str)).join(", ");
    let rest = match incident.event {
        Event::Resolved => format!(" until {}.", time(incident.changed)),
        _ => format!(".\nTo do: {}", one_line(&incident.finding.cure, LINE_CHARS_MAX)),
    };
    format!("{}\nSeen on {hosts} since {}{rest}\n", headline(incident), time(incident.since))
}

fn as_json((key, incident): (&String, &Incident)) -> Value {
    let Incident {
        event,
        finding: Finding { pool, check, severity, message, cure },
        seen_on,
        since,
        changed,
        ..
    } = incident;
    json!({
        "key": key, "event": event, "pool": pool, "check": check, "severity": severity, "message": message, "cure": cure,
        "seen_on": seen_on, "since_ms": since * 1000, "time_ms": changed * 1000,
    })
}

impl Letter {
    pub(crate) fn new(sender: &Name, news: &News) -> Self {
        let mut incidents = Vec::from_iter(news.values());
        incidents.sort_by_key(|it| (it.event == Event::Resolved, !it.finding.is_down(), it.event));
        let first = incidents.first().map_or("this is a test".to_owned(), |it| headline(it));
        let more =
            if incidents.len() > 1 { format!(" (and {} more)", incidents.len() - 1) } else { String::new() };
        let subject = one_line(&format!("csnap on {sender}: {first}"), SUBJECT_CHARS_MAX) + &more;
        let mut parts = Vec::from_iter(incidents.iter().take(INCIDENTS_IN_TEXT_MAX).map(|it| paragraph(it)));
        parts.push(match incidents.len() {
            0 => format!("This is a test of csnap notify, sent by {sender}.\n"),
            _ => format!("Sent by csnap on {sender}. For all that is wrong now, run csnap health.\n"),
        });
        let text = parts.join("\n");
        // Chat services differ in the field that they show.
        let json = json!({
            "node": sender, "title": subject, "text": text, "message": text,
            "content": String::from_iter(text.chars().take(CONTENT_CHARS_MAX)),
            "incidents": news.iter().map(as_json).collect::<Value>(),
        });
        Self { subject, text, json: json.to_string(), is_test: news.is_empty() }
    }
}
