//! How an existing volume or snapshot differs from the one that `--if-not-exists` asked for.

use std::fmt::Display;

use csnap::Labels;
use serde_json::{Value, json};

use crate::output;

/// Each has the property's key in the JSON output, its value, and the requested value.
#[derive(Default)]
pub(super) struct Differences(Vec<(String, Value, Value)>);

impl Differences {
    /// A property that was not requested never differs.
    pub(super) fn compare(
        mut self,
        key: &str,
        existing: impl Into<Value>,
        requested: Option<impl Into<Value>>,
    ) -> Self {
        let existing = existing.into();
        if let Some(requested) = requested.map(Into::into).filter(|requested| *requested != existing) {
            self.0.push((key.to_owned(), existing, requested));
        }
        self
    }

    pub(super) fn compare_labels(self, existing: &Labels, requested: &Labels) -> Self {
        requested.iter().fold(self, |found, (key, value)| {
            found.compare(&format!("labels.{key}"), existing.get(key).cloned(), Some(value.clone()))
        })
    }

    pub(super) fn warn(&self, name: &impl Display) {
        for (key, existing, requested) in &self.0 {
            let existing = if existing.is_null() { "not set".to_owned() } else { existing.to_string() };
            output::note(format_args!(
                "warning: {key} of {name} is {existing}, but {requested} was requested"
            ));
        }
    }

    pub(super) fn to_json(&self) -> Value {
        let row = |(key, existing, requested): &_| json!({ "key": key, "existing": existing, "requested": requested });
        self.0.iter().map(row).collect()
    }
}
