//! The repositories that a host knows: one entry of its keyring for each, with the location and the secrets.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use csnap_admin::installed::Installed;
use csnap_backup::format::Key;
use csnap_backup::shell::{CacheDirectory, Directory, S3, S3Options, System};
use csnap_backup::{Store, core};
use csnap_keys::REPOSITORY;
use csnap_proto::Name;
use csnap_transport::whole;
use nix::unistd::User;
use serde::{Deserialize, Serialize};

use super::handle::Repository;
use crate::base::check_owner;
use crate::cluster::Cluster;
use crate::error::{Result, fail, unless_missing};
use crate::keys::{check_new_passphrase, coded};

/// Where a repository is. It is displayed without secrets.
#[derive(Clone, Debug, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Location {
    /// A directory, which may be on a network file system.
    #[display("{}", _0.display())]
    Directory(PathBuf),
    /// A bucket.
    #[display("s3://{path}")]
    S3 {
        /// `BUCKET` or `BUCKET/PREFIX`.
        path: String,
        /// How to reach it.
        server: S3Options,
    },
}

impl Location {
    fn store(&self) -> anyhow::Result<Arc<dyn Store>> {
        Ok(match self {
            Self::Directory(path) => Arc::new(Directory(path.clone())),
            Self::S3 { path, server } => Arc::new(S3::new(path, server)?),
        })
    }
}

/// A repository's entry in the keyring.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Settings {
    /// When it was changed, if it is [shared](super::sharing) with the other hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) changed_ms: Option<u64>,
    /// The operator has asked to keep it on this host. Without this and without a time, it is of release 0.4.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    this_host: bool,
    pub(super) location: Location,
    pub(super) key: Key,
}

impl Cluster {
    /// Creates a repository in an empty location, and adds it to the cluster. Without a passphrase, it is not encrypted.
    pub async fn create_repository(
        &self,
        name: &Name,
        at: &Location,
        passphrase: Option<&str>,
    ) -> Result<Repository> {
        let created = async {
            if self.prepare_to_add(name)?.is_some() {
                fail!(Exists, "this host has a repository of that name; see csnap repo list");
            }
            passphrase.into_iter().try_for_each(check_new_passphrase)?;
            if let Location::Directory(path) = at {
                check_mounted(&std::path::absolute(path)?)?;
                self.make_directory(path)?;
            }
            self.save(name, at, core::Repository::create(at.store()?, Arc::new(System), passphrase).await?)
                .await
        };
        Ok(created.await.with_context(|| format!("cannot create the repository {name} in {at}"))?)
    }

    /// Adds an existing repository to the cluster, or updates its location and its access key. Each host keeps the repository's key, and
    /// not the passphrase.
    pub async fn add_repository(
        &self,
        name: &Name,
        at: &Location,
        passphrase: Option<&str>,
    ) -> Result<Repository> {
        let added = async {
            let known = self.prepare_to_add(name)?;
            let opened = core::Repository::unlock(at.store()?, Arc::new(System), passphrase).await?;
            if known.is_some_and(|known| known.key != *opened.key()) {
                fail!(Exists, "this host has another repository of that name; choose another name");
            }
            self.save(name, at, opened).await
        };
        Ok(added.await.with_context(|| format!("cannot add the repository {name} in {at}"))?)
    }

    /// With `true`, the repositories that this handle creates or adds stay on this host, as for an access key that may delete.
    #[must_use]
    pub fn keep_repositories_to_host(self, keeps_repositories_to_host: bool) -> Self {
        let mut handle = self;
        handle.keeps_repositories_to_host = keeps_repositories_to_host;
        handle
    }

    /// Removes a repository and its key from the cluster, or from this host if it is the host's own. Its backups stay.
    pub fn remove_repository(&self, name: &Name) -> Result<()> {
        match self.settings(name).ok().filter(|settings| settings.changed_ms.is_some()) {
            Some(shared) => {
                drop(self.add_removals(name, [(shared.key.id(), self.next_change_ms(name))].into())?)
            }
            None if self.repositories()?.contains(name) => self.remove_settings(name)?,
            None => drop(self.settings(name)?),
        }
        Ok(())
    }

    /// The names of this host's repositories, sorted.
    pub fn repositories(&self) -> Result<Vec<Name>> {
        Ok(self.keyring()?.names_after(REPOSITORY).filter_map(|name| name.parse().ok()).collect())
    }

    /// Where one of this host's repositories is. Does not contact it.
    pub fn repository_location(&self, name: &Name) -> Result<Location> {
        Ok(self.settings(name)?.location)
    }

    /// Opens one of this host's repositories. The cluster need not run.
    pub async fn repository(&self, name: &Name) -> Result<Repository> {
        let Settings { location, key, .. } = self.settings(name)?;
        let opened = core::Repository::open(location.store()?, Arc::new(System), key).await;
        let opened = opened.with_context(|| format!("cannot open the repository {name} in {location}"))?;
        Ok(self.handle(name, opened))
    }

    /// Without a cache it works too, with more requests.
    fn handle(&self, name: &Name, opened: core::Repository) -> Repository {
        let cache = self.cache_dir(opened.key());
        // A missing state directory is the daemons' too.
        for dir in Vec::from_iter(cache.ancestors().take(3)).into_iter().rev() {
            let _ = self.make_directory(dir);
        }
        Repository::new(self.clone(), name.clone(), opened.with_cache(Arc::new(CacheDirectory::new(cache))))
    }

    /// Whether this host has ever reached the repository.
    pub(super) fn has_opened(&self, name: &Name) -> bool {
        self.settings(name).is_ok_and(|settings| self.cache_dir(&settings.key).exists())
    }

