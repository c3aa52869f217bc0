//! The command line of `csnap cert`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use csnap::Name;
use csnap_host::ca::{AUTHORITY_DAYS, CERTIFICATE_DAYS};

/// Longest that anything is valid: what the dates of certificates can say is far beyond.
const DAYS_MAX: i64 = 36_500;

/// What is made.
#[derive(Debug, Subcommand)]
pub(crate) enum Cert {
    /// Create the certificate authority (CA) that signs the cluster's certificates.
    Ca {
        /// Directory for ca.pem and ca.key; created if needed.
        path: PathBuf,
        /// Name of the cluster. Certificates for another cluster are refused.
        #[arg(long, default_value = "csnap")]
        cluster: Name,
        /// Validity in days.
        #[arg(long, default_value_t = AUTHORITY_DAYS, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
        days: u32,
    },
    /// Create a certificate for a node's agent, server and exporter.
    Node(Wanted),
    /// Create a certificate for a lockd.
    Lockd(Wanted),
    /// Create a certificate for an administrator, with full access.
    Operator(Wanted),
    /// Create a certificate for a program that uses locks, keys or NBD exports.
    Client(Wanted),
    /// Revoke a certificate, and those that it replaced by --renew.
    ///
    /// Adds a revocation list to ca.pem. Copy that file to every machine; daemons refuse the certificate on new
    /// connections from then on, without a restart. Its files get the ending .revoked, so the name is free again.
    Revoke {
        /// Role of the certificate.
        #[arg(value_parser = ["node", "lockd", "operator", "client"])]
        role: String,
        /// Name in the certificate.
        name: Name,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Wanted {
    /// Name in the certificate. For a node, this must be the node's name.
    pub(crate) name: Name,
    /// Validity in days, limited to that of the CA.
    #[arg(long, default_value_t = CERTIFICATE_DAYS, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
    pub(crate) days: u32,
    /// Host name or IP address to include; can be repeated. NBD clients check it, csnap's daemons do not.
    #[arg(long)]
    pub(crate) host: Vec<String>,
    /// Replace the existing certificate, keeping its key.
    #[arg(long)]
    pub(crate) renew: bool,
}
