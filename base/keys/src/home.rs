//! Where a host keeps its keyring: in a private file, or *sealed* as a systemd credential, with a plain copy in memory for the daemons.
//!
//! Invariant: a sealed host writes no secret to its disk in the clear. While it runs, its memory is the authority: no deletion or restore of
//! the files on its disk changes its secrets or its seal, and the next update makes the disk agree again.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use csnap_transport::file::{remove_drafts, replace, replace_with};
use csnap_transport::secret::check_private;
use csnap_transport::whole;
use nix::unistd::User;
use serde::Deserialize;

use crate::{KeyError, Keyring, Result, Seal, keep_out_of_core_dumps, migrate, seal};

/// systemd limits a credential to 1 MiB.
const KEYRING_BYTES_MAX: usize = 512 << 10;

#[derive(Clone, Debug)]
pub struct Home {
    dir: PathBuf,
    /// Only an installed host has a place for the plain copy of a sealed keyring.
    in_memory: Option<PathBuf>,
    /// Unless the package is installed, it belongs to the daemons' user.
    sockets: PathBuf,
}

impl Home {
    /// Of the host whose sockets are in `dir`. All pools of a host share it, and so do the nodes of one `csnap up`.
    pub fn of(dir: &Path) -> Self {
        let up = dir.ancestors().take(2).find(|dir| dir.join("up.toml").exists());
        let run = dir.ancestors().find(|dir| dir.ends_with("run/csnap")).filter(|_| up.is_none());
        let root = run.and_then(|run| run.ancestors().nth(2));
        Self {
            dir: root.map_or_else(|| up.unwrap_or(dir).join("keys"), |root| root.join("etc/csnap/keys")),
            in_memory: root.map(|root| root.join("run/csnap-keys/keyring")),
            sockets: run.unwrap_or(dir).to_owned(),
        }
    }

    fn on_disk(&self) -> PathBuf {
        self.dir.join("keyring")
    }

    fn credential(&self) -> PathBuf {
        self.dir.join("keyring.cred")
    }

    /// Names the kind of seal. A host stays sealed if its credential is deleted, so the keys that it gets again never lie on its disk.
    fn marker(&self) -> PathBuf {
        self.dir.join("sealed")
    }

    fn config(&self) -> &Path {
        self.dir.parent().expect("the directory has a name")
    }

    /// The same in memory, from the first use of the keyring after a boot on.
    fn known_marker(&self) -> Option<PathBuf> {
        Some(self.in_memory.as_ref()?.with_file_name("sealed"))
    }

    fn is_sealed(&self) -> bool {
        self.known_marker()
            .is_some_and(|known| known.exists() || self.marker().exists() || self.credential().exists())
    }

    fn marked_seal(&self) -> Option<Seal> {
        self.known_marker().and_then(|known| seal_in(&known)).or_else(|| seal_in(&self.marker()))
    }

    pub fn seal(&self) -> Seal {
        match self.is_sealed() {
            true => self.marked_seal().unwrap_or_else(|| migrate::seal_of(&self.credential())),
            false => Seal::None,
        }
    }

    /// Whether the keyring is sealed, and has not been unsealed since the boot.
    pub fn is_locked(&self) -> bool {
        self.is_sealed() && !self.plain().exists() && self.credential().exists()
    }

    /// Whether [`Self::update`] has work to do even without a change: it unseals, seals again, and deletes a keyring that lies in the clear.
    pub fn needs_update(&self) -> bool {
        self.is_locked()
            || self.is_sealed()
                && (self.is_credential_stale() || self.on_disk().exists() || self.marked_seal().is_none())
    }

    /// A copy of the credential that has the same secrets as the keyring in memory.
    fn known_credential(&self) -> PathBuf {
        self.plain().with_extension("cred")
    }

    /// Whether the credential or the marker was deleted or restored since the boot, so that the next one would lose secrets.
    fn is_credential_stale(&self) -> bool {
        let is_known = |found| whole::file(self.known_credential()).is_ok_and(|known| known == found);
        let agrees = || {
            whole::file(self.credential()).is_ok_and(is_known)
                && seal_in(&self.marker()) == self.marked_seal()
        };
        self.is_sealed() && self.plain().exists() && !agrees()
    }

