//! The configuration: a line of JSON with the format's version and the key, and a line with its checksum.

use argon2::{Algorithm, Argon2, Params, Version};
use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};
use serde::{Deserialize, Serialize};

use super::Key;
use crate::{ErrorKind, Host, Result};

const FORMAT: u64 = 1;

/// The second recommendation of RFC 9106, and the most that a stored configuration may ask for.
const MEMORY_KIB: u32 = 64 << 10;
const PASSES: u32 = 3;
const LANES: u32 = 4;
const MEMORY_KIB_MAX: u32 = 2 << 20;
const PASSES_MAX: u32 = 16;

/// See the module.
#[derive(Serialize, Deserialize)]
pub(crate) struct Config {
    format: u64,
    id: String,
    /// `None` if the repository is not encrypted.
    argon2id: Option<Stretching>,
    /// A blob under the passphrase's key, or else the secret itself.
    #[serde(with = "hex")]
    key: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Stretching {
    #[serde(with = "hex")]
    salt: [u8; 16],
    memory_kib: u32,
    passes: u32,
}

impl Stretching {
    fn key_of(&self, passphrase: &str) -> Option<Key> {
        if self.memory_kib > MEMORY_KIB_MAX || self.passes > PASSES_MAX {
            return None;
        }
        let (params, mut secret) = (Params::new(self.memory_kib, self.passes, LANES, None).ok()?, [0; 32]);
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
            .hash_password_into(passphrase.as_bytes(), &self.salt, &mut secret)
            .ok()?;
        Some(Key { secret, encrypted: true })
    }
}

/// With composed accents, as a new key uses it. Older releases took the text as it came, so the other forms follow. The last
/// is without the spaces that a paste adds.
fn forms_of(passphrase: &str) -> Vec<String> {
    let composed = ComposingNormalizerBorrowed::new_nfc().normalize(passphrase);
    let decomposed = DecomposingNormalizerBorrowed::new_nfd().normalize(passphrase);
    let mut forms = vec![composed.into(), passphrase.to_owned(), decomposed.into()];
    forms.extend(forms.clone().iter().filter(|form| form.trim() != *form).map(|form| form.trim().to_owned()));
    forms.dedup();
    forms
}

impl Config {
    /// It is stored twice, because nothing can be read without it.
    pub(crate) const NAMES: [&str; 2] = ["config", "config.copy"];

    pub(crate) fn new_key(host: &dyn Host, encrypted: bool) -> Key {
        Key { secret: host.random(), encrypted }
    }

    pub(crate) fn encode(key: &Key, passphrase: Option<&str>, host: &dyn Host) -> Vec<u8> {
        assert_eq!(key.encrypted, passphrase.is_some(), "an encryption key is never stored in the clear");
        let mut config = Self { format: FORMAT, id: key.id(), argon2id: None, key: Vec::new() };
        if let Some(passphrase) = passphrase {
            let stretching = Stretching { salt: host.random(), memory_kib: MEMORY_KIB, passes: PASSES };
            let outer = stretching.key_of(&forms_of(passphrase)[0]).expect("the parameters are valid");
            outer.of_object("key").append(&mut config.key, host.random(), &key.secret);
            config.argon2id = Some(stretching);
        } else {
            config.key = key.secret.to_vec();
        }
        let line = serde_json::to_string(&config).expect("plain fields");
        format!("{line}\n{}\n", blake3::hash(line.as_bytes())).into_bytes()
    }

    /// # Errors
    /// It is damaged, or of another version.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self> {
        let damaged = || ErrorKind::Damaged.because("its config is damaged, or is not csnap's");
        let (line, _) = str::from_utf8(bytes)
            .ok()
            .and_then(|text| text.split_once('\n'))
            .filter(|(line, sum)| *sum == format!("{}\n", blake3::hash(line.as_bytes())))
            .ok_or_else(damaged)?;
        let fields: serde_json::Value = serde_json::from_str(line).map_err(|_| damaged())?;
        match fields["format"].as_u64().ok_or_else(damaged)? {
            FORMAT => serde_json::from_value(fields).map_err(|_| damaged()),
            other => Err(ErrorKind::Invalid.because(format!("it has format {other}; upgrade csnap"))),
        }
    }

    pub(crate) fn fits(&self, key: &Key) -> bool {
        self.id == key.id() && self.argon2id.is_some() == key.encrypted
    }

    pub(crate) fn unlock(&self, passphrase: Option<&str>) -> Result<Key> {
        let secret = match (&self.argon2id, passphrase) {
            (Some(stretching), Some(passphrase)) => forms_of(passphrase)
                .iter()
                .find_map(|form| stretching.key_of(form)?.of_object("key").open(0, &self.key)),
            (None, None) => Some(self.key.clone()),
            (Some(_), None) => return Err(ErrorKind::Denied.because("it is encrypted; give its passphrase")),
            // Otherwise the server could turn encryption off.
            (None, Some(_)) => {
                return Err(
                    ErrorKind::Invalid.because("it is not encrypted; accept that with --no-encryption")
                );
            }
        };
        let secret = secret.and_then(|secret| secret.try_into().ok());
        let secret = secret.ok_or_else(|| ErrorKind::Denied.because("the passphrase is wrong"))?;
        Ok(Key { secret, encrypted: passphrase.is_some() })
    }
}

/// Two lines of text that keep another secret under a passphrase, in the way of a repository's key.
pub fn lock(secret: [u8; 32], passphrase: &str, host: &dyn Host) -> Vec<u8> {
    Config::encode(&Key { secret, encrypted: true }, Some(passphrase), host)
}

/// # Errors
/// The text is damaged, or the passphrase is wrong.
pub fn unlock(text: &[u8], passphrase: &str) -> Result<[u8; 32]> {
    Ok(Config::decode(text)?.unlock(Some(passphrase))?.secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_was_stored_under_either_form_of_an_accent_opens_with_both() {
        let forms = ["caf\u{e9}", "cafe\u{301}"];
        for stored in forms {
            let (stretching, mut key) = (Stretching { salt: [0; 16], memory_kib: 64, passes: 1 }, Vec::new());
            stretching.key_of(stored).expect("valid").of_object("key").append(&mut key, [0; 12], &[7; 32]);
            let config = Config { format: FORMAT, id: String::new(), argon2id: Some(stretching), key };
            assert!(forms.iter().all(|typed| config.unlock(Some(typed)).is_ok()));
            assert!(config.unlock(Some("caf\u{e9} ")).is_ok());
            assert!(config.unlock(Some("cafe")).is_err());
        }
    }
}
