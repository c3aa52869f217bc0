//! Creates, changes and lists the cluster's master keys.
//!
//! Invariants: a key wraps nothing before the operator's copy is durable, and is retired only when it wraps nothing in any pool.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Context;
use csnap_admin::installed::Installed;
use csnap_keys::{Home, KeyId, KeyLabel, Keyring, PoolRoots, Root, Secret, Standing, Succession, pool};
use csnap_proto::Name;
use csnap_proto::message::label::KEY;

use super::copy::{self, id_in, write_new};
use super::{
    Keying, check_new_passphrase, coded, label_of, newest_root, of_image, open_pool, require_feature,
};
use crate::cluster::Cluster;
use crate::error::{Result, fail};
use crate::session::Session;
use crate::{MirrorRole, Volume, mirror, trash};

/// A master key that this host has, or that volumes need.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MasterKey {
    /// Identifies it, and reveals nothing.
    pub id: String,
    /// What it is to this host.
    pub state: MasterKeyState,
    /// The number of volumes in all pools that it opens, with those in the trash.
    pub volumes: usize,
}

/// What a master key is to a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[non_exhaustive]
#[strum(serialize_all = "kebab-case")]
pub enum MasterKeyState {
    /// The cluster's key.
    Current,
    /// The former key, or the next one, of a change that has not ended.
    Changing,
    /// It only opens volumes, as those of another site.
    Added,
    /// This host lacks it.
    Missing,
    /// A former key that opens nothing in the pools. A restored file has brought it back to this host.
    Retired,
}

/// A pool's roots, each with the volumes that need it.
type Census = Vec<(Root, Vec<Name>)>;

/// Encrypted volumes, each with the label of its key.
type Users = Vec<(Name, String)>;

fn users_among<'a>(volumes: impl IntoIterator<Item = &'a Volume>) -> Users {
    volumes.into_iter().filter_map(|it| Some((it.name.clone(), it.labels.get(KEY)?.clone()))).collect()
}

async fn with_trash(session: &mut Session, mut users: Users) -> anyhow::Result<Users> {
    for entry in trash::list(session).await? {
        users.extend(label_of(session, entry.volume).await?.map(|label| (entry.name, label)));
    }
    Ok(users)
}

async fn census(session: &Session, users: &Users) -> anyhow::Result<Census> {
    let has_root = |label: &str, id| label.parse::<KeyLabel>().is_ok_and(|label| label.root == id);
    let users =
        |id| users.iter().filter(|(_, label)| has_root(label, id)).map(|(name, _)| name.clone()).collect();
    let roots = pool::roots(&open_pool(session).await?.storage).await.map_err(coded)?;
    Ok(roots.into_iter().map(|root| (root.clone(), users(root.id))).collect())
}

/// A second site may hold copies without their key.
fn without_copies(volumes: &[Volume], mirrors: &[crate::Mirror]) -> Users {
    let copies = mirrors.iter().flat_map(|it| &it.volumes).filter(|it| it.role == MirrorRole::Copy);
    let copies = BTreeSet::from_iter(copies.map(|it| &it.name));
    users_among(volumes.iter().filter(|it| !copies.contains(&it.name)))
}

/// The master keys that guests of this pool need, each with its volumes.
pub(crate) async fn needed(
    session: &Session,
    volumes: &[Volume],
    mirrors: &[crate::Mirror],
) -> anyhow::Result<BTreeMap<KeyId, Vec<Name>>> {
    let (volumes, mut needed) = (without_copies(volumes, mirrors), BTreeMap::<_, Vec<_>>::new());
    if !volumes.is_empty() {
        for (root, users) in
            census(session, &volumes).await?.into_iter().filter(|(_, users)| !users.is_empty())
        {
            needed.entry(root.master).or_default().extend(users);
        }
    }
    Ok(needed)
}

async fn roots_of(session: &Session) -> anyhow::Result<PoolRoots> {
    let pool = open_pool(session).await?;
    Ok((pool.toml.id, pool::roots(&pool.storage).await.map_err(coded)?))
}

pub(crate) async fn has_unfinished_change(session: &Session, keyring: &Keyring) -> anyhow::Result<bool> {
    if keyring.keys().next().is_none() {
        return Ok(false);
    }
    let pools = [roots_of(session).await?];
    Ok(Succession::of(&pools, keyring).is_changing(&pools, keyring))
}

impl Cluster {
    pub(crate) fn key_home(&self) -> Home {
        Home::of(self.dir())
    }

