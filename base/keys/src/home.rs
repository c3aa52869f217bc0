//! Where a host keeps its keyring: in a private file, or *sealed* as a systemd credential, with a plain copy in memory for the daemons.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use csnap_transport::file::{remove_drafts, replace, replace_with};
use csnap_transport::secret::check_private;
use nix::unistd::User;

use crate::{KeyError, Keyring, Result, keep_out_of_core_dumps};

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

    /// A host stays sealed if its credential is deleted, so the keys that it gets again never lie on its disk.
    fn marker(&self) -> PathBuf {
        self.dir.join("sealed")
    }

    pub fn is_sealed(&self) -> bool {
        self.in_memory.is_some() && (self.marker().exists() || self.credential().exists())
    }

    fn needs_unsealing(&self) -> bool {
        self.is_sealed() && !self.plain().exists() && self.credential().exists()
    }

    fn plain(&self) -> PathBuf {
        self.in_memory.clone().filter(|_| self.is_sealed()).unwrap_or_else(|| self.on_disk())
    }

    /// The first call as root after a boot unseals the keyring.
    pub fn load(&self) -> Result<Keyring> {
        if self.needs_unsealing() { self.update(|keyring| keyring.clone()) } else { read(&self.plain()) }
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut Keyring) -> T) -> Result<T> {
        let _lock = self.lock()?;
        self.unseal()?;
        let before = read(&self.plain())?;
        let mut after = before.clone();
        let result = change(&mut after);
        if after != before {
            let text = text_of(&after);
            if self.is_sealed() {
                self.write_credential(&text)?;
            }
            self.write_plain(text.as_bytes())?;
        }
        Ok(result)
    }

    /// Deletes this host's keys, and no other's. It stays sealed.
    pub fn forget(&self) -> Result<()> {
        if !self.dir.exists() {
            return Ok(());
        }
        let _lock = self.lock()?;
        [self.credential(), self.plain(), self.on_disk()].iter().try_for_each(|file| remove(file))
    }

    /// From now on, only this machine can decrypt the stored keyring.
    pub fn seal(&self) -> Result<()> {
        if self.in_memory.is_none() {
            return Err(KeyError::Denied("only an installed host can seal its keys".to_owned()));
        }
        let _lock = self.lock()?;
        self.unseal()?;
        let mut keyring = read(&self.plain())?;
        // A sealed host has that file again after a restore of /etc.
        keyring.merge(read(&self.on_disk())?);
        self.write_credential(&text_of(&keyring))?;
        self.decrypt()
    }

    /// Also removes the drafts of a killed writer, which may hold keys.
    fn lock(&self) -> Result<File> {
        let lock = || {
            make_directory(&self.dir)?;
            let dir = File::open(&self.dir)?;
            dir.lock()?;
            let in_memory = self.in_memory.as_deref().and_then(Path::parent).filter(|dir| dir.exists());
            in_memory.into_iter().chain([&*self.dir]).try_for_each(remove_drafts).map(|()| dir)
        };
        lock().map_err(cannot("use", &self.dir))
    }

    /// Under the lock.
    fn unseal(&self) -> Result<()> {
        if self.needs_unsealing() { self.decrypt() } else { Ok(()) }
    }

    /// The plain file goes only here, when it has nothing to add to the decrypted credential. The copy in memory is written last, so the
    /// next [`Self::load`] completes a seal that was killed.
    fn decrypt(&self) -> Result<()> {
        let (credential, marker) = (self.credential(), self.marker());
        let text = fs::read(&credential).and_then(|sealed| systemd_creds("decrypt", &sealed)).map_err(|why| {
            KeyError::Denied(format!(
                "the master keys in {} are still sealed: {why}; see csnap health, and if this machine has lost its TPM, delete that file",
                credential.display()
            ))
        })?;
        if self.on_disk().exists()
            && let (Ok(sealed), Ok(plain)) = (toml::from_slice::<Keyring>(&text), read(&self.on_disk()))
            && sealed.includes(plain)
        {
            remove(&self.on_disk())?;
        }
        if !marker.exists() {
            replace(&marker, "").map_err(cannot("write", &marker))?;
        }
        self.write_plain(&text)
    }

    fn write_credential(&self, text: &str) -> Result<()> {
        let credential = self.credential();
        let sealed = systemd_creds("encrypt", text.as_bytes()).map_err(cannot("seal", &credential))?;
        replace(&credential, sealed).map_err(cannot("write", &credential))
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

fn read(path: &Path) -> Result<Keyring> {
    let Some(found) = path.metadata().map(Some).or_else(absent).map_err(cannot("read", path))? else {
        return Ok(Keyring::default());
    };
    check_private(path, &found).map_err(KeyError::Denied)?;
    keep_out_of_core_dumps();
    // The parser's message would quote the file.
    toml::from_slice(&fs::read(path).map_err(cannot("read", path))?).map_err(|_| {
        KeyError::Damaged(format!(
            "{} is damaged; move it away, and unless another host has the keys, run csnap key add",
            path.display()
        ))
    })
}

fn text_of(keyring: &Keyring) -> String {
    format!(
        "# The master keys of csnap's encrypted volumes.\n{}",
        toml::to_string(keyring).expect("plain values")
    )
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
    move |error| KeyError::Denied(format!("cannot {verb} the master keys in {}: {error}", path.display()))
}

/// A keyring fits the pipe.
fn systemd_creds(verb: &str, input: &[u8]) -> io::Result<Vec<u8>> {
    keep_out_of_core_dumps();
    let mut command = Command::new("systemd-creds");
    command
        .args([verb, "--name=csnap-keys", "-", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| io::Error::other(format!("systemd-creds: {error}")))?;
    // If it has failed early, its own message says why.
    let _ = child.stdin.take().expect("it is piped").write_all(input);
    let output = child.wait_with_output()?;
    let why = || io::Error::other(String::from_utf8_lossy(&output.stderr).trim().replace('\n', " "));
    output.status.success().then(|| output.stdout.clone()).ok_or_else(why)
}
