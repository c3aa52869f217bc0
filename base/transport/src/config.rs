//! What configuration files say about who may connect: `[tls]`, users and groups.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Address;

/// A certificate, its key, and the trusted certificate authorities (CAs), as PEM files.
///
/// The files are checked for changes once a second. Changes apply to new connections. Existing ones stay open,
/// unless the peer's certificate is revoked. If the files do not match each other, the error is logged and the
/// last good set stays in use. A certificate that expires within 30 days is logged whenever it is loaded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsConfig {
    /// Absolute path of the CA certificate. While the CA is being replaced, the file can hold several,
    /// concatenated. It can also hold revocation lists, which `csnap cert revoke` adds.
    pub ca: PathBuf,
    /// Absolute path of this side's certificate, followed by any intermediate certificates. It must have a
    /// URI `csnap://CLUSTER/ROLE/NAME`.
    pub cert: PathBuf,
    /// Absolute path of the private key. It is refused if other users can read it.
    pub key: PathBuf,
}

impl TlsConfig {
    /// Whether the paths mean the same wherever the daemon is started. `table` is what the configuration calls this.
    ///
    /// # Errors
    /// One line for people.
    pub fn check(&self, table: &str) -> Result<(), String> {
        for (key, path) in [("ca", &self.ca), ("cert", &self.cert), ("key", &self.key)] {
            if !path.is_absolute() {
                return Err(format!("`{key}` in [{table}] must be an absolute path"));
            }
        }
        Ok(())
    }
}

/// A user or a group of this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "give a name in quotes, or a numeric id")]
pub enum Account {
    /// By number.
    Id(u32),
    /// By name.
    Name(String),
}

/// Whether a daemon may listen on these addresses, or speak to them: without a certificate only on this machine. `key`
/// is what the configuration calls them, and `table` where it has the certificate.
///
/// # Errors
/// One line for people.
pub fn check_listen(
    (tls, table): (Option<&TlsConfig>, &str),
    key: &str,
    addresses: impl IntoIterator<Item = impl Into<Address>>,
) -> Result<(), String> {
    let mut addresses = addresses.into_iter().map(Into::into);
    match addresses.find(|address| !address.is_local()).filter(|_| tls.is_none()) {
        Some(address) => Err(format!(
            "`{key}` has {address}, which is not a loopback address, and there is no [{table}]; create \
             certificates with csnap cert, or use a loopback address"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_machines_need_certificates() {
        let [near, far] = ["127.0.0.1:1", "10.0.0.1:1"].map(|text| text.parse::<Address>().expect("good"));
        assert_eq!(check_listen((None, "tls"), "listen", [near.clone()]), Ok(()));
        let error = check_listen((None, "tls"), "listen", [near.clone(), far.clone()]).expect_err("refused");
        assert!(error.contains("`listen` has 10.0.0.1:1") && error.lines().count() == 1, "{error}");
        let tls = TlsConfig { ca: "/ca".into(), cert: "/cert".into(), key: "/key".into() };
        assert_eq!(check_listen((Some(&tls), "tls"), "listen", [near, far]), Ok(()));
    }

    #[test]
    fn paths_are_absolute_and_keys_are_known() {
        let tls = |text: &str| toml::from_str::<TlsConfig>(text);
        let good = tls("ca = '/ca'\ncert = '/cert'\nkey = '/key'").expect("good");
        assert_eq!(good.check("tls"), Ok(()));
        let relative = tls("ca = '/ca'\ncert = 'cert'\nkey = '/key'").expect("parses");
        assert!(relative.check("tls").expect_err("relative").contains("`cert`"));
        assert!(tls("ca = '/ca'\ncert = '/cert'\nkey = '/key'\nkeys = '/k'").is_err());
    }
}
