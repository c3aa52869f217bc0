//! Seals this host's keyring, and tells how each host's is sealed.

use std::collections::BTreeMap;

use anyhow::Context;
use csnap_admin::installed::HostSummary;
use csnap_keys::Seal;

use super::coded;
use crate::cluster::Cluster;
use crate::consent::{Consent, Loss};
use crate::error::{Result, fail};

impl Cluster {
    /// Stores this host's keyring as a systemd credential from now on, which its TPM guards. Refused if the host cannot use a TPM.
    pub fn seal_master_keys(&self) -> Result<()> {
        self.seal_master_keys_with(Consent::Withheld)
    }

    /// As [`Self::seal_master_keys`]. With consent, a host without a TPM uses only a key file on its system disk.
    pub fn seal_master_keys_with(&self, consent: Consent) -> Result<()> {
        let seal = || {
            let home = self.key_home();
            if !home.can_be_sealed() {
                fail!(Denied, "only an installed host can seal its keyring");
            }
            let Err(why) = home.check_tpm() else {
                consent.check(Vec::new())?;
                return home.seal_with(Seal::Tpm).map_err(coded);
            };
            let losses = Vec::from_iter((home.seal() != Seal::KeyFile).then_some(Loss::Tpm));
            consent.check(losses).with_context(|| {
                format!("systemd cannot use a TPM here ({why}); if the host has one, install the package tpm2-tools, which brings the libraries")
            })?;
            home.seal_with(Seal::KeyFile).map_err(coded)
        };
        Ok(seal()?)
    }

    /// What guards the keyring of each running host, by the host's name: `tpm`, `key-file` or `none`. Empty unless this host is a member of
    /// an installed cluster.
    #[must_use]
    pub fn seals(&self) -> BTreeMap<String, String> {
        let seals = HostSummary::read(self.dir()).map(|summary| summary.seals);
        seals.into_iter().flatten().map(|(host, seal)| (host.to_string(), seal)).collect()
    }
}
