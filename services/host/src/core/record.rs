//! The record of a cluster's hosts. Only the authority's host changes it, and every host keeps the newest version that it has seen.
//!
//! It holds no secret. It is stored and sent as JSON, so a new field needs a default.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use csnap_admin::{PoolName, fail};
use csnap_proto::{Name, Role};
use csnap_transport::certificate::Certificate;
use serde::{Deserialize, Serialize};

use super::host::Host;
use super::service::Service;

/// Enough to survive the loss of one host. Two would survive none, and fail twice as often as one.
pub(crate) const VOTERS: usize = 3;

/// The newest [`Version::format`] that this release keeps whole.
pub(crate) const FORMAT: u32 = 2;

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
    /// 1 once the record has further pools, a number of replicas, or a recovery, and 2 once it has a witness or a moved replica. A host daemon of format 0
    /// drops this field with those, so its copy counts as older.
    #[serde(default)]
    pub(crate) format: u32,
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
    /// The first pool's location at `cluster init`, and its id unless it is replicated.
    pub(crate) pool: String,
    pub(crate) pool_id: String,
    /// Set for a replicated pool.
    pub(crate) replica_dir: Option<String>,
    pub(crate) settings: Settings,
    pub(crate) members: BTreeMap<Name, Member>,
    /// Unused tokens, by the hash of their secret, with their expiry in seconds since 1970.
    pub(crate) tokens: BTreeMap<String, (Host, i64)>,
    /// The hosts whose token makes them a witness.
    #[serde(default)]
    pub(crate) invited_witnesses: BTreeSet<Name>,
    /// Former members. A command that names one can be repeated.
    pub(crate) removed: BTreeSet<Name>,
    /// The first pool's [`Pool::replicas`], if it was ever set.
    #[serde(default)]
    pub(crate) replicas: Option<usize>,
    #[serde(default)]
    pub(crate) first_phase: Phase,
    /// The further pools.
    #[serde(default)]
    pub(crate) pools: BTreeMap<PoolName, Pool>,
    /// Stays until the next change, so that the command can be repeated.
    #[serde(default)]
    pub(crate) recovery: Option<Recovery>,
    /// Lost or removed hosts whose exporter or server may still count as alive in a pool.
    #[serde(default)]
    pub(crate) unfenced: BTreeSet<(PoolName, Name)>,
    /// The hash of a CA that stands in for a lost one. It signs certificates only as they fall due, because a host that was down
    /// meanwhile trusts only the former CA.
    #[serde(default)]
    pub(crate) stand_in_ca: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Pool {
    /// Chooses its ports and its lockspace. The first pool has 0.
    pub(crate) slot: u16,
    /// Its location and its id, unless it is replicated.
    pub(crate) location: String,
    pub(crate) id: String,
    pub(crate) replica_dir: Option<String>,
    /// How many it should have. The lockds follow the highest number of any pool.
    pub(crate) replicas: usize,
    pub(crate) phase: Phase,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    /// Its stores have no content yet.
    Adding,
    #[default]
    Active,
    /// It keeps its name and its slot until every host has stopped its daemons.
    Removing,
}

/// The order to go on without a majority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recovery {
    /// The epoch that it began. A host does its part once for each.
    pub(crate) id: u64,
    pub(crate) lost: BTreeSet<Name>,
    /// The host on which each of these services begins again.
    pub(crate) from: BTreeMap<Service, Name>,
    /// The replicated pools that have no running replica left.
    pub(crate) abandoned: BTreeSet<PoolName>,
    /// Every surviving host has done its part.
    pub(crate) is_done: bool,
}

impl Pool {
    pub(crate) fn lockspace(&self) -> Name {
        Name::new(format!("csnap-pool-{}", self.slot)).expect("letters and digits")
    }

    /// Ceph and the stores refuse a lost host by themselves.
    pub(crate) fn needs_fencing(&self) -> bool {
        self.replica_dir.is_none() && self.location.starts_with('/')
    }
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
    /// It runs no agent, and no service but lockd.
    #[serde(default)]
    pub(crate) is_witness: bool,
    /// The replicas that it has moved out of their pool's directory. A reinstalled host must not start the older files there.
    #[serde(default)]
    pub(crate) replica_dirs: BTreeMap<PoolName, String>,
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

    /// Those that it runs.
    pub(crate) fn services(&self) -> impl Iterator<Item = Service> {
        self.duties.keys().copied().filter(|service| self.runs(*service))
    }

    /// Whether it has the duty once all changes are done.
    pub(crate) fn keeps(&self, service: Service) -> bool {
        matches!(self.duty(service), Some(Duty::Adding | Duty::Active))
    }

