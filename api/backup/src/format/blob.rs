//! Blobs: the authenticated, and usually encrypted, pieces that every object but the configuration consists of.
//!
//! A blob is its whole length (u32), a nonce, the content, and a tag. The tag binds it to its repository, its object and its offset.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

use super::narrow;

const HEADER_BYTES: usize = 4 + NONCE_LEN;
const TAG_BYTES: usize = 16;

/// All that it takes to read and write a repository.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("Key")]
pub struct Key {
    #[serde(with = "hex")]
    pub(super) secret: [u8; 32],
    /// Otherwise the secret is public, and tags detect only accidents.
    pub encrypted: bool,
}

impl Key {
    /// Identifies the repository, and reveals nothing.
    #[must_use]
    pub fn id(&self) -> String {
        hex::encode(&blake3::keyed_hash(&self.secret, b"id").as_bytes()[..16])
    }

    pub(crate) fn of_object(&self, name: &str) -> Sealer {
        let key = blake3::keyed_hash(&self.secret, name.as_bytes());
        let key = UnboundKey::new(&AES_256_GCM, key.as_bytes()).expect("the hash has 256 bits");
        Sealer { key: LessSafeKey::new(key), encrypts: self.encrypted }
    }
}

/// Seals and opens the blobs of one object.
pub(crate) struct Sealer {
    key: LessSafeKey,
    encrypts: bool,
}

impl Sealer {
    /// Appends a blob to `object`, and returns its length.
    pub(crate) fn append(&self, object: &mut Vec<u8>, nonce: [u8; NONCE_LEN], content: &[u8]) -> u32 {
        let (offset, length) = (object.len(), narrow::<u32, _>(HEADER_BYTES + content.len() + TAG_BYTES));
        for part in [&length.to_le_bytes()[..], &nonce, content] {
            object.extend_from_slice(part);
        }
        let (clear, hidden) = object[offset + HEADER_BYTES..].split_at_mut(self.clear_bytes(content.len()));
        let bound = associated(narrow(offset), clear);
        let tag = self.key.seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), bound, hidden);
        object.extend_from_slice(tag.expect("a blob is far below 64 GiB").as_ref());
        length
    }

    /// The content of a blob that was found at `offset`.
    pub(crate) fn open(&self, offset: u32, blob: &[u8]) -> Option<Vec<u8>> {
        let content_bytes = blob.len().checked_sub(HEADER_BYTES + TAG_BYTES)?;
        if length_of_first(blob) != Some(blob.len()) {
            return None;
        }
        let nonce = Nonce::try_assume_unique_for_key(&blob[4..HEADER_BYTES]).ok()?;
        let mut content = blob[HEADER_BYTES..].to_vec();
        let (clear, hidden) = content.split_at_mut(self.clear_bytes(content_bytes));
        self.key.open_in_place(nonce, associated(offset, clear), hidden).ok()?;
        content.truncate(content_bytes);
        Some(content)
    }

    fn clear_bytes(&self, content_bytes: usize) -> usize {
        if self.encrypts { 0 } else { content_bytes }
    }
}

fn associated(offset: u32, clear: &[u8]) -> Aad<Vec<u8>> {
    Aad::from([&offset.to_le_bytes(), clear].concat())
}

pub(crate) fn length_of_first(blobs: &[u8]) -> Option<usize> {
    Some(u32::from_le_bytes(*blobs.first_chunk()?) as usize)
}
