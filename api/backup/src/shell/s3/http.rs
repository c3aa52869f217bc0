//! Builds the HTTP client: its proxy, and the certificates that it trusts.

use std::sync::Arc;

use reqwest::{Client, Proxy, Url};
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

use super::failure::root_cause;
use super::{S3Options, invalid};
use crate::Result;

pub(super) fn client(endpoint: &Url, options: &S3Options) -> Result<Client> {
    // This fails only if the program has chosen a provider already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none()).http1_only();
    let mut is_plain = endpoint.scheme() == "http";
    if let Some(text) = &options.proxy {
        let text = if text.contains("://") { text.clone() } else { format!("http://{text}") };
        let proxy = Url::parse(&text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let proxy =
            proxy.ok_or_else(|| invalid("the proxy must be http://HOST:PORT or https://HOST:PORT"))?;
        is_plain &= proxy.scheme() == "http";
        // The metadata service of an instance is asked directly.
        let server = endpoint.origin();
        builder = builder.proxy(Proxy::custom(move |url| (url.origin() == server).then(|| proxy.clone())));
    }
    if let Some(pem) = &options.ca {
        let trust = Trust::new(pem).ok_or_else(|| invalid("the CA file has no certificate in PEM"))?;
        let config = ClientConfig::builder().dangerous().with_custom_certificate_verifier(Arc::new(trust));
        builder = builder.tls_backend_preconfigured(config.with_no_client_auth());
    } else if is_plain {
        builder = builder.tls_certs_only([]);
    }
    builder.build().map_err(|error| invalid(format!("cannot set up TLS: {}", root_cause(&error))))
}

/// Trusts what the given certificates have signed, and those certificates themselves. `webpki` alone refuses a server whose
/// certificate may also sign others, as the self-signed ones of OpenSSL may.
#[derive(Debug)]
struct Trust {
    given: Vec<CertificateDer<'static>>,
    authorities: Arc<WebPkiServerVerifier>,
}

impl Trust {
    fn new(pem: &str) -> Option<Self> {
        let given: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().ok()?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(given.clone());
        Some(Self { given, authorities: WebPkiServerVerifier::builder(Arc::new(roots)).build().ok()? })
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if !self.given.iter().any(|given| given == own) {
            return self.authorities.verify_server_cert(own, chain, name, ocsp, now);
        }
        let (_, parsed) =
            x509_parser::parse_x509_certificate(own).map_err(|_| CertificateError::BadEncoding)?;
        let (now, valid) = (now.as_secs().cast_signed(), parsed.validity());
        if now < valid.not_before.timestamp() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > valid.not_after.timestamp() {
            return Err(CertificateError::Expired.into());
        }
        // Like curl, this goes by the common name of a certificate that has no other.
        let is_named = matches!(parsed.subject_alternative_name(), Ok(None))
            && parsed
                .subject()
                .iter_common_name()
                .any(|common| common.as_str().is_ok_and(|text| text.eq_ignore_ascii_case(&name.to_str())));
        if !is_named {
            verify_server_name(&ParsedCertificate::try_from(own)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.authorities.verify_tls12_signature(message, own, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.authorities.verify_tls13_signature(message, own, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
    }
}
