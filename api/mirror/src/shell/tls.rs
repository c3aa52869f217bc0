//! Mutual TLS 1.3 with raw public keys (RFC 7250). Each site has a key for each mirror, and knows the hash of the other's.
//!
//! Nothing expires, so a standby that was cut off for a year, or whose clock is wrong, still connects. Neither cluster's CA is involved.

use std::sync::Arc;

use anyhow::Context;
use csnap_proto::message::mirror::{Hash, PrivateKey};
use ring::rand::SystemRandom;
use ring::signature::Ed25519KeyPair;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::crypto::ring::sign::any_eddsa_type;
use tokio_rustls::rustls::crypto::verify_tls13_signature_with_raw_key;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::AlwaysResolvesServerRawPublicKeys;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};

pub fn new_key() -> anyhow::Result<PrivateKey> {
    let key = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).ok().context("cannot create a key")?;
    Ok(PrivateKey(key.as_ref().to_vec()))
}

pub fn public_hash(key: &PrivateKey) -> anyhow::Result<Hash> {
    Ok(hash_of(&load(key)?.cert[0]))
}

pub(super) fn hash_of(public_key: &[u8]) -> Hash {
    blake3::hash(public_key).into()
}

/// The server name by which a client asks for the mirror with this key.
pub(super) fn name_of(key: &Hash) -> String {
    format!("m{}.csnap", hex::encode(&key[..8]))
}

fn load(key: &PrivateKey) -> anyhow::Result<Arc<CertifiedKey>> {
    let key = any_eddsa_type(&key.0.as_slice().into())?;
    let public = key.public_key().context("the key has no public half")?.to_vec();
    Ok(Arc::new(CertifiedKey::new(vec![public.into()], key)))
}

pub(super) fn client(own: &PrivateKey, server: Hash) -> anyhow::Result<Arc<ClientConfig>> {
    let mut config = ClientConfig::builder_with_provider(default_provider().into())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier(Some(server))))
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(load(own)?)));
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// A client only proves that it has its key. The caller decides what that key may do, because a new site's key is not known yet.
pub(super) fn server(own: &PrivateKey) -> anyhow::Result<Arc<ServerConfig>> {
    let mut config = ServerConfig::builder_with_provider(default_provider().into())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(Verifier(None)))
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(load(own)?)));
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// With the key that a server must have.
#[derive(Debug)]
struct Verifier(Option<Hash>);

type Checked = Result<HandshakeSignatureValid, Error>;

fn check_signature(message: &[u8], key: &CertificateDer, signature: &DigitallySignedStruct) -> Checked {
    let algorithms = default_provider().signature_verification_algorithms;
    verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signature, &algorithms)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        key: &CertificateDer,
        _: &[CertificateDer],
        _: &ServerName,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        (self.0 == Some(hash_of(key)))
            .then(ServerCertVerified::assertion)
            .ok_or(CertificateError::UnknownIssuer.into())
    }

    fn verify_tls12_signature(&self, _: &[u8], _: &CertificateDer, _: &DigitallySignedStruct) -> Checked {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer,
        signature: &DigitallySignedStruct,
    ) -> Checked {
        check_signature(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer,
        _: &[CertificateDer],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, _: &[u8], _: &CertificateDer, _: &DigitallySignedStruct) -> Checked {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer,
        signature: &DigitallySignedStruct,
    ) -> Checked {
        check_signature(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
