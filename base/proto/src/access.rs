//! What somebody may attach over a network, as a node's configuration says it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::{Name, Target};

/// What stands in place of a name for all of them.
const ALL: &str = "*";

/// A volume with its snapshots, or only these; or so of every volume. Written as exports are called: `VOL`, `VOL@*`, `*` or `*@*`.
///
/// A volume cannot be given for reading alone: whoever has it attached keeps others from writing it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Grant {
    /// Which; every one, if there is none.
    pub volume: Option<Name>,
    /// Only its snapshots.
    pub snapshots_only: bool,
}

impl Grant {
    /// Everything.
    pub const EVERYTHING: Self = Self { volume: None, snapshots_only: false };

    /// Whether that may be attached.
    #[must_use]
    pub fn covers(&self, target: &Target) -> bool {
        self.covers_snapshots_of(&target.volume) && (target.snapshot.is_some() || !self.snapshots_only)
    }

    /// Whether every snapshot of a volume may be attached.
    #[must_use]
    pub fn covers_snapshots_of(&self, volume: &Name) -> bool {
        self.volume.as_ref().is_none_or(|given| given == volume)
    }
}

/// Text that is no [`Grant`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not of the form VOL, VOL@*, * or *@*")]
pub struct GrantError(String);

impl FromStr for Grant {
    type Err = GrantError;

    fn from_str(text: &str) -> Result<Self, GrantError> {
        let (volume, snapshots_only) = match text.split_once('@') {
            Some((volume, ALL)) => (volume, true),
            Some(_) => return Err(GrantError(text.to_owned())),
            None => (text, false),
        };
        let name = || Name::new(volume).map_err(|_| GrantError(text.to_owned()));
        let volume = if volume == ALL { None } else { Some(name()?) };
        Ok(Self { volume, snapshots_only })
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.volume.as_ref().map_or(ALL, Name::as_str))?;
        f.write_str(if self.snapshots_only { "@*" } else { "" })
    }
}

crate::stored_as_text!(Grant);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_cover_volumes_or_only_snapshots() {
        let all = ["vm1", "vm1@a", "vm2", "vm2@a"];
        for (grant, covered) in
            [("vm1", &all[..2]), ("vm1@*", &all[1..2]), ("*", &all[..]), ("*@*", &["vm1@a", "vm2@a"][..])]
        {
            let parsed: Grant = grant.parse().expect("a grant");
            let given: Vec<&str> =
                all.into_iter().filter(|text| parsed.covers(&text.parse().expect("a target"))).collect();
            assert_eq!((given.as_slice(), parsed.to_string().as_str()), (covered, grant));
        }
        for bad in ["", "@*", "a b", "vm*", "vm1@s", "vm1@", "*@*@*"] {
            assert!(bad.parse::<Grant>().is_err(), "{bad}");
        }
    }
}
