//! Converts the secrets of release 0.5.
//!
//! That release kept repositories and receivers in files of their own, numbered its master keys instead of listing what each replaces, and
//! let systemd choose how to seal them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use csnap_transport::whole;

use crate::{Keyring, RECEIVERS, REPOSITORY, Seal, Standing};

/// How a credential begins that systemd has encrypted with its key file alone: `CRED_AES256_GCM_BY_HOST`, in Base64.
const BY_KEY_FILE: &[u8] = b"Whxqht+dQJax1aZeCGLx";

/// The files with secrets in a host's configuration directory, each with its name in the keyring.
pub(crate) fn files_in(config: &Path) -> Vec<(String, PathBuf)> {
    let repository = |path: PathBuf| {
        Some((format!("{REPOSITORY}{}", path.file_name()?.to_str()?.strip_suffix(".toml")?), path))
    };
    let repositories = config.join("repos").read_dir().into_iter().flatten().flatten();
    let receivers =
        Some((RECEIVERS.to_owned(), config.join("notify.json"))).filter(|(_, path)| path.exists());
    repositories.filter_map(|entry| repository(entry.path())).chain(receivers).collect()
}

/// Adds the secrets of the files. If the keyring has them too, as after a return to 0.5 or a restore, the later change wins. For receivers,
/// the keyring's reader decides that.
pub(crate) fn import(keyring: &mut Keyring, config: &Path) {
    list_replaced_keys(keyring);
    let changed_ms = |text: &str| text.parse::<toml::Table>().ok()?.get("changed_ms")?.as_integer();
    for (name, path) in files_in(config) {
        let Ok(text) = whole::text(&path) else { continue };
        match keyring.named.get_mut(&name) {
            Some(own) if name == RECEIVERS => *own += &text,
            Some(own) if changed_ms(own) >= changed_ms(&text) => {}
            _ => drop(keyring.named.insert(name, text)),
        }
    }
}

/// The files that the keyring has taken in. With `spares_current`, the file of a repository stays for as long as it is up to date, because
/// an agent of 0.5 needs it for scheduled backups.
pub(crate) fn needless(keyring: &Keyring, config: &Path, spares_current: bool) -> Vec<PathBuf> {
    let is_needless = |(name, path): &(String, PathBuf)| {
        whole::text(path)
            .is_ok_and(|text| !spares_current || name == RECEIVERS || keyring.named(name) != Some(&text))
    };
    files_in(config).into_iter().filter(is_needless).map(|(_, path)| path).collect()
}

/// An own key has replaced the own keys with lower numbers, and those that were retired.
fn list_replaced_keys(keyring: &mut Keyring) {
    let before = keyring.summary();
    for entry in keyring.masters.values_mut().filter(|entry| entry.replaces.is_none()) {
        let is_replaced = |other: Standing| match (other, entry.standing) {
            (Standing::Own(older), Standing::Own(own)) => older < own,
            (Standing::Retired, Standing::Own(own)) => own > 0,
            _ => false,
        };
        let replaced = before.iter().filter(|(_, (_, other))| is_replaced(*other)).map(|(id, _)| *id);
        entry.replaces = Some(BTreeSet::from_iter(replaced));
    }
}

/// The seal of a host whose marker names none. The next write frees a credential with a TPM from the measurement of Secure Boot.
pub(crate) fn seal_of(credential: &Path) -> Seal {
    match whole::file(credential) {
        Ok(sealed) if !sealed.starts_with(BY_KEY_FILE) => Seal::Tpm,
        _ => Seal::KeyFileUnasked,
    }
}
