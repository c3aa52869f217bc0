//! The name of a pool within its cluster.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// With it, the paths of a pool's sockets stay well below the kernel's limit.
const BYTES_MAX: usize = 24;

/// The name of the pool that `csnap cluster init` creates.
const FIRST: &str = "default";

/// It can be part of a path, a URI and a systemd unit without escapes. The first pool sorts first.
#[derive(
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    derive_more::Display,
    derive_more::Debug,
)]
#[serde(try_from = "String", into = "String")]
#[display("{}", self.as_str())]
#[debug("{:?}", self.as_str())]
pub struct PoolName([u8; BYTES_MAX]);

impl PoolName {
    pub const FIRST: Self = Self([0; BYTES_MAX]);

    pub fn is_first(&self) -> bool {
        *self == Self::FIRST
    }

    pub fn as_str(&self) -> &str {
        let text = str::from_utf8(&self.0).expect("it is ASCII").trim_end_matches('\0');
        if text.is_empty() { FIRST } else { text }
    }

    /// What a command needs to mean this pool, with a space before it.
    pub fn option(&self) -> String {
        if self.is_first() { String::new() } else { format!(" --pool-name {self}") }
    }
}

impl FromStr for PoolName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if text.len() > BYTES_MAX || !text.starts_with(char::is_alphanumeric) || !text.chars().all(is_allowed)
        {
            return Err(format!(
                "a pool's name has 1 to {BYTES_MAX} letters, digits, hyphens and underscores, and begins with a letter or a digit"
            ));
        }
        let mut name = Self::FIRST;
        if text != FIRST {
            name.0[..text.len()].copy_from_slice(text.as_bytes());
        }
        Ok(name)
    }
}

csnap_proto::stored_as_text!(PoolName);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_are_taken() {
        for good in ["default", "SSD", "10k_rpm-2", &"a".repeat(BYTES_MAX)] {
            assert_eq!(good.parse::<PoolName>().unwrap().as_str(), good);
        }
        for bad in ["", "-a", "a/b", "..", "a b", "a@b", "é", "a\0", &"a".repeat(BYTES_MAX + 1)] {
            assert!(bad.parse::<PoolName>().is_err(), "{bad}");
        }
        assert!("default".parse::<PoolName>().unwrap().is_first());
    }
}
