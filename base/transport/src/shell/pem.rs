//! Certificates and keys in files, and what a certificate says.

use std::fs::{File, Metadata};
use std::io::Read;
use std::net::IpAddr;
use std::path::Path;

use csnap_proto::Principal;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use x509_parser::prelude::{CertificateRevocationList, FromDer, GeneralName, X509Certificate};

/// Longest file of certificates or of a key that is read, bytes: some hundred certificates.
const PEM_BYTES_MAX: u64 = 1 << 20;

/// What a certificate says of its owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stated {
    /// Who; absent if it is none of ours.
    pub(crate) principal: Option<Principal>,
    /// When it ends, seconds since 1970.
    pub(crate) not_after: i64,
    /// Names and addresses of the hosts that it is for.
    #[cfg_attr(not(feature = "issue"), allow(dead_code, reason = "who renews a certificate keeps them"))]
    pub(crate) hosts: Vec<String>,
    pub(crate) serial: Serial,
}

/// What identifies a certificate in a revocation list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Serial {
    pub(crate) issuer: Vec<u8>,
    pub(crate) number: Vec<u8>,
}

/// Reads what a certificate says. Of one that came from a peer only after its signatures were verified.
pub(crate) fn stated(certificate: &CertificateDer<'_>) -> Result<Stated, String> {
    let broken = |_| "cannot parse the certificate".to_owned();
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(broken)?;
    let names = parsed
        .subject_alternative_name()
        .map_err(|_| "cannot parse the certificate's subject alternative names".to_owned())?;
    let (mut principals, mut hosts) = (Vec::new(), Vec::new());
    for name in names.iter().flat_map(|names| &names.value.general_names) {
        match name {
            GeneralName::URI(uri) => principals.extend(uri.parse::<Principal>()),
            GeneralName::DNSName(name) => hosts.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => hosts.extend(ip(bytes).map(|ip| ip.to_string())),
            _ => {}
        }
    }
    if principals.len() > 1 {
        return Err("the certificate has more than one csnap:// name".to_owned());
    }
    let not_after = parsed.validity().not_after.timestamp();
    let serial = Serial { issuer: parsed.issuer().as_raw().to_vec(), number: parsed.raw_serial().to_vec() };
    Ok(Stated { principal: principals.pop(), not_after, hosts, serial })
}

/// The certificates that the revocation lists in a file name. The file is the trusted one of the CAs, so no signature is checked.
pub(crate) fn revoked(path: &Path) -> Result<Vec<Serial>, String> {
    revoked_in(&read(path)?.0).ok_or_else(|| format!("{} has a damaged revocation list", path.display()))
}

/// The same for the text of such a file. `None` if a list is damaged.
pub(crate) fn revoked_in(text: &[u8]) -> Option<Vec<Serial>> {
    let mut serials = Vec::new();
    for list in CertificateRevocationListDer::pem_slice_iter(text) {
        let list = list.ok()?;
        let (_, list) = CertificateRevocationList::from_der(&list).ok()?;
        let serial =
            |number: &[u8]| Serial { issuer: list.issuer().as_raw().to_vec(), number: number.to_vec() };
        serials.extend(list.iter_revoked_certificates().map(|entry| serial(entry.raw_serial())));
    }
    Some(serials)
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    four.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// The certificates of a file, one at least.
pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let at = path.display();
    let (bytes, _) = read(path)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(format!("{at} contains no PEM certificate")),
        Err(error) => Err(format!("{at} is not a PEM file: {error}")),
    }
}

/// When the first certificate in a file expires, in seconds since 1970.
///
/// # Errors
/// One line for people.
pub fn expiry(path: &Path) -> Result<i64, String> {
    let first = stated(&certificates(path)?[0]).map_err(|why| format!("{}: {why}", path.display()))?;
    Ok(first.not_after)
}

/// The key of a file that others may not read.
pub(crate) fn key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let at = path.display();
    let (bytes, metadata) = read(path)?;
    crate::secret::check_private(path, &metadata)?;
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| format!("{at} contains no private key: {error}"))
}

fn read(path: &Path) -> Result<(Vec<u8>, Metadata), String> {
    let failed = |error: std::io::Error| format!("cannot read {}: {error}", path.display());
    let file = File::open(path).map_err(failed)?;
    let metadata = file.metadata().map_err(failed)?;
    if !metadata.is_file() || metadata.len() > PEM_BYTES_MAX {
        return Err(format!("{} must be a regular file of at most {PEM_BYTES_MAX} bytes", path.display()));
    }
    let mut bytes = Vec::new();
    file.take(PEM_BYTES_MAX).read_to_end(&mut bytes).map_err(failed)?;
    Ok((bytes, metadata))
}

/// The common name of a certificate's subject.
#[cfg(feature = "issue")]
pub(crate) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let name = parsed.subject().iter_common_name().next()?.as_str().ok()?;
    Some(name.to_owned())
}
