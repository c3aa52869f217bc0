//! How schedules use a repository. It is stored there, so that all nodes agree, and so that it outlives the cluster.

use serde::{Deserialize, Serialize};

use super::repository::Repository;
use crate::Result;

pub(super) const NAME: &str = "policy";

/// The settings that all schedules of one repository share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RepositoryPolicy {
    /// The limit of a cluster's scheduled backups together, and again of its verification.
    pub bytes_per_second: Option<u64>,
    /// All data is read once in this many nights. 0 turns the scheduled verification off.
    pub verify_days: u32,
    /// How long the scheduled backups of a deleted volume stay. `None` is for ever.
    pub keep_deleted_ms: Option<u64>,
}

impl Default for RepositoryPolicy {
    fn default() -> Self {
        Self { bytes_per_second: None, verify_days: 28, keep_deleted_ms: None }
    }
}

impl Repository {
    /// The defaults, unless they were changed.
    pub async fn policy(&self) -> Result<RepositoryPolicy> {
        self.document(NAME.to_owned()).await
    }

    /// Replaces the policy.
    pub async fn set_policy(&self, policy: RepositoryPolicy) -> Result<()> {
        self.update_document(NAME, |stored| *stored = policy).await
    }
}
