//! The text with which the second site finds the first, verifies it, and proves that it was invited.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use csnap_proto::PoolId;
use csnap_proto::message::mirror::Hash;
use serde::{Deserialize, Serialize};

const CHECKSUM_BYTES: usize = 4;

#[derive(Serialize, Deserialize)]
pub struct Token {
    pub pool: PoolId,
    pub addresses: Vec<String>,
    pub key: Hash,
    pub secret: [u8; 16],
}

impl Token {
    pub const PREFIX: &str = "csnapmirror1.";

    pub fn encode(&self) -> String {
        let mut bytes = postcard::to_stdvec(self).expect("plain values");
        bytes.extend(&blake3::hash(&bytes).as_bytes()[..CHECKSUM_BYTES]);
        format!("{}{}", Self::PREFIX, URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Ignores the line breaks of a paste, and the byte order mark of an editor.
    pub fn decode(text: &str) -> Option<Self> {
        let text = String::from_iter(text.trim_start_matches('\u{feff}').split_whitespace());
        let bytes = URL_SAFE_NO_PAD.decode(text.strip_prefix(Self::PREFIX)?).ok()?;
        let (body, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        blake3::hash(body).as_bytes().starts_with(checksum).then(|| postcard::from_bytes(body).ok())?
    }
}