    async fn roots_of_all_pools(&self) -> anyhow::Result<Vec<PoolRoots>> {
        let mut all = Vec::new();
        for pool in self.pools() {
            let read = async {
                let session = pool.session().await?;
                let roots = roots_of(&session).await;
                anyhow::Ok(session.finish(roots).await?)
            };
            all.push(read.await.with_context(|| format!("the pool {}", pool.pool_name()))?);
        }
        Ok(all)
    }

    /// The cluster's current master key, if it has one.
    pub(super) async fn current_master_key(&self) -> anyhow::Result<Option<Secret>> {
        let keyring = self.keyring()?;
        if keyring.keys().next().is_none() {
            return Ok(None);
        }
        let current = Succession::of(&self.roots_of_all_pools().await?, &keyring).current;
        current.map(|id| held(&keyring, id)).transpose()
    }

    pub(crate) fn keyring(&self) -> anyhow::Result<Keyring> {
        self.key_home().load().map_err(coded)
    }

    fn update_keyring<T>(&self, change: impl FnOnce(&mut Keyring) -> T) -> anyhow::Result<T> {
        if Installed::running_in(self.dir()).is_some_and(|host| host.is_witness()) {
            fail!(Invalid, "this host is a witness, which holds no key; run the command on a server");
        }
        self.key_home().update(change).map_err(coded)
    }

    async fn census_of_all_pools(&self) -> anyhow::Result<Census> {
        let mut all = Vec::new();
        for pool in self.pools() {
            let count = async {
                let (users, mut session) = (users_among(&pool.volumes().await?), pool.session().await?);
                let users = with_trash(&mut session, users).await?;
                let found = census(&session, &users).await;
                anyhow::Ok(session.finish(found).await?)
            };
            all.extend(count.await.with_context(|| format!("the pool {}", pool.pool_name()))?);
        }
        Ok(all)
    }

    /// Creates the cluster's master key, and writes the operator's copy to `file`, under `passphrase`. Returns its id. The host daemons
    /// pass the key on within seconds.
    pub async fn create_master_key(&self, file: &Path, passphrase: &str) -> Result<String> {
        let create = async {
            let (keyring, mut needed) = (self.keyring()?, BTreeSet::new());
            for pool in self.pools() {
                let (volumes, mirrors, session) =
                    (pool.volumes().await?, pool.mirrors().await?, pool.session().await?);
                let found = self::needed(&session, &volumes, &mirrors).await;
                needed.extend(session.finish(found).await?.into_keys());
            }
            let succession = Succession::of(&self.roots_of_all_pools().await?, &keyring);
            let current = succession.current.filter(|id| keyring.secret(*id).is_ok());
            match (current, needed.iter().find(|id| keyring.secret(**id).is_err())) {
                (Some(id), _) if id_in(file)? == Some(id) => {}
                (Some(id), _) => {
                    fail!(Exists, "the cluster has the master key {id}; to replace it, run csnap key change")
                }
                (None, Some(id)) => fail!(
                    Exists,
                    "volumes are encrypted with the master key {id}; give its copy to csnap key add"
                ),
                (None, None) => self.begin_key(file, passphrase, succession)?,
            }
            self.rewrap_all().await
        };
        Ok(Box::pin(create).await?)
    }

    /// Replaces the master key, and writes the operator's copy of the new one to `file`. Guests can run meanwhile. After an error or a
    /// cancellation, a second call with the same file finishes the change. Another file always gets a new key. Returns the new key's id.
    ///
    /// `share` is called when the new key exists, and before anything needs it.
    pub async fn change_master_key(
        &self,
        file: &Path,
        passphrase: &str,
        share: impl AsyncFnOnce(),
    ) -> Result<String> {
        let change = async {
            let (keyring, pools) = (self.keyring()?, self.roots_of_all_pools().await?);
            let succession = Succession::of(&pools, &keyring);
            let Some(id) = succession.current else {
                fail!(NotFound, "this host has no master key; run csnap key init, or csnap key add")
            };
            let (current, is_repeated) = (held(&keyring, id)?, id_in(file)? == Some(id));
            for root in pools.iter().flat_map(|(_, roots)| roots).filter(|root| root.master == id) {
                root.rewrapped(&keyring, &current).map_err(coded)?;
            }
            if !is_repeated {
                self.begin_key(file, passphrase, succession)?;
            } else if succession.is_changing(&pools, &keyring) {
                check_new_passphrase(passphrase)?;
                write_copy(file, &current, &succession.former, passphrase)?;
            } else if succession.to_retire(&keyring).is_empty() {
                fail!(
                    Exists,
                    "{} has the current key, and no change is unfinished; for a new key, name another file",
                    file.display()
                );
            }
            share().await;
            self.rewrap_all()
                .await
                .context("the change is unfinished; keep both copies, and repeat the command")
        };
        Ok(Box::pin(change).await?)
    }