    /// Whether secrets still lie in the files of 0.5.
    pub fn has_former_files(&self) -> bool {
        !migrate::files_in(self.config()).is_empty()
    }

    /// Moves those secrets into the keyring. No agent of 0.5 runs any more.
    pub fn finish_migration(&self) -> Result<()> {
        self.change(|_| (), false)
    }

    fn plain(&self) -> PathBuf {
        self.in_memory.clone().filter(|_| self.is_sealed()).unwrap_or_else(|| self.on_disk())
    }

    /// The first call as root after a boot unseals the keyring, which can take a TPM seconds.
    pub fn load(&self) -> Result<Keyring> {
        if self.is_locked() { self.update(|keyring| keyring.clone()) } else { self.peek() }
    }

    /// As [`Self::load`], but it fails instead of unsealing.
    pub fn peek(&self) -> Result<Keyring> {
        if self.is_locked() {
            return Err(self.locked("the host daemon has yet to unseal it"));
        }
        let mut keyring = read(&self.plain())?;
        migrate::import(&mut keyring, self.config());
        Ok(keyring)
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut Keyring) -> T) -> Result<T> {
        self.change(change, true)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Keyring) -> T, spares_former_files: bool) -> Result<T> {
        let _lock = self.lock()?;
        let (stored, mut keyring) = self.open()?;
        let result = change(&mut keyring);
        if keyring != stored || self.is_credential_stale() || self.is_sealed() && self.marked_seal().is_none()
        {
            self.write(&keyring, self.seal())?;
        }
        self.remove_needless(&keyring, spares_former_files).map(|()| result)
    }

    /// The keyring is stored.
    fn remove_needless(&self, keyring: &Keyring, spares_former_files: bool) -> Result<()> {
        let former = migrate::needless(keyring, self.config(), spares_former_files);
        former.into_iter().chain(self.is_sealed().then(|| self.on_disk())).try_for_each(|file| remove(&file))
    }

    /// Deletes all secrets of this host, and no other's. It stays sealed.
    pub fn forget(&self) -> Result<()> {
        let _lock = self.lock()?;
        let former = migrate::files_in(self.config()).into_iter().map(|(_, file)| file);
        former
            .chain([self.known_credential(), self.credential(), self.plain(), self.on_disk()])
            .try_for_each(|file| remove(&file))
    }

    /// Only an installed host has a place for the unsealed keyring.
    pub fn can_be_sealed(&self) -> bool {
        self.in_memory.is_some()
    }

    /// Fails with the reason if this host cannot seal a keyring with its TPM.
    pub fn check_tpm(&self) -> io::Result<()> {
        Seal::Tpm.encrypt("test").map(drop)
    }

    /// From now on, only this machine can decrypt the stored keyring.
    pub fn seal_with(&self, seal: Seal) -> Result<()> {
        assert!(seal != Seal::None, "a sealed host stays sealed");
        assert!(self.can_be_sealed(), "the caller has checked that");
        let _lock = self.lock()?;
        let (_, keyring) = self.open()?;
        self.write(&keyring, seal)?;
        self.remove_needless(&keyring, false)
    }

    /// Also removes the drafts of a killed writer, which may hold keys.
    fn lock(&self) -> Result<File> {
        keep_out_of_core_dumps();
        let lock = || {
            make_directory(&self.dir)?;
            let dir = File::open(&self.dir)?;
            dir.lock()?;
            let in_memory = self.in_memory.as_deref().and_then(Path::parent).filter(|dir| dir.exists());
            in_memory.into_iter().chain([&*self.dir]).try_for_each(remove_drafts).map(|()| dir)
        };
        lock().map_err(cannot("use", &self.dir))
    }

    /// Under the lock. Returns the keyring as it is stored, and the same with the secrets of 0.5.
    fn open(&self) -> Result<(Keyring, Keyring)> {
        if self.is_locked() {
            let sealed = whole::file(self.credential()).map_err(|why| self.locked(why))?;
            self.write_plain(&seal::decrypt(&sealed).map_err(|why| self.locked(why))?)?;
            self.note_credential(&sealed, self.marked_seal())?;
        }
        let stored = read(&self.plain())?;
        // The file on the disk of a sealed host was restored, or left by a seal that was killed. It counts only if there is nothing else.
        let mut keyring = if self.plain().exists() { stored.clone() } else { read(&self.on_disk())? };
        migrate::import(&mut keyring, self.config());
        Ok((stored, keyring))
    }

    fn note_credential(&self, sealed: &[u8], seal: Option<Seal>) -> Result<()> {
        self.known_marker().zip(seal).map_or(Ok(()), |(known, seal)| mark(&known, seal))?;
        replace(&self.known_credential(), sealed).map_err(cannot("write", &self.known_credential()))
    }

    fn locked(&self, why: impl std::fmt::Display) -> KeyError {
        KeyError::Denied(format!(
            "the keyring in {} is still sealed: {why}; see csnap health, and if this machine has lost its TPM, delete that file",
            self.credential().display()
        ))
    }

    /// The copy in memory is written last, so it never has a secret that a reboot would lose.
    fn write(&self, keyring: &Keyring, seal: Seal) -> Result<()> {
        let (text, credential, marker) = (keyring.to_text(), self.credential(), self.marker());
        if text.len() > KEYRING_BYTES_MAX {
            let why = format!("it would be longer than the limit of {KEYRING_BYTES_MAX} bytes");
            return Err(cannot("write", &self.plain())(io::Error::other(why)));
        }
        if seal == Seal::None {
            return self.write_plain(text.as_bytes());
        }
        let cure = if seal == Seal::Tpm {
            "; if this machine has lost its TPM, run csnap key seal --force"
        } else {
            ""
        };
        let failed = |why| cannot("seal", &credential)(io::Error::other(format!("{why}{cure}")));
        let sealed = seal.encrypt(&text).map_err(failed)?;
        // A credential that does not open must not take the place of the only other copy.
        if self.marked_seal() != Some(seal) {
            seal::decrypt(&sealed).map_err(failed)?;
        }
        replace(&credential, &sealed).map_err(cannot("write", &credential))?;
        mark(&marker, seal)?;
        self.write_plain(text.as_bytes())?;
        self.note_credential(&sealed, Some(seal))
    }

    fn write_plain(&self, text: &[u8]) -> Result<()> {
        let path = &self.plain();
        // Early in a boot, the sockets' directory is missing.
        let of_package = || Some(User::from_name("csnap").ok()??.uid.as_raw());
        let owner = (self.sockets == Path::new("/run/csnap")).then(of_package).flatten().or(self
            .sockets
            .metadata()
            .ok()
            .map(|dir| dir.uid()));
        let made = make_directory(path.parent().expect("it has a directory"));
        made.and_then(|()| replace_with(path, text, |draft| fchown(draft, owner, None)))
            .map_err(cannot("write", path))
    }
}

