//! The authority's directory, which signs, renews and revokes the members' certificates.
//!
//! The directory and the record follow each other. What `csnap cert` and `csnap cluster add` write there enters the record, and the
//! directory's certificates and bundles stay current. So any copy of the directory, however old, can take over.

use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap_admin::fail;
use csnap_admin::installed::Installed;
use csnap_proto::{Caller, Name, Principal, Role};
use csnap_transport::certificate::{Certificate, Roots, new_key, public_key};
use csnap_transport::issue::{Authority, Validity};

use crate::bundle::{FORMAT, Shared};
use crate::ca;
use crate::core::changes;
use crate::core::host::Host;
use crate::core::record::{Duty, Member, Phase, ROLES, Record, Version, newest};
use crate::machine::config;
use crate::machine::files::{self, ADMINISTRATOR, PUBLIC};
use crate::plan::{self, Plan};

/// So many of a host's expired certificates are kept, since the clock may be wrong.
const EXPIRED_KEPT: usize = 6;

/// The authority's directory, locked against commands. It must not be kept across an `await`.
pub(crate) struct Directory {
    path: PathBuf,
    signer: Authority,
    ca: String,
    _lock: Option<File>,
}

impl Directory {
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        let (lock, ca) = (ca::lock(path), path.join("ca.pem"));
        match Authority::load(&ca, &path.join("ca.key")) {
            Ok(signer) => Ok(Self { path: path.to_owned(), signer, ca: config::read(&ca)?, _lock: lock }),
            Err(why) => fail!(
                NotFound,
                "{why}; restore the authority's directory, or name its place with csnap cluster set-authority"
            ),
        }
    }

    /// The record by `cluster.toml`. Fails unless the directory can sign for this host's cluster.
    pub(crate) fn first_record(&self, layout: &Installed, node: &Name) -> anyhow::Result<Record> {
        let (Plan { hosts, certificate_seconds, cluster, .. }, ours) =
            (Plan::read(&self.path)?, files::text(&layout.config.join("ca.pem")));
        let key = new_key().and_then(|key| public_key(&key)).map_err(anyhow::Error::msg)?;
        let (trusted, own) = (roots(&ours)?, roots(&self.ca)?);
        let includes_ours = trusted.authorities().iter().all(|root| own.authorities().contains(root));
        if !includes_ours && !trusted.accept(&self.sign(node, Role::Client, &[], 1, &key)?) {
            fail!(Invalid, "{} has the CA of another cluster", self.path.display());
        }
        let member = |host: Host| {
            let duties = cluster.addresses(&host).services().map(|service| (service, Duty::Active)).collect();
            let is_witness = cluster.witnesses.contains(&host.name);
            (host.name, Member { duties, is_witness, ..Member::at(host.address) })
        };
        Ok(Record {
            version: Version::default(),
            authority: node.clone(),
            authority_dir: self.path.clone(),
            ca: ours,
            certificate_seconds,
            members: hosts.into_iter().map(member).collect(),
            pool: cluster.pool,
            pool_id: cluster.pool_id,
            replica_dir: cluster.replica_dir,
            settings: cluster.settings,
            tokens: [].into(),
            invited_witnesses: [].into(),
            removed: [].into(),
            replicas: None,
            first_phase: Phase::Active,
            pools: [].into(),
            recovery: None,
            unfenced: [].into(),
            stand_in_ca: None,
        })
    }

    /// The directory's CAs, with every revocation that it or the record knows, and with these.
    pub(crate) fn ca_with(&self, record: &Record, revoked: &[Certificate]) -> anyhow::Result<String> {
        self.signer
            .with_revoked(&self.ca, &roots(&record.ca)?, revoked, ca::now())
            .map_err(anyhow::Error::msg)
    }

    fn certificates_of(&self, name: &Name) -> Vec<Certificate> {
        let texts = ROLES.into_iter().flat_map(|role| {
            ["pem.replaced", "pem"]
                .map(|extension| files::text(&files::credential(&self.path, role, name, extension)))
        });
        Certificate::all_in(&texts.collect::<String>()).collect()
    }

    pub(crate) fn import(&self, record: &mut Record) -> anyhow::Result<()> {
        let (ca, now) = (self.ca_with(record, &[])?, ca::seconds());
        let roots = roots(&ca)?;
        let is_orphaned = |own: &Certificate| !roots.accept(own) && !roots.has_revoked(own);
        if let Some(host) = record
            .hosts(|member| newest(&member.certificates, Role::Node, now).is_some_and(is_orphaned))
            .pop()
        {
            fail!(
                Invalid,
                "{}/ca.pem lacks the CA that signed the certificate of {}; put that CA back",
                self.path.display(),
                host.name
            );
        }
        record.ca = ca;
        // An old copy of the directory also lists hosts that have been removed since.
        for host in Plan::read(&self.path)?.hosts {
            let is_valid =
                |certificate: &Certificate| certificate.validity.contains(&now) && roots.accept(certificate);
            if changes::check_new(&record.hosts(|_| true), &host).is_ok()
                && self.certificates_of(&host.name).iter().any(is_valid)
            {
                record.members.insert(host.name, Member::at(host.address));
            }
        }
        for (name, member) in &mut record.members {
            take_in(member, name, self.certificates_of(name), &roots);
        }
        Ok(())
    }

    /// Renews each certificate in the last third of its life, and one that lacks its host's address or is from a former CA.
    pub(crate) fn renew(&self, record: &mut Record, all_trust_ca: bool) -> anyhow::Result<()> {
        let (roots, signing, now) = (roots(&record.ca)?, self.signing_root()?, ca::seconds());
        let replaces_ca = all_trust_ca && record.stand_in_ca != Some(self.fingerprint()?);
        for (name, member) in record.members.clone() {
            for old in ROLES.into_iter().filter_map(|role| newest(&member.certificates, role, now)) {
                let is_ending = old.validity.end - now <= record.certificate_seconds / 3
                    && old.validity.end < self.signer.expiry();
                let is_due = is_ending
                    || old.validity.start > now
                    || !old.hosts.contains(&member.address)
                    || replaces_ca && !signing.accept(old);
                if is_due && !roots.has_revoked(old) {
                    self.certify(record, &name, old.principal.caller.role, &old.public_key)?;
                }
            }
        }
        Ok(())
    }

    /// Makes it the record's authority, on the host `node`, in a new epoch.
    pub(crate) fn take_over(&self, record: &mut Record, node: &Name) -> anyhow::Result<()> {
        if !roots(&record.ca)?.authorities().contains(&self.signing_root()?.authorities()[0]) {
            record.stand_in_ca = Some(self.fingerprint()?);
        }
        self.import(record)?;
        (record.authority, record.authority_dir) = (node.clone(), self.path.clone());
        record.tokens.clear();
        record.invited_witnesses.clear();
        let (epoch, format) = (record.version.epoch + 1, record.needed_format());
        record.version = Version { epoch, number: 0, nonce: getrandom::u32()?, format };
        Ok(())
    }

    fn fingerprint(&self) -> anyhow::Result<String> {
        Ok(blake3::hash(&self.signing_root()?.authorities()[0]).to_string())
    }

    /// The first CA in `ca.pem`.
    fn signing_root(&self) -> anyhow::Result<Roots> {
        Roots::of(&roots(&self.ca)?.authorities()[..1]).map_err(anyhow::Error::msg)
    }

    fn sign(
        &self,
        name: &Name,
        role: Role,
        hosts: &[String],
        seconds: i64,
        public_key: &[u8],
    ) -> anyhow::Result<Certificate> {
        ensure!(
            ca::seconds() < self.signer.expiry(),
            "the CA has expired; check the clock, or replace the CA"
        );
        let principal =
            Principal { cluster: self.signer.cluster().clone(), caller: Caller { role, name: name.clone() } };
        let validity = Validity::from_now(ca::now(), Duration::from_secs(seconds.unsigned_abs()));
        let certificate =
            self.signer.certify(&principal, hosts, validity, public_key).map_err(anyhow::Error::msg)?;
        ensure!(
            self.signing_root()?.accept(&certificate),
            "{}/ca.key is not the key of the first CA in ca.pem",
            self.path.display()
        );
        Ok(certificate)
    }

    /// Gives a member a new certificate, for its address and for the names of the one before.
    pub(crate) fn certify(
        &self,
        record: &mut Record,
        name: &Name,
        role: Role,
        public_key: &[u8],
    ) -> anyhow::Result<()> {
        let (seconds, now, member) = (record.certificate_seconds, ca::seconds(), record.member_mut(name)?);
        let old = newest(&member.certificates, role, now);
        // The new one would not count as the newest, and would be made again and again.
        let old_start = old.filter(|old| old.validity.contains(&now)).map(|old| old.validity.start);
        let mut hosts = old.map(|old| old.hosts.clone()).unwrap_or_default();
        hosts.retain(|host| *host != member.address);
        hosts.push(member.address.clone());
        let new = self.sign(name, role, &hosts, seconds, public_key)?;
        if old_start <= Some(new.validity.start) {
            member.certificates.push(new);
        }
        let is_expired = |certificate: &Certificate| certificate.validity.end < now;
        if member.certificates.iter().filter(|certificate| is_expired(certificate)).count() > EXPIRED_KEPT {
            let oldest = member
                .certificates
                .iter()
                .position(|old| is_expired(old) && old.principal.caller.role == role);
            oldest.map(|index| member.certificates.remove(index));
        }
        Ok(())
    }

    pub(crate) fn export(&self, record: &Record) -> anyhow::Result<()> {
        let (roots, mut plan) = (roots(&record.ca)?, Plan::read(&self.path)?);
        files::write(&self.path.join("ca.pem"), &record.ca, PUBLIC, None)?;
        for gone in plan
            .hosts
            .iter()
            .filter(|host| record.removed.contains(&host.name) && !record.members.contains_key(&host.name))
        {
            let credentials = ROLES.into_iter().flat_map(|role| {
                ["key", "pem", "pem.replaced"]
                    .map(|extension| files::credential(&self.path, role, &gone.name, extension))
            });
            credentials
                .chain([plan::bundle_file(&self.path, &gone.name)])
                .try_for_each(|file| files::set_aside(&file, "revoked"))?;
        }
        (plan.hosts, plan.authority, plan.cluster) =
            (record.hosts(|_| true), Some(record.authority.clone()), Shared::of(record));
        for host in &plan.hosts {
            let certificates = &record.member(&host.name)?.certificates;
            for current in ROLES
                .into_iter()
                .filter_map(|role| newest(certificates, role, ca::seconds()))
                .filter(|current| !roots.has_revoked(current))
            {
                let file = |extension| {
                    files::credential(&self.path, current.principal.caller.role, &host.name, extension)
                };
                let replaced: String = certificates
                    .iter()
                    .filter(|other| other.principal == current.principal && *other != current)
                    .map(Certificate::pem)
                    .collect();
                if !replaced.is_empty() {
                    files::write(&file("pem.replaced"), &replaced, PUBLIC, None)?;
                }
                files::write(&file("pem"), current.pem(), PUBLIC, None)?;
                if public_key(&files::text(&file("key"))).is_ok_and(|key| key != current.public_key) {
                    files::set_aside(&file("key"), "replaced")?;
                }
            }
            let file = plan::bundle_file(&self.path, &host.name);
            match plan.bundle(&self.path, host) {
                _ if !file.exists() => {}
                Ok(bundle) => drop(files::write(&file, &bundle.to_text()?, ADMINISTRATOR, None)?),
                Err(_) => files::set_aside(&file, "replaced")?,
            }
        }
        plan.write(&self.path)
    }
}