    fn begin_key(&self, file: &Path, passphrase: &str, before: Succession) -> anyhow::Result<()> {
        check_new_passphrase(passphrase)?;
        let (present, replaces) = (id_in(file)?, before.former.into_iter().chain(before.current).collect());
        let secret = self.update_keyring(|keyring| keyring.draft(present))?;
        if let Err(error) = write_copy(file, &secret, &replaces, passphrase) {
            self.update_keyring(Keyring::retire_drafts)?;
            return Err(error);
        }
        self.update_keyring(|keyring| keyring.add_own(secret, replaces))
    }

    /// Lets the current key wrap all that the former ones did, and retires those.
    async fn rewrap_all(&self) -> anyhow::Result<String> {
        let keyring = self.keyring()?;
        let succession = Succession::of(&self.roots_of_all_pools().await?, &keyring);
        let current = held(&keyring, succession.current.context("the key was removed meanwhile")?)?;
        // A move may bring a root from a pool that is yet to be rewrapped to one that is done.
        for pool in [self.pools(), self.pools()].concat() {
            let rewrap = async {
                let (volumes, mut session) = (pool.volumes().await?, pool.session().await?);
                let done = Box::pin(rewrap(&mut session, &volumes, &keyring, (&current, &succession))).await;
                anyhow::Ok(session.finish(done).await?)
            };
            rewrap.await.with_context(|| format!("the pool {}", pool.pool_name()))?;
        }
        self.update_keyring(|now| succession.to_retire(&keyring).into_iter().for_each(|id| now.retire(id)))?;
        Ok(current.id().to_string())
    }

    /// Gives a pool that was just added what it needs for encrypted volumes, if the cluster has a master key.
    #[doc(hidden)]
    pub async fn prepare_for_encryption(&self) -> Result<()> {
        if self.current_master_key().await?.is_none() {
            return Ok(());
        }
        let session = self.session().await?;
        let prepared = async { newest_root(&session, &open_pool(&session).await?).await.map(drop) }.await;
        session.finish(prepared).await
    }

    /// Adds the key in an operator's copy: after the loss of all hosts, or to open another site's volumes. If the cluster has no key, this
    /// one becomes its own. The cluster need not run. Returns the key's id.
    pub fn add_master_key(&self, file: &Path, passphrase: &str) -> Result<String> {
        let add = || {
            let (secret, replaces) = copy::open(file, passphrase)?;
            let id = secret.id().to_string();
            let add = |keyring: &mut Keyring| {
                let own = replaces.iter().copied().find(|id| keyring.came_as_own(*id));
                keyring.add(secret, replaces);
                own
            };
            if let Some(own) = self.update_keyring(add)? {
                self.events.notice(&format!(
                    "the key {id} has replaced this cluster's key {own}; run csnap key change, so that the replaced key opens nothing here either"
                ));
            }
            anyhow::Ok(id)
        };
        Ok(add().with_context(|| format!("cannot add the key in {}", file.display()))?)
    }

    /// Removes a key that was [added](Self::add_master_key) from all hosts. It is refused while a volume needs the key.
    pub async fn remove_master_key(&self, id: &str) -> Result<()> {
        match self
            .master_keys()
            .await?
            .into_iter()
            .find(|key| key.id == id && key.state != MasterKeyState::Missing)
        {
            None => fail!(NotFound, "this host has no master key {id}; see csnap key list"),
            Some(key) if ![MasterKeyState::Added, MasterKeyState::Retired].contains(&key.state) => {
                fail!(Invalid, "{id} is the cluster's own key; run csnap key change")
            }
            Some(key) if key.volumes > 0 => {
                fail!(Busy, "volumes need the key {id}; see csnap key list, which counts the trash too")
            }
            Some(_) => Ok(self.update_keyring(|keyring| keyring.retire(id.parse().expect("it was listed")))?),
        }
    }

