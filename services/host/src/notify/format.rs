//! The body of a webhook's request, and how news is divided into messages that a receiver takes.
//!
//! Invariant: every body fits [`BODY_BYTES_MAX`], however large the outage and however long a problem's text.

use csnap_proto::Name;
use reqwest::Url;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::letter::{LINE_CHARS_MAX, Letter, rank};
use crate::core::incidents::News;

/// ntfy refuses a body of 4,096 bytes, and Slack, Google Chat and Telegram cut or refuse a text of about that length.
const BODY_BYTES_MAX: usize = 4000;

/// The text of a mail or of a program's argument has at most this many incidents.
const INCIDENTS_MAX: usize = 40;

/// What a webhook's receiver can show.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::Display,
    strum::EnumString,
    strum::VariantNames,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Format {
    #[default]
    Json,
    Text,
    Slack,
    Teams,
    GoogleChat,
    Gotify,
}

/// The domains of the hosted services, which show nothing of csnap's JSON, or show it raw.
const HOSTED: [(&str, Format); 5] = [
    ("ntfy.sh", Format::Text),
    ("slack.com", Format::Slack),
    ("logic.azure.com", Format::Teams),
    ("powerplatform.com", Format::Teams),
    ("chat.googleapis.com", Format::GoogleChat),
];

impl Format {
    pub const NAMES: &[&str] = <Self as strum::VariantNames>::VARIANTS;

    /// The format for a receiver that names none.
    pub(super) fn usual_for(url: &str) -> Self {
        let host =
            Url::parse(url).ok().and_then(|url| Some(format!(".{}", url.domain()?))).unwrap_or_default();
        HOSTED
            .into_iter()
            .find(|(domain, _)| host.ends_with(&format!(".{domain}")))
            .unzip()
            .1
            .unwrap_or_default()
    }

    pub(super) fn content_type(self) -> &'static str {
        if self == Self::Text { "text/plain; charset=utf-8" } else { "application/json" }
    }

    /// No service may take a part of the text for a link or a mention.
    fn render(self, Letter { subject, text, json, is_urgent, .. }: Letter) -> String {
        match self {
            Self::Json => json,
            Self::Text => return text,
            Self::Slack => {
                json!({ "text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"), "mrkdwn": false })
            }
            Self::GoogleChat => json!({ "text": text.replace('<', "‹") }),
            // The Android app stays silent below 4, and pops up from 8 on.
            Self::Gotify => json!({ "title": subject, "message": text, "priority": if is_urgent { 8 } else { 5 } }),
            Self::Teams => {
                let block = |text| json!({ "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": text }] });
                let body = Vec::from_iter(text.lines().filter(|line| !line.is_empty()).map(block));
                let card = json!({ "type": "AdaptiveCard", "version": "1.4", "body": body });
                let attachment = json!({ "contentType": "application/vnd.microsoft.card.adaptive", "content": card });
                json!({ "type": "message", "summary": subject, "attachments": [attachment] })
            }
        }
        .to_string()
    }

    /// The texts of the incidents are cut as far as the limit needs.
    pub(super) fn body(self, sender: &Name, news: &News) -> String {
        let mut chars_max = LINE_CHARS_MAX;
        loop {
            let body = self.render(Letter::new(sender, news, chars_max));
            if body.len() <= BODY_BYTES_MAX || chars_max == 0 {
                return body;
            }
            chars_max = chars_max * 3 / 4;
        }
    }
}

/// Divides news into messages, the worst incidents first. `format` is `None` for mail and programs.
pub(super) fn divide(sender: &Name, news: News, format: Option<Format>) -> Vec<News> {
    let fits = |news: &News| {
        news.len() <= INCIDENTS_MAX
            && format
                .is_none_or(|it| it.render(Letter::new(sender, news, LINE_CHARS_MAX)).len() <= BODY_BYTES_MAX)
    };
    let (mut incidents, mut messages) = (Vec::from_iter(news), Vec::<News>::new());
    incidents.sort_by_key(|(_, incident)| rank(incident));
    for incident in incidents {
        let joined = messages.last().map(|last| last.clone().into_iter().chain([incident.clone()]).collect());
        match joined.filter(fits) {
            Some(joined) => *messages.last_mut().expect("it was joined") = joined,
            None => messages.push([incident].into()),
        }
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outage(count: usize, words: &str) -> News {
        let incident = |nth| {
            let severity = if nth + 1 == count { "down" } else { "warning" };
            let incident = json!({
                "serial": 1, "event": "problem", "pool": "default", "check": "space", "severity": severity,
                "message": format!("problem {nth}: {words}"), "cure": words, "seen_on": ["n1", "n2"], "since": 1, "changed": 2,
                "flaps": 0, "told": [],
            });
            (format!("default space: problem {nth}"), serde_json::from_value(incident).unwrap())
        };
        (0..count).map(incident).collect()
    }

    #[test]
    fn every_incident_of_a_large_outage_arrives_in_a_message_that_ntfy_takes() {
        let sender = "n".repeat(63).parse().unwrap();
        for format in Format::NAMES.iter().map(|name| name.parse::<Format>().unwrap()) {
            for words in ["the disk is nearly full".to_owned(), "\"<💾>\" ".repeat(2000)] {
                let messages = divide(&sender, outage(50, &words), Some(format));
                let bodies = Vec::from_iter(messages.iter().map(|news| format.body(&sender, news)));
                assert!(bodies.iter().all(|body| body.len() <= BODY_BYTES_MAX), "{format}");
                assert!(bodies[0].contains("DOWN space: problem 49"), "{format}");
                assert!(
                    (0..50).all(|nth| bodies.concat().contains(&format!("space: problem {nth}:"))),
                    "{format}"
                );
                assert_eq!(messages.iter().map(News::len).sum::<usize>(), 50);
            }
        }
    }

    #[test]
    fn a_hosted_service_gets_only_the_fields_that_it_knows_and_no_mention() {
        for (url, keys) in [
            ("https://hooks.slack.com/services/T/B/x", "mrkdwn text"),
            ("https://chat.googleapis.com/v1/spaces/A/messages?key=x", "text"),
            ("https://prod-1.westus.logic.azure.com/workflows/x", "attachments summary type"),
            ("https://notslack.com/", "content incidents message node text title"),
        ] {
            let body =
                Format::usual_for(url).body(&"n1".parse().unwrap(), &outage(1, "<!channel> <users/all>"));
            let fields: std::collections::BTreeMap<String, serde_json::Value> =
                serde_json::from_str(&body).unwrap();
            assert_eq!(Vec::from_iter(fields.into_keys()).join(" "), keys);
            assert!(!keys.ends_with("text") || !body.contains('<'), "{body}");
        }
    }
}
