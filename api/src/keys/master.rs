//! Creates, changes and lists the cluster's master keys.
//!
//! Invariants: a key wraps nothing before the operator's copy is durable, and is retired only when it wraps nothing in any pool.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::path::Path;

use anyhow::Context;
use csnap_admin::installed::Installed;
use csnap_backup::format::{lock, unlock};
use csnap_backup::shell::System;
use csnap_keys::{Home, KeyId, KeyLabel, Keyring, Root, Secret, Standing, pool};
use csnap_proto::Name;
use csnap_proto::message::label::KEY;

use super::{Keying, coded, label_of, newest_root, of_image, open_pool, require_feature};
use crate::cluster::Cluster;
use crate::error::{Result, fail};
use crate::session::Session;
use crate::{MirrorRole, Volume, mirror, trash};

/// The first line of the operator's copy, before the key's id.
const TITLE: &str = "csnap master key ";

const COPY_BYTES_MAX: u64 = 4096;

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

pub(crate) fn has_unfinished_change(keyring: &Keyring) -> bool {
    !keyring.superseded().is_empty()
}

impl Cluster {
    fn key_home(&self) -> Home {
        Home::of(self.dir())
    }

    fn keyring(&self) -> anyhow::Result<Keyring> {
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
            match (keyring.current(), needed.iter().find(|id| keyring.secret(**id).is_err())) {
                (Some(key), _) if id_in(file)? == Some(key.id()) => {}
                (Some(key), _) => fail!(
                    Exists,
                    "the cluster has the master key {}; to replace it, run csnap key change",
                    key.id()
                ),
                (None, Some(id)) => fail!(
                    Exists,
                    "volumes are encrypted with the master key {id}; give its copy to csnap key add"
                ),
                (None, None) => self.begin_key(file, passphrase)?,
            }
            self.rewrap_all().await
        };
        Ok(Box::pin(create).await?)
    }

    /// Replaces the master key, and writes the operator's copy of the new one to `file`. Guests can run meanwhile. After an error or a
    /// cancellation, a second call finishes the same change. Returns the new key's id.
    ///
    /// `share` is called when the new key exists, and before anything needs it.
    pub async fn change_master_key(
        &self,
        file: &Path,
        passphrase: &str,
        share: impl AsyncFnOnce(),
    ) -> Result<String> {
        let change = async {
            let (keyring, census) = (self.keyring()?, self.census_of_all_pools().await?);
            let Some(current) = keyring.current() else {
                fail!(NotFound, "this host has no master key; run csnap key init, or csnap key add")
            };
            if id_in(file)? == Some(current.id()) && !has_unfinished_change(&keyring) {
                fail!(
                    Exists,
                    "{} has the current key, and no change is unfinished; for a new key, name another file",
                    file.display()
                );
            }
            for (root, _) in census.iter().filter(|(root, _)| root.master == current.id()) {
                root.rewrapped(&keyring, current).map_err(coded)?;
            }
            self.begin_key(file, passphrase)?;
            share().await;
            self.rewrap_all()
                .await
                .context("the change is unfinished; keep both copies, and repeat the command")
        };
        Ok(Box::pin(change).await?)
    }

    fn begin_key(&self, file: &Path, passphrase: &str) -> anyhow::Result<()> {
        if passphrase.is_empty() {
            fail!(Invalid, "the passphrase is empty");
        }
        let present = id_in(file)?;
        let secret = self.update_keyring(|keyring| keyring.draft(present))?;
        let text =
            [format!("{TITLE}{}\n", secret.id()).into_bytes(), lock(*secret.bytes(), passphrase, &System)]
                .concat();
        let written = if present == Some(secret.id()) {
            csnap_transport::file::replace(file, text)
        } else {
            write_new(file, &text)
        };
        if written.is_err() {
            self.update_keyring(Keyring::retire_drafts)?;
        }
        written.with_context(|| format!("cannot write {}", file.display()))?;
        self.update_keyring(|keyring| keyring.make_current(secret))
    }

    /// Lets the current key wrap all that the former ones did, and retires those.
    async fn rewrap_all(&self) -> anyhow::Result<String> {
        let keyring = self.keyring()?;
        let current = keyring.current().context("the key was removed meanwhile")?;
        // A move may bring a root from a pool that is yet to be rewrapped to one that is done.
        for pool in [self.pools(), self.pools()].concat() {
            let rewrap = async {
                let (volumes, mut session) = (pool.volumes().await?, pool.session().await?);
                let done = Box::pin(rewrap(&mut session, &volumes, &keyring, current)).await;
                anyhow::Ok(session.finish(done).await?)
            };
            rewrap.await.with_context(|| format!("the pool {}", pool.pool_name()))?;
        }
        self.update_keyring(|now| keyring.superseded().into_iter().for_each(|id| now.retire(id)))?;
        Ok(current.id().to_string())
    }

    /// Gives a pool that was just added what it needs for encrypted volumes, if the cluster has a master key.
    #[doc(hidden)]
    pub async fn prepare_for_encryption(&self) -> Result<()> {
        if self.keyring()?.current().is_none() {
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
            let lines = lines_of(file)?;
            let [title, rest @ ..] = &lines[..] else { fail!(Invalid, "it is empty") };
            if !title.starts_with(TITLE) {
                fail!(Invalid, "it is not a file that csnap key init or csnap key change has written");
            }
            csnap_keys::keep_out_of_core_dumps();
            let secret = Secret::new(unlock((rest.join("\n") + "\n").as_bytes(), passphrase)?);
            let id = secret.id().to_string();
            self.update_keyring(|keyring| {
                if keyring.current().is_some() {
                    return keyring.add(secret);
                }
                keyring.make_current(secret);
                self.events.notice(&format!("{id} is now the cluster's own key; if it is an old one, add the newest too, and run csnap key change"));
            })?;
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
            Some(key) if key.state != MasterKeyState::Added => {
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
        let state = |standing, secret| match standing {
            _ if Some(secret) == keyring.current() => MasterKeyState::Current,
            Standing::Added => MasterKeyState::Added,
            _ => MasterKeyState::Changing,
        };
        let used = census.iter().filter(|(_, users)| !users.is_empty());
        let mut states = BTreeMap::from_iter(used.map(|(root, _)| (root.master, MasterKeyState::Missing)));
        states.extend(keyring.keys().map(|(standing, secret)| (secret.id(), state(standing, secret))));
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

    /// Stores this host's keys as a systemd credential from now on, which a TPM guards if the host has one.
    pub fn seal_master_keys(&self) -> Result<()> {
        Ok(self.key_home().seal().map_err(coded)?)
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
    current: &Secret,
) -> anyhow::Result<()> {
    let (pool, volumes) = (open_pool(session).await?, without_copies(volumes, &mirror::list(session).await?));
    let volumes = with_trash(session, volumes).await?;
    pool::newest(&pool.storage, pool.toml.id, Some(current)).await.map_err(coded)?;
    for (root, users) in census(session, &volumes).await? {
        let is_taken_over =
            !users.is_empty() && root.master != current.id() && keyring.secret(root.master).is_ok();
        let is_outdated = is_taken_over || keyring.superseded().contains(&root.master);
        let root = if is_outdated { root.rewrapped(keyring, current).map_err(coded)? } else { root };
        // An interrupted change may have left one copy behind.
        pool::save(&pool.storage, &root).await.map_err(coded)?;
    }
    Ok(())
}

/// Without the byte order mark and the line ends of an editor or a password manager.
fn lines_of(file: &Path) -> std::io::Result<Vec<String>> {
    let mut bytes = Vec::new();
    File::open(file)?.take(COPY_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text
        .trim_start_matches('\u{feff}')
        .lines()
        .map(|line| line.trim().to_owned())
        .filter(|line| !line.is_empty())
        .collect())
}

/// The key that a file is a copy of. Refuses to look at a pipe or a device.
fn id_in(file: &Path) -> anyhow::Result<Option<KeyId>> {
    match file.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Ok(found) if !found.is_file() => {
            fail!(Invalid, "{} is not a regular file; name a new file", file.display())
        }
        _ => {
            let lines = lines_of(file).with_context(|| format!("cannot read {}", file.display()))?;
            Ok(lines.first().and_then(|title| title.strip_prefix(TITLE)?.parse().ok()))
        }
    }
}

/// A private file that appears whole, and replaces none.
fn write_new(file: &Path, content: &[u8]) -> std::io::Result<()> {
    let file = std::path::absolute(file)?;
    let dir = file.parent().ok_or(ErrorKind::IsADirectory)?;
    let mut draft = tempfile::NamedTempFile::new_in(dir)?;
    draft.write_all(content)?;
    draft.as_file().sync_all()?;
    draft.persist_noclobber(&file)?;
    File::open(dir)?.sync_all()
}