    /// The master keys that this host has, or that a volume of any pool needs. The current one is first.
    pub async fn master_keys(&self) -> Result<Vec<MasterKey>> {
        let (keyring, census) = (self.keyring()?, self.census_of_all_pools().await?);
        let pools = self.roots_of_all_pools().await?;
        let succession = Succession::of(&pools, &keyring);
        let is_outdated = |id| {
            let is_it = |pool, root: &Root| root.master == id && succession.is_outdated(pool, root, &keyring);
            pools.iter().any(|(pool, roots)| roots.iter().any(|root| is_it(*pool, root)))
        };
        let state = |standing, id| match standing {
            _ if Some(id) == succession.current => MasterKeyState::Current,
            _ if standing == Standing::Draft || is_outdated(id) => MasterKeyState::Changing,
            Standing::Own(_) if succession.has(id) => MasterKeyState::Retired,
            _ => MasterKeyState::Added,
        };
        let used = census.iter().filter(|(_, users)| !users.is_empty());
        let mut states = BTreeMap::from_iter(used.map(|(root, _)| (root.master, MasterKeyState::Missing)));
        states.extend(keyring.keys().map(|(standing, secret)| (secret.id(), state(standing, secret.id()))));
        let volumes =
            |id| census.iter().filter(|(root, _)| root.master == id).map(|(_, users)| users.len()).sum();
        let mut keys = Vec::from_iter(states.into_iter().map(|(id, state)| MasterKey {
            id: id.to_string(),
            state,
            volumes: volumes(id),
        }));
        keys.sort_by_key(|key| key.state);
        Ok(keys)
    }

    /// Sets whether this pool encrypts new volumes unless they are told otherwise, and returns the setting. `None` only asks.
    pub async fn encrypt_by_default(&self, is_on: Option<bool>) -> Result<bool> {
        let session = self.session().await?;
        let set = async {
            let pool = open_pool(&session).await?;
            if is_on == Some(true) {
                require_feature(&pool)?;
                newest_root(&session, &pool).await?;
            }
            if let Some(is_on) = is_on {
                pool::encrypt_by_default(&pool.storage, is_on).await.map_err(coded)?;
            }
            Keying::Usual.encrypts(&pool).await
        };
        let set = set.await;
        session.finish(set).await
    }

    /// Writes the 64 bytes with which any `aes-xts-plain64` decrypts a volume, its snapshots and its clones to a new file. `of` is the name
    /// of the volume, or an image from `csnap salvage`. No change of the master key revokes this one.
    pub async fn export_data_key(&self, of: &str, file: &Path) -> Result<()> {
        let export = async {
            let key = match of_image(Path::new(of)).with_context(|| of.to_owned())? {
                Some(key) => key,
                None => {
                    let mut session = self.session().await?;
                    let found = async {
                        let id = session.volume(&Name::new(of)?).await?.id;
                        super::of(&mut session, id).await
                    };
                    let found = found.await;
                    let Some(key) = session.finish(found).await? else {
                        fail!(Invalid, "{of} is not encrypted")
                    };
                    key
                }
            };
            let key =
                key.open(&self.keyring()?).map_err(coded).with_context(|| format!("cannot open {of}"))?;
            write_new(file, &key).with_context(|| format!("cannot write {}", file.display()))
        };
        Ok(Box::pin(export).await?)
    }
}

/// Another cluster's key stays on the roots that only its copies use.
async fn rewrap(
    session: &mut Session,
    volumes: &[Volume],
    keyring: &Keyring,
    (current, succession): (&Secret, &Succession),
) -> anyhow::Result<()> {
    let (pool, volumes) = (open_pool(session).await?, without_copies(volumes, &mirror::list(session).await?));
    let volumes = with_trash(session, volumes).await?;
    pool::newest(&pool.storage, pool.toml.id, Some(current)).await.map_err(coded)?;
    for (root, users) in census(session, &volumes).await? {
        let is_taken_over =
            !users.is_empty() && root.master != current.id() && keyring.secret(root.master).is_ok();
        let is_outdated = is_taken_over || succession.is_outdated(pool.toml.id, &root, keyring);
        let root = if is_outdated { root.rewrapped(keyring, current).map_err(coded)? } else { root };
        // An interrupted change may have left one copy behind.
        pool::save(&pool.storage, &root).await.map_err(coded)?;
    }
    Ok(())
}

/// The secret of the cluster's current key.
fn held(keyring: &Keyring, id: KeyId) -> anyhow::Result<Secret> {
    let Ok(secret) = keyring.secret(id) else {
        fail!(Denied, "this host lacks the cluster's master key {id}; give its copy to csnap key add")
    };
    Ok(secret.clone())
}

/// Replaces only an earlier copy of the same key.
fn write_copy(
    file: &Path,
    secret: &Secret,
    replaces: &BTreeSet<KeyId>,
    passphrase: &str,
) -> anyhow::Result<()> {
    let text = copy::text_of(secret, replaces, passphrase);
    let written = match id_in(file)? == Some(secret.id()) {
        true => csnap_transport::file::replace(file, text),
        false => write_new(file, &text),
    };
    written.with_context(|| format!("cannot write {}", file.display()))
}