    /// Whether it is expected to run an agent.
    pub(crate) fn is_server(&self) -> bool {
        self.state == State::Joined && !self.is_witness
    }

    pub(crate) fn is_changing(&self) -> bool {
        self.state == State::Leaving
            || self.duties.values().any(|duty| matches!(duty, Duty::Adding | Duty::Removing))
    }

    /// Whether it is time for it to stop all its daemons.
    pub(crate) fn is_dismissed(&self) -> bool {
        self.state == State::Leaving && self.services().next().is_none()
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

    /// The hosts that have a duty once all changes are done.
    pub(crate) fn keepers(&self, service: Service) -> Vec<Name> {
        self.hosts(|member| member.keeps(service)).into_iter().map(|host| host.name).collect()
    }

    pub(crate) fn is_witness(&self, name: &Name) -> bool {
        self.members.get(name).is_some_and(|member| member.is_witness)
    }

    /// Whether lockd decides which of a pool's two replicas goes on alone. Any host with a third lockd serves as the witness for that.
    pub(crate) fn has_tiebreak(&self, pool: PoolName) -> bool {
        let (lockds, store) = (self.hosts(|member| member.runs(Service::Lockd)), Service::Store(pool));
        let complete = self.hosts(|member| member.duty(store) == Some(Duty::Active)).len();
        lockds.len() >= VOTERS
            && self.hosts(|member| member.runs(store)).len() >= 2
            && (complete < VOTERS || lockds.iter().any(|host| self.is_witness(&host.name)))
    }

    /// With the first, and without those that are being removed.
    pub(crate) fn live_pools(&self) -> BTreeMap<PoolName, Pool> {
        let first = Pool {
            slot: 0,
            location: self.pool.clone(),
            id: self.pool_id.clone(),
            replica_dir: self.replica_dir.clone(),
            replicas: self.replicas.unwrap_or(VOTERS),
            phase: self.first_phase,
        };
        let further = self.pools.clone().into_iter().filter(|(_, pool)| pool.phase != Phase::Removing);
        further.chain([(PoolName::FIRST, first)]).collect()
    }

    pub(crate) fn live_pool(&self, name: PoolName) -> anyhow::Result<Pool> {
        match self.live_pools().remove(&name) {
            Some(pool) => Ok(pool),
            None => fail!(NotFound, "the cluster has no pool named {name}; see csnap pool list"),
        }
    }

    /// The pools in which a fence is safe whether or not the host is off. A pool without any replica has nothing to enforce one.
    pub(crate) fn pools_that_enforce_fences(&self) -> Vec<PoolName> {
        let mut pools = self.live_pools();
        pools.retain(|name, pool| match pool.replica_dir {
            Some(_) => !self.keepers(Service::Store(*name)).is_empty(),
            None => !pool.needs_fencing(),
        });
        pools.into_keys().collect()
    }

    /// The services that this cluster has, lockd first.
    pub(crate) fn services(&self) -> Vec<Service> {
        let replicated = self.live_pools().into_iter().filter(|(_, pool)| pool.replica_dir.is_some());
        [Service::Lockd].into_iter().chain(replicated.map(|(name, _)| Service::Store(name))).collect()
    }

    /// Notes that a new pool has its content.
    pub(crate) fn activate(&mut self, name: PoolName) {
        let phase = if name.is_first() {
            Some(&mut self.first_phase)
        } else {
            self.pools.get_mut(&name).map(|pool| &mut pool.phase)
        };
        phase.into_iter().filter(|phase| **phase == Phase::Adding).for_each(|phase| *phase = Phase::Active);
    }

    pub(crate) fn recovery_in_progress(&self) -> Option<&Recovery> {
        self.recovery.as_ref().filter(|recovery| !recovery.is_done)
    }

    /// Whether the authority has steps to take that depend on no absent host.
    pub(crate) fn is_changing(&self) -> bool {
        self.members.values().any(Member::is_changing)
            || self.live_pools().values().any(|pool| pool.phase == Phase::Adding)
            || self.recovery_in_progress().is_some()
    }

    pub(crate) fn needed_format(&self) -> u32 {
        let has_new_fields = self.replicas.is_some() || !self.pools.is_empty() || self.recovery.is_some();
        let is_special = |member: &Member| member.is_witness || !member.replica_dirs.is_empty();
        let needs_two = !self.invited_witnesses.is_empty() || self.members.values().any(is_special);
        self.version.format.max(if needs_two { 2 } else { has_new_fields.into() })
    }
}
