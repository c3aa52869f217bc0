//! The keys between a master key and a volume's data. Their text is stored in pools and streams.

use std::fmt;
use std::str::FromStr;

use csnap_proto::PoolId;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

use crate::{DataKey, KeyError, KeyId, Keyring, Result, Secret, Succession, random};

const PREFIX: &str = "csnaproot1.";
const CHECKSUM_BYTES: usize = 8;

/// A secret that never changes, wrapped by a master key. A pool gets a new one with each master key, for the volumes that it creates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    pub id: KeyId,
    /// The pool that it was made for, and the master key of that time.
    pub made_for: (PoolId, KeyId),
    /// Of a pool's own roots, the one with the highest number is for new volumes.
    pub number: u32,
    /// Grows with each master key that wraps it.
    pub revision: u32,
    pub master: KeyId,
    nonce: [u8; NONCE_LEN],
    wrapped: Vec<u8>,
}

/// The value of the label that makes a volume an encrypted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{root}.{}", hex::encode(salt))]
pub struct KeyLabel {
    pub root: KeyId,
    salt: [u8; 16],
}

/// All that a copy of a volume needs besides the master key.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{label} {root}")]
pub struct VolumeKey {
    pub label: KeyLabel,
    pub root: Root,
}

fn wrapper(master: &Secret) -> LessSafeKey {
    LessSafeKey::new(
        UnboundKey::new(&AES_256_GCM, &master.derive::<32>("wrap", &[])).expect("it has 256 bits"),
    )
}

impl Root {
    pub fn new(pool: PoolId, number: u32, master: &Secret) -> Self {
        let (secret, made_for) = (Secret::random(), (pool, master.id()));
        Self {
            id: secret.id(),
            made_for,
            number,
            revision: 0,
            master: master.id(),
            nonce: random(),
            wrapped: Vec::new(),
        }
        .with(&secret, master)
    }

    fn with(&self, secret: &Secret, master: &Secret) -> Self {
        let (nonce, mut wrapped) = (random(), secret.0.to_vec());
        wrapper(master)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut wrapped)
            .expect("it is short");
        Self {
            revision: self.revision.saturating_add(1),
            master: master.id(),
            nonce,
            wrapped,
            ..self.clone()
        }
    }

    fn open(&self, keyring: &Keyring) -> Result<Secret> {
        let (master, mut bytes) = (keyring.secret(self.master)?, self.wrapped.clone());
        let opened =
            wrapper(master).open_in_place(Nonce::assume_unique_for_key(self.nonce), Aad::empty(), &mut bytes);
        let secret = opened
            .ok()
            .and_then(|bytes| bytes.try_into().ok())
            .map(Secret::new)
            .filter(|it| it.id() == self.id);
        secret.ok_or_else(|| {
            KeyError::Damaged(format!(
                "the master key {} does not open the root key {}",
                self.master, self.id
            ))
        })
    }

    pub fn rewrapped(&self, keyring: &Keyring, master: &Secret) -> Result<Self> {
        Ok(self.with(&self.open(keyring)?, master))
    }

    /// Whether a root from another site takes the place of the one that `pool` has. Such a site must not be able to lock a pool out of
    /// what it can open, or has made itself. Nor may it make volumes that need only this cluster's key need its own.
    pub fn replaces(&self, present: &Self, pool: PoolId, keyring: &Keyring, own: &Succession) -> bool {
        let is_of_no_use = present.made_for.0 != pool && keyring.secret(present.master).is_err();
        self.revision > present.revision
            && (own.current == Some(self.master) || !own.has(present.master))
            && (self.open(keyring).is_ok() || is_of_no_use && self.made_for == present.made_for)
    }

    pub fn new_volume(self) -> VolumeKey {
        VolumeKey { label: KeyLabel { root: self.id, salt: random() }, root: self }
    }
}

impl VolumeKey {
    pub fn open(&self, keyring: &Keyring) -> Result<DataKey> {
        Ok(self.root.open(keyring)?.derive("data", &self.label.salt))
    }
}

