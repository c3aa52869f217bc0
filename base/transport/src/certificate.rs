//! Certificates, keys and CAs as PEM text, for programs that pass them between hosts.

use std::sync::Arc;
use std::time::Duration;

use csnap_proto::{Caller, Principal};
use rcgen::{KeyPair, PublicKeyData};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::version::TLS13;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::pem::{self, Serial};
use crate::trust::Trust;
use crate::{Stream, Unreached, tls};

const END: &str = "-----END CERTIFICATE-----";

/// A certificate with a `csnap://` name. It is serialised as PEM. Reading it verifies nothing: see [`Roots::accept`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Certificate {
    /// Whom it names.
    pub principal: Principal,
    /// The host names and addresses that it is for.
    pub hosts: Vec<String>,
    /// When it is valid, in seconds since 1970.
    pub validity: std::ops::Range<i64>,
    /// As [`public_key`] gives it.
    pub public_key: Vec<u8>,
    pub(crate) serial: Serial,
    der: CertificateDer<'static>,
    pem: String,
}

impl Certificate {
    /// The certificates in a text that can be read.
    pub fn all_in(text: &str) -> impl Iterator<Item = Self> {
        text.split_inclusive(END).filter_map(|one| one.to_owned().try_into().ok())
    }

    /// Its text.
    #[must_use]
    pub fn pem(&self) -> &str {
        &self.pem
    }
}

impl TryFrom<String> for Certificate {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let der = CertificateDer::from_pem_slice(text.as_bytes()).map_err(|_| "not a PEM certificate")?;
        let stated = pem::stated(&der)?;
        let (_, parsed) = X509Certificate::from_der(&der).map_err(|_| "cannot parse the certificate")?;
        Ok(Self {
            principal: stated.principal.ok_or("the certificate has no csnap:// name")?,
            hosts: stated.hosts,
            validity: parsed.validity().not_before.timestamp()..stated.not_after,
            public_key: parsed.public_key().raw.to_vec(),
            serial: stated.serial,
            der: der.clone(),
            pem: format!("{}\n", text.trim()),
        })
    }
}

impl From<Certificate> for String {
    fn from(certificate: Certificate) -> Self {
        certificate.pem
    }
}

/// A new private key.
///
/// # Errors
/// One line for people.
pub fn new_key() -> Result<String, String> {
    KeyPair::generate()
        .map(|key| key.serialize_pem())
        .map_err(|error| format!("cannot create a key: {error}"))
}

/// The public half of a private key, as a DER `SubjectPublicKeyInfo`.
///
/// # Errors
/// One line for people.
pub fn public_key(key: &str) -> Result<Vec<u8>, String> {
    KeyPair::from_pem(key)
        .map(|key| key.subject_public_key_info())
        .map_err(|_| "the private key is damaged".to_owned())
}

/// The CAs of a `ca` file, and its revocation lists.
#[derive(Clone, Debug)]
pub struct Roots {
    trust: Arc<Trust>,
    authorities: Vec<Vec<u8>>,
}

impl Roots {
    /// Reads the text of the file.
    ///
    /// # Errors
    /// One line for people.
    pub fn parse(text: &str) -> Result<Self, String> {
        let authorities: Result<_, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        let revoked = pem::revoked_in(text.as_bytes()).ok_or("a revocation list is damaged")?;
        Self::new(authorities.map_err(|_| "a CA certificate is damaged")?, revoked)
    }

    /// These CAs in DER, without revocations.
    ///
    /// # Errors
    /// One line for people.
    pub fn of(authorities: &[Vec<u8>]) -> Result<Self, String> {
        Self::new(authorities.iter().cloned().map(CertificateDer::from).collect(), Vec::new())
    }

    fn new(certificates: Vec<CertificateDer<'static>>, revoked: Vec<Serial>) -> Result<Self, String> {
        let authorities = certificates.iter().map(|certificate| certificate.to_vec()).collect();
        Ok(Self {
            trust: Arc::new(Trust::new(certificates, revoked, &Arc::new(ring::default_provider()))?),
            authorities,
        })
    }

    /// The CAs in DER; at least one.
    #[must_use]
    pub fn authorities(&self) -> &[Vec<u8>] {
        &self.authorities
    }

    /// Whether one of the CAs has signed the certificate, and has not revoked it. It may have expired.
    #[must_use]
    pub fn accept(&self, certificate: &Certificate) -> bool {
        let when_valid =
            UnixTime::since_unix_epoch(Duration::from_secs(certificate.validity.start.unsigned_abs()));
        self.trust.verify_client_cert(&certificate.der, &[], when_valid).is_ok()
    }

    /// Whether a revocation list names the certificate.
    #[must_use]
    pub fn has_revoked(&self, certificate: &Certificate) -> bool {
        self.trust.revoked.contains(&certificate.serial)
    }

    pub(crate) fn revoked(&self) -> &[Serial] {
        &self.trust.revoked
    }

    /// Lets [`Self::connect_anonymously`] reach a server whose certificate has expired. Tell it no secret.
    #[must_use]
    pub fn ignoring_expiry(mut self) -> Self {
        Arc::make_mut(&mut self.trust).ignores_expiry = true;
        self
    }

    /// Lets [`Self::connect_anonymously`] recognise the holder of an [accepted](Self::accept) certificate by its key, after an unknown CA
    /// has renewed that certificate. Tell it no secret.
    #[must_use]
    pub fn recognising(mut self, known: &Certificate) -> Self {
        if self.accept(known) {
            Arc::make_mut(&mut self.trust).server_keys.push(known.public_key.clone());
        }
        self
    }

    /// Connects to [`Tls::accept_anyone`](crate::Tls::accept_anyone) without a certificate, and returns who the server is.
    ///
    /// # Errors
    /// One line that says why not.
    pub async fn connect_anonymously(&self, stream: TcpStream) -> Result<(Stream, Caller), Unreached> {
        let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(self.trust.clone())
            .with_no_client_auth();
        let mut stream = tls::dial(stream, Arc::new(config)).await?;
        let (server, _) = tls::peer(stream.get_ref().1).map_err(Unreached::Refused)?;
        stream.get_mut().0.lift();
        Ok((tls::unwatched(stream), server.caller))
    }
}
