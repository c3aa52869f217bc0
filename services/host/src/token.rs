//! The text with which a new host finds the authority, verifies it, and proves that it was invited.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use csnap_admin::fail;
use serde::{Deserialize, Serialize};

use crate::core::host::Host;
use crate::machine::config;

const PREFIX: &str = "csnap1.";
const CHECKSUM_BYTES: usize = 4;

pub(crate) type Secret = [u8; 16];

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Token {
    pub(crate) host: Host,
    pub(crate) authority: Host,
    /// The CAs, in DER.
    pub(crate) roots: Vec<Vec<u8>>,
    pub(crate) secret: Secret,
}

/// What the record keeps of a secret.
pub(crate) fn hash(secret: &Secret) -> String {
    blake3::hash(secret).to_string()
}

impl Token {
    pub(crate) fn encode(&self) -> String {
        let mut bytes = postcard::to_stdvec(self).expect("plain values");
        bytes.extend(&blake3::hash(&bytes).as_bytes()[..CHECKSUM_BYTES]);
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    pub(crate) fn read(file: &Path) -> anyhow::Result<Self> {
        Self::decode(&config::read_token(file, (PREFIX, "csnap cluster token"), |text| {
            Self::decode(text).is_ok()
        })?)
    }

    /// Ignores the line breaks of a paste.
    pub(crate) fn decode(text: &str) -> anyhow::Result<Self> {
        let read = || {
            let bytes = URL_SAFE_NO_PAD
                .decode(text.split_whitespace().collect::<String>().strip_prefix(PREFIX)?)
                .ok()?;
            let (body, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
            blake3::hash(body).as_bytes().starts_with(checksum).then(|| postcard::from_bytes(body).ok())?
        };
        match read() {
            Some(token) => Ok(token),
            None => fail!(
                Invalid,
                "the token is incomplete or damaged; copy all that csnap cluster token printed, from {PREFIX} on"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_survives_line_breaks_and_no_other_change() {
        let token = Token {
            host: "n4=[fd00::4]".parse().unwrap(),
            authority: "n1=a.example".parse().unwrap(),
            roots: vec![vec![1; 9]],
            secret: [7; 16],
        };
        let text = token.encode();
        assert_eq!(Token::decode(&format!(" {}\r\n{}\n", &text[..20], &text[20..])).unwrap(), token);
        for at in 0..text.len() {
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            assert!(
                Token::decode(&text[..at]).is_err()
                    && Token::decode(&[&text[..at], other, &text[at + 1..]].concat()).is_err()
            );
        }
    }
}
