//! The volumes as somebody sees them who came over a network: those that the configuration gives to the name in their certificate.
//!
//! Whoever runs the cluster may attach everything, another client what it was given, a node or a lockd nothing: they have no
//! business here. Of what is not given nobody learns whether it exists.

use std::collections::BTreeMap;
use std::sync::Arc;

use csnap_nbd::export::{Bitmap, Bitmaps, ExportInfo, Exports, Listed, OpenError};
use csnap_proto::access::Grant;
use csnap_proto::{Caller, Name, Role, Target};

use super::name::ExportName;

/// Exports behind the grants of one client.
pub(super) struct Visitor<X> {
    exports: Arc<X>,
    caller: Caller,
    grants: Vec<Grant>,
}

impl<X: Exports> Visitor<X> {
    /// `given` has the grants of clients by name.
    pub(super) fn new(exports: Arc<X>, caller: &Caller, given: &BTreeMap<Name, Vec<Grant>>) -> Self {
        let grants = match caller.role {
            Role::Operator => vec![Grant::EVERYTHING],
            Role::Client => given.get(&caller.name).cloned().unwrap_or_default(),
            Role::Node | Role::Lockd | Role::LocalUser => Vec::new(),
        };
        Self { exports, caller: caller.clone(), grants }
    }

    fn is_given(&self, export: &str) -> bool {
        let covers = |grant: &Grant, name: &ExportName| match name {
            ExportName::Target(target) => grant.covers(target),
            ExportName::Youngest { volume, .. } => grant.covers_snapshots_of(volume),
            ExportName::InTurn(volume) | ExportName::Multi(volume) => {
                grant.covers(&Target { volume: volume.clone(), snapshot: None })
            }
            ExportName::Default | ExportName::Scratch(_) => false,
        };
        let is_given = |grant: &Grant, name: &ExportName| match name {
            // What is written there takes space: not for who may only read snapshots.
            ExportName::Scratch(of) => !grant.snapshots_only && covers(grant, of),
            name => covers(grant, name),
        };
        export.parse().is_ok_and(|name| self.grants.iter().any(|grant| is_given(grant, &name)))
    }

    /// The name of the export that is asked for, if it was given.
    async fn meant(&self, name: &str) -> Result<String, OpenError> {
        let meant = if name.is_empty() && !self.grants.is_empty() {
            self.exports.info(name).await.map_or_else(|_| String::new(), |default| default.name)
        } else {
            name.to_owned()
        };
        if self.is_given(&meant) {
            return Ok(meant);
        }
        Err(OpenError::Refused(format!("{} may not attach {name:?}: see [nbd_access]", self.caller)))
    }
}

impl<X: Exports> Exports for Visitor<X> {
    type Export = X::Export;

    async fn list(&self) -> Result<Vec<Listed>, OpenError> {
        if self.grants.is_empty() {
            return Ok(Vec::new());
        }
        let mut listed = self.exports.list().await?;
        listed.retain(|export| self.is_given(&export.name));
        Ok(listed)
    }

    async fn info(&self, name: &str) -> Result<ExportInfo, OpenError> {
        self.exports.info(&self.meant(name).await?).await
    }

    async fn bitmaps(&self, name: &str, wanted: &Bitmaps) -> Result<Vec<Bitmap>, OpenError> {
        self.exports.bitmaps(&self.meant(name).await?, wanted).await
    }

    async fn open(&self, name: &str) -> Result<(ExportInfo, Arc<X::Export>), OpenError> {
        self.exports.open(&self.meant(name).await?).await
    }

    fn for_connection(&self, export: &Arc<X::Export>) -> Arc<X::Export> {
        self.exports.for_connection(export)
    }

    async fn release(&self, export: Arc<X::Export>) {
        self.exports.release(export).await;
    }
}
