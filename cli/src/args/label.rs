//! The options that set labels, and select by them.

use clap::Args;
use csnap::Labels;

#[derive(Debug, Args)]
pub(crate) struct NewLabels {
    /// Set this label at creation. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
}

impl NewLabels {
    pub(crate) fn to_map(&self) -> Labels {
        self.label.iter().cloned().collect()
    }
}

#[derive(Debug, Args)]
pub(crate) struct LabelChanges {
    /// Labels to set. A key has up to 64 letters, digits and `._-/`, and a value up to 256 bytes.
    #[arg(value_name = "KEY=VALUE", value_parser = parse_label)]
    set: Vec<(String, String)>,
    /// Remove this label. Can be repeated.
    #[arg(long, value_name = "KEY")]
    remove: Vec<String>,
}

impl LabelChanges {
    pub(crate) fn to_list(&self) -> Vec<(&str, Option<&str>)> {
        let removed = self.remove.iter().map(|key| (key.as_str(), None));
        removed.chain(self.set.iter().map(|(key, value)| (key.as_str(), Some(value.as_str())))).collect()
    }
}

#[derive(Debug, Args)]
pub(crate) struct LabelFilter {
    /// List only those with this label. If it is repeated, all must match.
    #[arg(long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
}

impl LabelFilter {
    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        self.label.iter().all(|wanted| match wanted.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|has| has == value),
            None => labels.contains_key(wanted),
        })
    }
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
