//! What went wrong with a handshake, in words of somebody who runs a cluster.

use std::io;

use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, PeerIncompatible};

/// One line for people: what of TLS failed, or the error as it is.
#[must_use]
pub fn explain(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(error) => explain_tls(error),
        None => error.to_string(),
    }
}

fn explain_tls(error: &Error) -> String {
    let text = match error {
        Error::InvalidCertificate(why) => return explain_certificate(why),
        Error::NoCertificatesPresented => "the peer sent no certificate",
        Error::InvalidMessage(_) => "the peer does not speak TLS, or its data was corrupted in transit",
        Error::PeerIncompatible(
            PeerIncompatible::SupportedVersionsExtensionRequired
            | PeerIncompatible::Tls13RequiredForQuic
            | PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig,
        )
        | Error::AlertReceived(AlertDescription::ProtocolVersion) => "the peer does not speak TLS 1.3",
        // Two authorities of one name differ by their signatures.
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            "the peer does not trust the CA of our certificate"
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "the peer reports that our certificate has expired"
        }
        Error::AlertReceived(AlertDescription::CertificateRevoked) => {
            "the peer reports that our certificate is revoked"
        }
        Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "the peer requires a certificate, and none is configured"
        }
        Error::AlertReceived(
            AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::AccessDenied,
        ) => "the peer rejected our certificate",
        other => return format!("TLS: {other}"),
    };
    text.to_owned()
}

fn explain_certificate(error: &CertificateError) -> String {
    let text = match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the peer's certificate has expired"
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the peer's certificate is not valid yet; check both clocks"
        }
        CertificateError::Revoked => "the peer's certificate is revoked",
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the peer's certificate is not signed by a trusted CA"
        }
        other => return format!("the peer's certificate is invalid: {other}"),
    };
    text.to_owned()
}
