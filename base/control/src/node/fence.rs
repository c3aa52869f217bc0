//! The `[fence.NODE]` tables of `agent.toml`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// How to power one node off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceConfig {
    /// The fence agent, such as `fence_ipmilan`.
    pub agent: PathBuf,
    /// Every other key.
    #[serde(flatten)]
    pub parameters: BTreeMap<String, Parameter>,
}

/// A value for a fence agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(untagged, expecting = "a fence agent's parameter must be a string, an integer, true or false")]
pub enum Parameter {
    /// Passed as it is.
    Text(String),
    /// Passed in decimal.
    Number(i64),
    /// Passed as 1 or 0.
    #[display("{}", u8::from(*_0))]
    Switch(bool),
}

impl FenceConfig {
    /// Whether any parameter [is secret](Self::is_secret).
    #[must_use]
    pub fn has_secret(&self) -> bool {
        self.parameters.keys().any(|name| Self::is_secret(name))
    }

    /// Whether a parameter holds a secret itself, as `password` does and `password_script` does not.
    #[must_use]
    pub fn is_secret(name: &str) -> bool {
        let name = name.to_lowercase();
        ["pass", "secret", "token", "key", "community"].iter().any(|word| name.contains(word))
            && !["script", "file", "path"].iter().any(|ending| name.ends_with(ending))
    }

    /// Each parameter must stay one line of the agent's input.
    pub(super) fn check(&self) -> Result<(), String> {
        for (name, value) in &self.parameters {
            if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c)) {
                return Err(format!("{name:?} is not the name of a parameter"));
            } else if name == "action" {
                return Err("csnap chooses the action itself; remove that key".to_owned());
            } else if value.to_string().contains(char::is_control) {
                return Err(format!("{name} contains a line break or another control character"));
            }
        }
        Ok(())
    }
}