/// Adds certificates that were made without the record. An expired one counts only as the first of its role.
pub(crate) fn take_in(
    member: &mut Member,
    name: &Name,
    certificates: impl IntoIterator<Item = Certificate>,
    roots: &Roots,
) {
    for certificate in certificates {
        let (caller, now) = (&certificate.principal.caller, ca::seconds());
        let is_of_use =
            certificate.validity.end > now || newest(&member.certificates, caller.role, now).is_none();
        if caller.name == *name
            && is_of_use
            && !member.certificates.contains(&certificate)
            && roots.accept(&certificate)
        {
            member.certificates.push(certificate);
        }
    }
}

pub(crate) fn roots(ca: &str) -> anyhow::Result<Roots> {
    Roots::parse(ca).map_err(anyhow::Error::msg).context("ca.pem")
}

/// Prepares a directory on this host that can take the authority without the former one, and returns its path.
///
/// It has a CA of its own, which the hosts will trust beside the former ones. They take that from this host because its operator's
/// certificate already lets it change their record.
pub(crate) fn stand_in(layout: &Installed, node: &Name, record: &Record) -> anyhow::Result<PathBuf> {
    const END: &str = "-----END CERTIFICATE-----\n";
    let dir = layout.config.join("authority");
    if !dir.exists() {
        let own = newest(&record.member(node)?.certificates, Role::Node, ca::seconds());
        let cluster = &own.context("the member record has no certificate of this host")?.principal.cluster;
        let draft = tempfile::Builder::new()
            .permissions(PermissionsExt::from_mode(0o700))
            .tempdir_in(&layout.config)?;
        ca::create_authority(draft.path(), cluster, ca::AUTHORITY_DAYS)?;
        std::fs::rename(draft.keep(), &dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    let _lock = ca::lock(&dir);
    let before = config::read(&dir.join("ca.pem"))?;
    let own = before.split_inclusive(END).next().unwrap_or_default();
    let text = format!("{own}{}", record.ca.replace(own, ""));
    files::write(&dir.join("ca.pem"), &text, PUBLIC, None)?;
    let (hosts, cluster) = (record.hosts(|_| true), Shared::of(record));
    Plan {
        format: FORMAT,
        hosts,
        authority: Some(node.clone()),
        certificate_seconds: record.certificate_seconds,
        cluster,
    }
    .write(&dir)?;
    // Without this, the host could not accept the certificates that replace its expired ones.
    let file = |role| files::text(&files::credential(&layout.config, role, node, "pem"));
    if ROLES
        .into_iter()
        .any(|role| Certificate::try_from(file(role)).is_ok_and(|it| it.validity.end < ca::seconds()))
    {
        files::write(&layout.config.join("ca.pem"), &text, PUBLIC, None)?;
    }
    Ok(dir)
}

/// Renews a host's expired certificates in place, without which no command could reach its daemon.
pub(crate) fn renew_expired(layout: &Installed, node: &Name, dir: &Path) -> anyhow::Result<()> {
    for role in ROLES {
        let file = files::credential(&layout.config, role, node, "pem");
        let old = Certificate::try_from(files::text(&file)).ok();
        let Some(old) = old.filter(|old| old.validity.end < ca::seconds()) else { continue };
        let new = Directory::open(dir)?.sign(
            node,
            role,
            &old.hosts,
            Plan::read(dir)?.certificate_seconds,
            &old.public_key,
        )?;
        if !roots(&files::text(&layout.config.join("ca.pem")))?.accept(&new) {
            fail!(Invalid, "{} has the CA of another cluster", dir.display());
        }
        files::write(&file, new.pem(), PUBLIC, None)?;
    }
    Ok(())
}
