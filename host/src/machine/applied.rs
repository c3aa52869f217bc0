//! `applied.json`

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use csnap::internal::installed::Installed;
use csnap_proto::Name;
use serde::{Deserialize, Serialize};

use super::files::{self, Addresses, PUBLIC};
use crate::core::record::Service;

/// How far this host has followed the record.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Applied {
    pub(crate) addresses: Option<Addresses>,
    pub(crate) resolved: BTreeMap<Name, IpAddr>,
    /// Daemons whose file may have changed since they started. Saved before the change.
    pub(crate) restarts: BTreeSet<String>,
    /// Services whose directory has data that their group no longer counts on.
    pub(crate) obsolete: BTreeSet<Service>,
}

impl Applied {
    fn file(layout: &Installed) -> PathBuf {
        layout.config.join("applied.json")
    }

    pub(crate) fn read(layout: &Installed) -> Self {
        files::read_json(&Self::file(layout)).unwrap_or_default()
    }

    pub(crate) fn write(&self, layout: &Installed) -> anyhow::Result<()> {
        files::write(&Self::file(layout), &serde_json::to_string_pretty(self)?, PUBLIC, None).map(drop)
    }
}
