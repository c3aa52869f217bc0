//! The record of a cluster's hosts. Only the authority's host changes it, and every host keeps the newest version that it has seen.
//!
//! It holds no secret. It is stored and sent as JSON, so a new field needs a default.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use csnap::internal::fail;
use csnap_proto::{Name, Role};
use csnap_transport::certificate::Certificate;
use serde::{Deserialize, Serialize};

use super::host::Host;

/// Enough to survive the loss of one host. Two would survive none, and fail twice as often as one.
pub(crate) const VOTERS: usize = 3;

/// The roles that a host has certificates for.
pub(crate) const ROLES: [Role; 3] = [Role::Node, Role::Lockd, Role::Operator];

/// Orders the versions of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Version {
    /// Grows when the authority moves.
    pub(crate) epoch: u64,
    pub(crate) number: u64,
    /// Random. An authority that was restored from a backup may use a number twice.
    pub(crate) nonce: u32,
}

/// Configuration keys that new hosts inherit: by daemon and key, the value in TOML.
pub(crate) type Settings = BTreeMap<String, BTreeMap<String, String>>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) version: Version,
    /// The host that has the CA's key, and the directory there.
    pub(crate) authority: Name,
    pub(crate) authority_dir: PathBuf,
    /// The text of `ca.pem`, with the revocation list.
    pub(crate) ca: String,
    pub(crate) certificate_seconds: i64,
    /// The pool's location at `cluster init`, and its id unless it is replicated.
    pub(crate) pool: String,
    pub(crate) pool_id: String,
    /// Set for a replicated pool.
    pub(crate) replica_dir: Option<String>,
    pub(crate) settings: Settings,
    pub(crate) members: BTreeMap<Name, Member>,
    /// Unused tokens, by the hash of their secret, with their expiry in seconds since 1970.
    pub(crate) tokens: BTreeMap<String, (Host, i64)>,
    /// Former members. A command that names one can be repeated.
    pub(crate) removed: BTreeSet<Name>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) address: String,
    /// What a host name resolved to at the last `cluster set-address`. Daemons resolve names when they start, so a change restarts them.
    pub(crate) resolved: Option<IpAddr>,
    pub(crate) state: State,
    pub(crate) duties: BTreeMap<Service, Duty>,
    /// The host that takes over its duties. They end only when that host has them.
    pub(crate) successor: Option<Name>,
    /// At least all that have not expired, since a removal must revoke each.
    pub(crate) certificates: Vec<Certificate>,
    /// The hash of the token that it joined with.
    pub(crate) token: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
    /// It is not expected to be up: it has not been installed yet, or an operator has replaced it by hand.
    #[default]
    Absent,
    Joined,
    Leaving,
}

/// A replicated service, of which some hosts run a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Service {
    Lockd,
    Store,
}

impl Service {
    pub(crate) const ALL: [Self; 2] = [Self::Lockd, Self::Store];

    pub(crate) fn daemon(self) -> &'static str {
        match self {
            Self::Lockd => "lockd",
            Self::Store => "store",
        }
    }
}

impl fmt::Display for Service {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Lockd => "lockd",
            Self::Store => "replica",
        })
    }
}

/// A host's part in a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Duty {
    Adding,
    Active,
    Removing,
    /// The group has let the host go, so it stops the daemon.
    Retired,
}

impl Member {
    pub(crate) fn at(address: String) -> Self {
        Self { address, ..Self::default() }
    }

    pub(crate) fn duty(&self, service: Service) -> Option<Duty> {
        self.duties.get(&service).copied()
    }

    pub(crate) fn runs(&self, service: Service) -> bool {
        self.duty(service).is_some_and(|duty| duty != Duty::Retired)
    }

    /// Whether it has the duty once all changes are done.
    pub(crate) fn keeps(&self, service: Service) -> bool {
        matches!(self.duty(service), Some(Duty::Adding | Duty::Active))
    }

    pub(crate) fn is_changing(&self) -> bool {
        self.state == State::Leaving
            || self.duties.values().any(|duty| matches!(duty, Duty::Adding | Duty::Removing))
    }

    /// Whether it is time for it to stop all its daemons.
    pub(crate) fn is_dismissed(&self) -> bool {
        self.state == State::Leaving && !Service::ALL.iter().any(|service| self.runs(*service))
    }
}

/// The newest certificate for a role. One that is valid `now` comes first, because a wrong clock may have dated others.
pub(crate) fn newest(certificates: &[Certificate], role: Role, now: i64) -> Option<&Certificate> {
    let of_role = certificates.iter().filter(|certificate| certificate.principal.caller.role == role);
    of_role.max_by_key(|certificate| (certificate.validity.contains(&now), certificate.validity.start))
}

impl Record {
    pub(crate) fn member(&self, name: &Name) -> anyhow::Result<&Member> {
        match self.members.get(name) {
            Some(member) => Ok(member),
            None => fail!(NotFound, "{name} is not a member of the cluster; see csnap cluster show"),
        }
    }

    pub(crate) fn member_mut(&mut self, name: &Name) -> anyhow::Result<&mut Member> {
        self.member(name)?;
        Ok(self.members.get_mut(name).expect("just found"))
    }

    pub(crate) fn host(&self, name: &Name) -> anyhow::Result<Host> {
        Ok(Host { name: name.clone(), address: self.member(name)?.address.clone() })
    }

    pub(crate) fn hosts(&self, is_wanted: impl Fn(&Member) -> bool) -> Vec<Host> {
        let wanted = self.members.iter().filter(|(_, member)| is_wanted(member));
        wanted.map(|(name, member)| Host { name: name.clone(), address: member.address.clone() }).collect()
    }

    /// The services that this cluster has.
    pub(crate) fn services(&self) -> &'static [Service] {
        if self.replica_dir.is_some() { &Service::ALL } else { &[Service::Lockd] }
    }
}