    /// Whether a schedule uses the repository, or has ever done so. The backups of its last volume must still expire.
    pub(super) fn remember_schedule(&self, name: &Name, is_used: bool) -> bool {
        let Ok(settings) = self.settings(name) else { return is_used };
        let mark = self.cache_dir(&settings.key).join("scheduled");
        if is_used {
            let _ = File::create_new(&mark);
        }
        is_used || mark.exists()
    }

    pub(super) fn cache_dir(&self, key: &Key) -> PathBuf {
        let dir =
            Installed::running_in(self.dir()).map_or_else(|| settings_dir(self.dir()), |node| node.state);
        dir.join("backup-cache").join(key.id())
    }

    pub(super) fn settings(&self, name: &Name) -> anyhow::Result<Settings> {
        let keyring = self.keyring()?;
        let Some(text) = keyring.named(&format!("{REPOSITORY}{name}")) else {
            fail!(
                NotFound,
                "this host has no repository {name}; see csnap repo list, or add it with csnap repo add"
            )
        };
        // The parser's message would quote the secrets.
        toml::from_str(text).or_else(|_| {
            fail!(
                Invalid,
                "the settings of the repository {name} are damaged; remove it, and run csnap repo add"
            )
        })
    }

    /// Returns the settings that the name has now.
    fn prepare_to_add(&self, name: &Name) -> anyhow::Result<Option<Settings>> {
        check_owner(name)?;
        // A repository must not be created unless its key can be kept.
        self.key_home().update(|_| ()).map_err(coded)?;
        unless_missing(self.settings(name), true)
    }

    fn make_directory(&self, path: &Path) -> anyhow::Result<()> {
        if !path.exists() {
            let made = path.parent().map_or(Ok(()), fs::create_dir_all);
            let made = made.and_then(|()| DirBuilder::new().mode(0o700).create(path));
            made.with_context(|| format!("cannot create {}", path.display()))?;
            self.give_to_daemons(&File::open(path)?);
        }
        Ok(())
    }

    /// The agent's user makes the scheduled backups. If this fails, `csnap health` says that it has no access.
    fn give_to_daemons(&self, file: &File) {
        let of_package = || Some(User::from_name("csnap").ok()??.uid.as_raw());
        let _ = fchown(file, self.dir().metadata().ok().map(|dir| dir.uid()).or_else(of_package), None);
    }

    /// `None` deletes them.
    pub(super) fn write_settings(&self, name: &Name, settings: Option<&Settings>) -> anyhow::Result<()> {
        let text = settings.map(toml::to_string).transpose()?;
        self.key_home()
            .update(|keyring| keyring.set_named(&format!("{REPOSITORY}{name}"), text))
            .map_err(coded)
    }

    pub(super) fn write_for_daemons(&self, file: &Path, text: String) -> anyhow::Result<()> {
        self.make_directory(&settings_dir(self.dir()))?;
        Ok(csnap_transport::file::replace_with(file, text, |draft| {
            self.give_to_daemons(draft);
            Ok(())
        })?)
    }

    async fn save(&self, name: &Name, at: &Location, opened: core::Repository) -> anyhow::Result<Repository> {
        let location = match at {
            Location::Directory(path) => Location::Directory(std::path::absolute(path)?),
            bucket => bucket.clone(),
        };
        // A forgotten option must not give an administrator's access key to all hosts.
        let this_host =
            self.keeps_repositories_to_host || self.settings(name).is_ok_and(|known| known.this_host);
        let changed_ms = (!this_host).then(|| self.next_change_ms(name));
        self.write_settings(
            name,
            Some(&Settings { changed_ms, this_host, location, key: opened.key().clone() }),
        )?;
        let repository = self.handle(name, opened);
        // Another repository may have had the name.
        repository.correct_last_backups(&[]).await;
        Ok(repository)
    }
}

/// Where the node whose sockets are in `dir` keeps what is no secret. The nodes of one `csnap up` share it.
pub(super) fn settings_dir(dir: &Path) -> PathBuf {
    match Installed::running_in(dir) {
        Some(node) => node.host().config.join("repos"),
        None if dir.join("agent.toml").exists() && dir.join("../up.toml").exists() => dir.join("../repos"),
        None => dir.join("repos"),
    }
}

/// Backups under a mount point without its file system would land on this host's own disk.
fn check_mounted(path: &Path) -> anyhow::Result<()> {
    if let Some(parent) = path.parent().filter(|parent| matches!(parent.try_exists(), Ok(false))) {
        fail!(NotFound, "{} does not exist; mount its file system, or create it", parent.display());
    }
    let [wanted, mounted] =
        ["/etc/fstab", "/proc/self/mounts"].map(|table| {
            let text = whole::text(table).unwrap_or_default();
            let rows = text.lines().filter(|line| !line.trim_start().starts_with('#'));
            Vec::from_iter(rows.filter_map(|line| {
                Some(PathBuf::from(line.split_whitespace().nth(1)?.replace("\\040", " ")))
            }))
        });
    let is_unmounted = |point: &Path| {
        point.parent().is_some() && !point.canonicalize().is_ok_and(|point| mounted.contains(&point))
    };
    if let Some(point) = wanted.iter().find(|point| path.starts_with(point) && is_unmounted(point)) {
        fail!(NotFound, "{} is in /etc/fstab, and is not mounted; mount it first", point.display());
    }
    Ok(())
}

impl Repository {
    /// Changes the passphrase. The key stays the same, so other hosts need no change.
    pub async fn change_passphrase(&self, passphrase: &str) -> Result<()> {
        check_new_passphrase(passphrase)?;
        Ok(self.named(self.core.change_passphrase(passphrase).await)?)
    }
}
