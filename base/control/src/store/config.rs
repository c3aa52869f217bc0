//! `store.toml`

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use csnap_proto::{Name, quantity};
use csnap_storage::replicated::protocol::REPLICAS_MAX;
use csnap_transport::{TlsConfig, check_listen, config_file};
use serde::{Deserialize, Serialize};

const JOURNAL_BYTES: std::ops::RangeInclusive<u64> = 64 << 20..=64 << 30;

/// The configuration of one store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreConfig {
    /// Name of the node that this store runs on. It must appear in `[replicas]`.
    pub node: Name,
    /// Absolute path of the replica's directory, on a local disk. It is created if its parent exists. An empty one gets a full copy
    /// from the other replicas.
    pub dir: PathBuf,
    /// How many replicas must have a write before it is answered: `"majority"`, `"all"`, or a number, which counts as at least a
    /// majority. Use the same value on every replica.
    #[serde(default)]
    pub quorum: Quorum,
    /// Size of the journal, 64M to 64G. A replica that misses more writes than this is resynced from the index of changed regions.
    #[serde(default = "default_journal_bytes", deserialize_with = "quantity::bytes")]
    pub journal_bytes: u64,
    /// List of the lockds' `HOST:PORT` addresses. With it, either of two replicas can go on without the other, if it reaches a majority
    /// of the lockds. Use the same value on every replica. A running store follows changes of this key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lockd: Vec<SocketAddr>,
    /// Table of `NODE = "HOST:PORT"`, the address that each replica listens on. For a new pool, list the same replicas on each. To join
    /// a pool, list this replica and the existing ones, and run `csnap store add`.
    pub replicas: BTreeMap<Name, SocketAddr>,
    /// The node's certificate. With it, every connection uses TLS. Without it, only loopback addresses are allowed, and only root and
    /// the store's own user can connect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsConfig>,
}

fn default_journal_bytes() -> u64 {
    1 << 30
}

/// See [`StoreConfig::quorum`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", expecting = "expected \"majority\", \"all\" or a number")]
#[allow(missing_docs, reason = "as they say")]
pub enum Quorum {
    #[default]
    Majority,
    All,
    #[serde(untagged)]
    Count(usize),
}

impl StoreConfig {
    /// With the defaults.
    #[must_use]
    pub fn new(node: Name, dir: PathBuf, replicas: BTreeMap<Name, SocketAddr>) -> Self {
        Self {
            node,
            dir,
            quorum: Quorum::Majority,
            journal_bytes: default_journal_bytes(),
            lockd: Vec::new(),
            replicas,
            tls: None,
        }
    }

    /// Reads the text of the file at `path`, which is only named in errors.
    ///
    /// # Errors
    /// One line that says what is wrong and where.
    pub fn parse(text: &str, path: &Path) -> anyhow::Result<Self> {
        let failed = |what| anyhow::anyhow!("{}: {what}", path.display());
        let config: Self = config_file::parse(text).map_err(failed)?;
        config.check().map_err(failed)?;
        Ok(config)
    }

    fn check(&self) -> Result<(), String> {
        let addresses: BTreeSet<_> = self.replicas.values().copied().collect();
        let rules = [
            (self.dir.is_absolute(), "`dir` must be an absolute path".to_owned()),
            (
                self.replicas.contains_key(&self.node),
                format!("[replicas] must have this node, as {} = \"HOST:PORT\"", self.node),
            ),
            (self.replicas.len() <= REPLICAS_MAX, format!("a pool has at most {REPLICAS_MAX} replicas")),
            (addresses.len() == self.replicas.len(), "[replicas] has an address twice".to_owned()),
            (
                addresses.iter().all(|address| address.port() != 0 && !address.ip().is_unspecified()),
                "each of [replicas] needs a specific address and port that the others can reach".to_owned(),
            ),
            (
                JOURNAL_BYTES.contains(&self.journal_bytes),
                "`journal_bytes` must lie between 64M and 64G".to_owned(),
            ),
            (
                !matches!(self.quorum, Quorum::Count(count) if count == 0 || count > self.replicas.len()),
                "`quorum` must be \"majority\", \"all\", or a number up to that of the replicas".to_owned(),
            ),
        ];
        rules.into_iter().try_for_each(|(holds, rule)| holds.then_some(()).ok_or(rule))?;
        self.tls.as_ref().map_or(Ok(()), |tls| tls.check("tls"))?;
        check_listen((self.tls.as_ref(), "tls"), "lockd", self.lockd.iter().copied())?;
        check_listen((self.tls.as_ref(), "tls"), "replicas", addresses)
    }

    /// Where this store listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.replicas[&self.node]
    }

    pub fn quorum(&self) -> usize {
        match self.quorum {
            Quorum::Majority => 1,
            Quorum::All => REPLICAS_MAX,
            Quorum::Count(count) => count,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(keys: &str, replicas: &str) -> Result<StoreConfig, String> {
        let text = format!("node = 'n1'\ndir = '/d'\n{keys}\n[replicas]\n{replicas}");
        StoreConfig::parse(&text, Path::new("store.toml")).map_err(|error| error.to_string())
    }

    #[test]
    fn mistakes_are_named_in_one_line() {
        let own = "n1 = '127.0.0.1:1'";
        for (keys, replicas, says) in [
            ("", "n2 = '127.0.0.1:1'", "must have this node"),
            ("", "n1 = '127.0.0.1:1'\nn2 = '127.0.0.1:1'", "twice"),
            ("", "n1 = '0.0.0.0:1'", "specific address"),
            ("", "n1 = '10.0.0.1:1'", "no [tls]"),
            ("quorum = 'most'", own, "\"majority\", \"all\""),
            ("quorum = 0", own, "\"majority\", \"all\""),
            ("quorum = 2", own, "up to that of the replicas"),
            ("journal_bytes = '1M'", own, "between 64M"),
            ("journal = 1", own, "line 3"),
        ] {
            let error = parse(keys, replicas).unwrap_err();
            assert!(error.contains(says) && error.lines().count() == 1, "{error}");
        }
        for keys in ["", "quorum = 'all'", "quorum = 1\njournal_bytes = '2 GiB'"] {
            let config = parse(keys, own).unwrap();
            assert_eq!(toml::from_str(&toml::to_string(&config).unwrap()), Ok(config));
        }
    }
}
