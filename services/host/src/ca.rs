//! A certificate authority of the cluster's own, in a directory, and certificates of it.
//!
//! ```text
//! DIR/ca.pem, DIR/ca.key                 the authority; its key stays where certificates are made
//! DIR/node-n1.pem, DIR/node-n1.key       a certificate and its key, for the machine that is named
//! ```
//!
//! Nothing is ever overwritten but a certificate that is renewed, which keeps its key, and `ca.pem`, which gains a revocation list.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use csnap_admin::fail;
use csnap_proto::{Caller, Name, Principal, Role};
use csnap_transport::certificate::{Certificate, Roots};
use csnap_transport::issue::{Authority, Issued, Validity, make_authority};
use csnap_transport::whole;

use crate::machine::config;

pub const AUTHORITY_DAYS: u32 = 3650;
pub const CERTIFICATE_DAYS: u32 = 730;

/// Of a key: nobody but its owner.
const KEY_MODE: u32 = 0o600;

/// Of a certificate, which everybody may see.
const CERTIFICATE_MODE: u32 = 0o644;

/// Makes another certificate for the same key.
pub fn renew(dir: &Path, role: Role, name: &Name, hosts: &[String], days: u32) -> anyhow::Result<()> {
    let ((_, authority), files) = (load_authority(dir)?, Files::new(dir, &format!("{role}-{name}")));
    let renewed =
        authority.renew(&files.cert, &files.key, hosts, validity(days)).map_err(anyhow::Error::msg)?;
    // The old certificate stays valid and has the same key, so a revocation must name it too.
    let replaced = whole::text(files.replaced()).unwrap_or_default() + &whole::text(&files.cert)?;
    replace(&files.replaced(), &replaced)?;
    replace(&files.cert, &renewed)
}

/// Makes a new certificate, and keeps it in the authority's directory.
pub fn issue(
    dir: &Path,
    role: Role,
    name: Name,
    hosts: &[String],
    lifetime: Duration,
) -> anyhow::Result<Issued> {
    let ((_, authority), files) = (load_authority(dir)?, Files::new(dir, &format!("{role}-{name}")));
    files.check_absent("use another name, or --renew")?;
    let principal = Principal { cluster: authority.cluster().clone(), caller: Caller { role, name } };
    let issued = authority
        .issue(&principal, hosts, Validity::from_now(now(), lifetime))
        .map_err(anyhow::Error::msg)?;
    files.write(&issued)?;
    Ok(issued)
}

fn load_authority(dir: &Path) -> anyhow::Result<(Files, Authority)> {
    let ca = Files::new(dir, "ca");
    if !ca.cert.exists() {
        fail!(
            NotFound,
            "{} has no ca.pem: create it with csnap cert ca DIR, or pass the CA's directory with --dir",
            dir.display()
        );
    }
    let authority = Authority::load(&ca.cert, &ca.key).map_err(anyhow::Error::msg)?;
    Ok((ca, authority))
}

/// Returns the path of `ca.pem`.
pub fn revoke(dir: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let ((ca, authority), files) = (load_authority(dir)?, Files::new(dir, name));
    let replaced = Some(files.replaced()).filter(|path| path.exists());
    let revoked: Vec<&Path> = [&files.cert].into_iter().chain(&replaced).map(PathBuf::as_path).collect();
    let texts = revoked.iter().map(|path| config::read(path)).collect::<anyhow::Result<String>>()?;
    let certificates: Vec<_> = Certificate::all_in(&texts).collect();
    anyhow::ensure!(
        certificates.len() == texts.matches("BEGIN CERTIFICATE").count().max(1),
        "{} is damaged",
        files.cert.display()
    );
    let text = whole::text(&ca.cert)?;
    let text =
        Roots::parse(&text).and_then(|roots| authority.with_revoked(&text, &roots, &certificates, now()));
    replace(&ca.cert, &text.map_err(anyhow::Error::msg)?)?;
    for path in revoked.into_iter().chain([files.key.as_path()]).filter(|path| path.exists()) {
        std::fs::rename(path, path.with_added_extension("revoked"))
            .with_context(|| format!("cannot rename {}", path.display()))?;
    }
    Ok(ca.cert.canonicalize()?)
}

pub fn create_authority(dir: &Path, cluster: &Name, days: u32) -> anyhow::Result<()> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .with_context(|| format!("cannot create {}", dir.display()))?;
    let files = Files::new(dir, "ca");
    files.check_absent("use another directory")?;
    files.write(&make_authority(cluster, validity(days)).map_err(anyhow::Error::msg)?)
}

#[expect(clippy::disallowed_methods, reason = "certificates are dated by the wall clock")]
pub fn now() -> SystemTime {
    SystemTime::now()
}

/// This host's clock, in seconds since 1970.
pub(crate) fn seconds() -> i64 {
    now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs().cast_signed()
}

fn validity(days: u32) -> Validity {
    Validity::from_now(now(), lifetime(days))
}

pub fn lifetime(days: u32) -> Duration {
    Duration::from_secs(u64::from(days) * 24 * 3600)
}

/// Keeps other commands and the host daemon out of the authority's directory, where its file system allows that.
pub fn lock(dir: &Path) -> Option<File> {
    File::open(dir).ok().filter(|dir| dir.lock().is_ok())
}

/// A certificate and its key.
pub struct Files {
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Files {
    pub fn new(dir: &Path, name: &str) -> Self {
        // Names have dots: the ending is added, not exchanged.
        Self { cert: dir.join(format!("{name}.pem")), key: dir.join(format!("{name}.key")) }
    }

    /// The certificates that renewals have replaced.
    fn replaced(&self) -> PathBuf {
        self.cert.with_added_extension("replaced")
    }

    fn check_absent(&self, instead: &str) -> anyhow::Result<()> {
        match [&self.cert, &self.key].into_iter().find(|path| path.exists()) {
            Some(path) => fail!(Exists, "{} already exists: {instead}", path.display()),
            None => Ok(()),
        }
    }

    /// Key first: a certificate without one is of no use, and in the way.
    fn write(&self, issued: &Issued) -> anyhow::Result<()> {
        create(&self.key, &issued.key, KEY_MODE)?;
        let written = create(&self.cert, &issued.cert, CERTIFICATE_MODE);
        if written.is_err() {
            // It is ours, and made a moment ago.
            let _ = std::fs::remove_file(&self.key);
        }
        written
    }
}

/// Writes a file that is not there yet.
fn create(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let file = File::options().write(true).create_new(true).mode(mode).open(path);
    let written = file.and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Puts a file in the place of one, whole or not at all.
fn replace(path: &Path, text: &str) -> anyhow::Result<()> {
    let publish = |draft: &File| draft.set_permissions(PermissionsExt::from_mode(CERTIFICATE_MODE));
    csnap_transport::file::replace_with(path, text, publish)
        .with_context(|| format!("cannot write {}", path.display()))
}