fn damaged() -> KeyError {
    KeyError::Damaged("the record of its key is damaged, or of a newer release".to_owned())
}

impl fmt::Display for Root {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = postcard::to_stdvec(self).expect("plain values");
        write!(
            formatter,
            "{PREFIX}{}{}",
            hex::encode(&bytes),
            hex::encode(&blake3::hash(&bytes).as_bytes()[..CHECKSUM_BYTES])
        )
    }
}

impl FromStr for Root {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self> {
        let bytes = text
            .trim()
            .strip_prefix(PREFIX)
            .and_then(|digits| hex::decode(digits).ok())
            .ok_or_else(damaged)?;
        let whole = bytes
            .split_last_chunk::<CHECKSUM_BYTES>()
            .filter(|(body, sum)| blake3::hash(body).as_bytes().starts_with(*sum));
        let root: Option<Self> = whole.and_then(|(body, _)| postcard::from_bytes(body).ok());
        root.filter(|it| it.wrapped.len() == size_of::<Secret>() + AES_256_GCM.tag_len()).ok_or_else(damaged)
    }
}

impl FromStr for KeyLabel {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self> {
        let parse = |(root, salt): (&str, &str)| {
            Some(Self { root: root.parse().ok()?, salt: hex::FromHex::from_hex(salt).ok()? })
        };
        text.split_once('.').and_then(parse).ok_or_else(damaged)
    }
}

impl FromStr for VolumeKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self> {
        let (label, root) = text.split_once(' ').ok_or_else(damaged)?;
        Some(Self { label: label.parse()?, root: root.parse()? })
            .filter(|it| it.label.root == it.root.id)
            .ok_or_else(damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring_of(masters: &[&Secret]) -> Keyring {
        let mut keyring = Keyring::default();
        masters.iter().for_each(|master| keyring.add((*master).clone(), [].into()));
        keyring
    }

    #[test]
    fn a_rewrapped_root_gives_the_same_data_key_to_the_new_master_key_only() {
        let (old, new) = (Secret::random(), Secret::random());
        let before = Root::new(PoolId([1; 16]), 0, &old).new_volume();
        let after =
            VolumeKey { root: before.root.rewrapped(&ring_of(&[&old]), &new).unwrap(), ..before.clone() };
        let stored: VolumeKey = after.to_string().parse().unwrap();
        assert_eq!(stored.open(&ring_of(&[&new])).unwrap(), before.open(&ring_of(&[&old])).unwrap());
        assert!(matches!(stored.open(&ring_of(&[&old])), Err(KeyError::Missing(id)) if id == new.id()));
        assert_ne!(
            before.root.clone().new_volume().open(&ring_of(&[&old])).unwrap(),
            before.open(&ring_of(&[&old])).unwrap()
        );
    }

    #[test]
    fn another_site_cannot_replace_a_root_that_is_of_use_here() {
        let ([old, new], [first, second]) =
            ([(); 2].map(|()| Secret::random()), [1, 2].map(|id| PoolId([id; 16])));
        let present = Root::new(first, 0, &old);
        let newer = present.rewrapped(&ring_of(&[&old]), &new).unwrap();
        let forged = present.with(&Secret::random(), &old);
        let replaces = |root: &Root, present: &Root, pool, held: &[&Secret]| {
            root.replaces(present, pool, &ring_of(held), &Succession::default())
        };
        assert!(replaces(&newer, &present, second, &[]) && replaces(&newer, &present, first, &[&old, &new]));
        assert!(!replaces(&newer, &present, second, &[&old]) && !replaces(&newer, &present, first, &[]));
        assert!(
            !replaces(&forged, &present, second, &[&old]) && !replaces(&present, &newer, second, &[&old])
        );
        for (current, former, expected) in
            [(&old, None, false), (&old, Some(&new), false), (&new, Some(&old), true)]
        {
            let own = Succession {
                current: Some(current.id()),
                former: former.map(Secret::id).into_iter().collect(),
            };
            assert_eq!(newer.replaces(&present, first, &ring_of(&[&old, &new]), &own), expected);
        }
    }
}
