//! Which certificates are believed: those that a CA in the `ca` file signed, and that no revocation list in that file names.
//!
//! Host names are not looked at. Who the peer is, its certificate's `csnap://` name says after the handshake.

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};

use super::pem::{self, Serial};

#[derive(Clone, Debug)]
pub(crate) struct Trust {
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    /// Verifies the chains of clients, and the signatures of both sides.
    webpki: Arc<dyn ClientCertVerifier>,
    pub(crate) revoked: Vec<Serial>,
    /// A client may come without a certificate.
    pub(crate) admits_anonymous: bool,
    /// A server's certificate may have expired.
    pub(crate) ignores_expiry: bool,
    /// A server with one of these public keys needs no known CA.
    pub(crate) server_keys: Vec<Vec<u8>>,
}

impl Trust {
    pub(crate) fn load(ca: &Path, provider: &Arc<CryptoProvider>) -> Result<Self, String> {
        Self::new(pem::certificates(ca)?, pem::revoked(ca)?, provider)
            .map_err(|why| format!("{}: {why}", ca.display()))
    }

    pub(crate) fn new(
        authorities: Vec<CertificateDer<'static>>,
        revoked: Vec<Serial>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        for certificate in authorities {
            roots.add(certificate).map_err(|error| format!("not a CA certificate: {error}"))?;
        }
        let (roots, provider) = (Arc::new(roots), Arc::clone(provider));
        let webpki =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build();
        Ok(Self {
            roots,
            provider,
            webpki: webpki.map_err(|error| error.to_string())?,
            revoked,
            admits_anonymous: false,
            ignores_expiry: false,
            server_keys: Vec::new(),
        })
    }

    fn check_not_revoked(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let is_revoked = !self.revoked.is_empty()
            && pem::stated(certificate).is_ok_and(|stated| self.revoked.contains(&stated.serial));
        if is_revoked { Err(CertificateError::Revoked.into()) } else { Ok(()) }
    }
}

/// The methods that both verifier traits have.
macro_rules! signatures_by_webpki {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.webpki.verify_tls12_signature(message, certificate, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.webpki.verify_tls13_signature(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.webpki.supported_verify_schemes()
        }
    };
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let (parsed, algorithms) =
            (ParsedCertificate::try_from(certificate)?, self.provider.signature_verification_algorithms.all);
        let verify = |at| {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, at, algorithms)
        };
        match verify(now) {
            Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }))
                if self.ignores_expiry =>
            {
                verify(not_after)
            }
            // The handshake proves that the server has the private key.
            Err(_) if self.server_keys.contains(&parsed.subject_public_key_info().to_vec()) => Ok(()),
            verdict => verdict,
        }?;
        self.check_not_revoked(certificate).map(|()| ServerCertVerified::assertion())
    }

    signatures_by_webpki!();
}

impl ClientCertVerifier for Trust {
    fn client_auth_mandatory(&self) -> bool {
        !self.admits_anonymous
    }

    /// Unauthenticated peers need not know which CAs are trusted.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.webpki.verify_client_cert(certificate, intermediates, now)?;
        self.check_not_revoked(certificate).map(|()| verified)
    }

    signatures_by_webpki!();
}