fn seal_in(marker: &Path) -> Option<Seal> {
    Seal::deserialize(toml::Value::from(whole::text(marker).ok()?.trim())).ok()
}

fn mark(marker: &Path, seal: Seal) -> Result<()> {
    let name = toml::Value::try_from(seal).expect("a plain value");
    replace(marker, format!("{}\n", name.as_str().expect("a name"))).map_err(cannot("write", marker))
}

fn read(path: &Path) -> Result<Keyring> {
    let Some(found) = path.metadata().map(Some).or_else(absent).map_err(cannot("read", path))? else {
        return Ok(Keyring::default());
    };
    check_private(path, &found).map_err(KeyError::Denied)?;
    keep_out_of_core_dumps();
    Keyring::parse(&whole::file(path).map_err(cannot("read", path))?).ok_or_else(|| {
        KeyError::Damaged(format!(
            "{} is damaged; move it away, and unless another host has the secrets, run csnap key add and csnap repo add",
            path.display()
        ))
    })
}

/// The daemons must be able to enter it, whatever the umask.
fn make_directory(dir: &Path) -> io::Result<()> {
    if dir.exists() {
        return Ok(());
    }
    fs::create_dir_all(dir).and_then(|()| fs::set_permissions(dir, PermissionsExt::from_mode(0o755)))
}

fn remove(file: &Path) -> Result<()> {
    fs::remove_file(file).map(Some).or_else(absent).map(drop).map_err(cannot("remove", file))
}

fn absent<T>(error: io::Error) -> io::Result<Option<T>> {
    if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) }
}

fn cannot(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> KeyError {
    move |error| KeyError::Denied(format!("cannot {verb} the keyring in {}: {error}", path.display()))
}

#[cfg(test)]
mod tests;
