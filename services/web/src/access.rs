//! Who may look: the token, and TLS.
//!
//! The token is the first part of every path. A cookie would also be sent to every other port of the host.

use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use csnap_admin::fail;
use csnap_host::machine::config::read_secret;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ServerConfig, crypto};

use crate::Options;

const TOKEN_LENGTHS: std::ops::RangeInclusive<usize> = 16..=128;

pub(crate) struct Access {
    token: String,
    /// The files, and what they had at the start.
    tls: Option<((PathBuf, PathBuf), TlsAcceptor)>,
}

impl Access {
    pub(crate) fn new(Options { listen, token_file, tls }: &Options) -> anyhow::Result<Self> {
        if tls.is_none() && !listen.ip().to_canonical().is_loopback() {
            fail!(
                Invalid,
                "other machines can reach {listen}, so it needs TLS; pass --tls-cert and --tls-key, or use an SSH tunnel"
            );
        }
        let tls = tls.clone().map(|files| acceptor(&files).map(|first| (files, first))).transpose()?;
        Ok(Self { token: token_file.as_deref().map_or_else(new_token, token_in)?, tls })
    }

    pub(crate) fn url(&self, address: SocketAddr) -> String {
        format!("{}://{address}/{}/", if self.tls.is_some() { "https" } else { "http" }, self.token)
    }

    /// Reads the files again, so that a renewed certificate needs no restart.
    pub(crate) fn acceptor(&self) -> Option<TlsAcceptor> {
        self.tls.as_ref().map(|(files, first)| acceptor(files).unwrap_or_else(|_| first.clone()))
    }

    /// What follows the token in the path, if that has it.
    pub(crate) fn admit<'a>(&self, path: &'a str) -> Option<&'a str> {
        let path = path.strip_prefix('/')?;
        let (token, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
        // Hashes are compared in constant time.
        (blake3::hash(token.as_bytes()) == blake3::hash(self.token.as_bytes())).then_some(rest)
    }
}

fn new_token() -> anyhow::Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)?;
    Ok(hex::encode(bytes))
}

/// The file is created if need be.
fn token_in(file: &Path) -> anyhow::Result<String> {
    match std::fs::File::options().write(true).create_new(true).mode(0o600).open(file) {
        Ok(mut new) => writeln!(new, "{}", new_token()?).and_then(|()| new.sync_all()),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
    .with_context(|| format!("cannot create {}", file.display()))?;
    let text = read_secret(file)?;
    let token = text.trim_start_matches('\u{feff}').trim();
    if !TOKEN_LENGTHS.contains(&token.len())
        || !token.chars().all(|c| c.is_ascii_alphanumeric() || "-_+=".contains(c))
    {
        fail!(
            Invalid,
            "{} must hold a token of 16 to 128 letters, digits, or characters of -_+=; delete it to get a new one",
            file.display()
        );
    }
    Ok(token.to_owned())
}

fn acceptor((cert, key): &(PathBuf, PathBuf)) -> anyhow::Result<TlsAcceptor> {
    let chain = CertificateDer::pem_file_iter(cert).and_then(Iterator::collect);
    let chain = chain.with_context(|| format!("cannot read a certificate from {}", cert.display()))?;
    let private = PrivateKeyDer::from_pem_slice(read_secret(key)?.as_bytes())
        .with_context(|| format!("cannot read a key from {}", key.display()))?;
    let builder = ServerConfig::builder_with_provider(crypto::ring::default_provider().into())
        .with_safe_default_protocol_versions()?;
    let config = builder.with_no_client_auth().with_single_cert(chain, private);
    Ok(Arc::new(
        config.with_context(|| format!("{} has no certificate for {}", cert.display(), key.display()))?,
    )
    .into())
}
