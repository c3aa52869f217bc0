//! Finds the lockds and the configuration files under a directory.
//!
//! A directory of `csnap up` has each lockd's socket (`lockd*/lockd.sock`), the addresses that each listens on (`lockd*/data/address`), and
//! the agents' configuration (`n*/agent.toml`). A host of a cluster has some of these. A socket is preferred to an address.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use csnap_control::lockd::Lockds;
use csnap_control::node::NodeConfig;
use csnap_transport::whole;
use csnap_transport::{Address, SOCKET_PATH_BYTES_MAX, Tls, TlsConfig, Unreached, config_file, listener};
use serde::Deserialize;

use super::hosts::{self, Hosts};
use super::installed::Installed;
use crate::error::{Code, Error, fail};

/// Enough for a group, and as many stale addresses.
const LOCKDS_MAX: usize = 32;

/// A configuration file has a few hundred bytes.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Names a file with the user's `[tls]` table, as `csnap cert operator` prints it.
const TLS_VARIABLE: &str = "CSNAP_TLS";

/// The lockds that are `given`, or else those under `dir`: at least one, and none twice.
pub fn find(dir: &Path, given: &[Address]) -> anyhow::Result<Lockds> {
    Ok(Lockds::new(addresses(dir, given)?, own_certificate(dir)?))
}

/// As [`find`], with the addresses of `$CSNAP_LOCKD`.
pub fn from_environment(dir: &Path) -> anyhow::Result<Lockds> {
    let text = std::env::var("CSNAP_LOCKD").unwrap_or_default();
    find(dir, &text.split(',').map(hosts::address).collect::<Result<Vec<_>, _>>().unwrap_or_default())
}

/// Trusts the daemons of the users who own `dir` and the configuration files under it, as when root manages another user's `csnap up`.
/// Those users already decide which addresses this process uses.
pub fn trust_owners(dir: &Path) {
    let dirs = config_dirs(dir).unwrap_or_default();
    let files =
        dirs.iter().flat_map(|dir| ["agent.toml", "lockd.toml", "store.toml"].map(|name| dir.join(name)));
    for metadata in files.chain([dir.to_owned()]).filter_map(|path| path.metadata().ok()) {
        listener::trust(metadata.uid());
    }
}

fn addresses(dir: &Path, given: &[Address]) -> anyhow::Result<Vec<Address>> {
    let found = if given.is_empty() { found_under(dir)? } else { given.to_vec() };
    let mut seen = BTreeSet::new();
    let found: Vec<_> = found.into_iter().filter(|address| seen.insert(address.clone())).collect();
    match found.len() {
        0 => fail!(
            Unavailable,
            "no lockd found under {}: run csnap up there, or pass --dir or --lockd",
            dir.display()
        ),
        1..=LOCKDS_MAX => Ok(found),
        count => bail!("found {count} lockds, more than the limit of {LOCKDS_MAX}; select some with --lockd"),
    }
}

/// The certificate that the environment names; or else the operator's of an installed node, if this user may read its key.
pub fn own_certificate(dir: &Path) -> anyhow::Result<Option<Tls>> {
    match std::env::var_os(TLS_VARIABLE).map(PathBuf::from) {
        Some(path) => {
            load_tls(&path).map(Some).with_context(|| format!("{} ({TLS_VARIABLE})", path.display()))
        }
        None => Ok(Installed::running_in(dir)
            .and_then(|node| load_tls(&node.host().config.join("operator.toml")).ok())),
    }
}

/// Loads the `[tls]` table of a file.
pub fn load_tls(path: &Path) -> anyhow::Result<Tls> {
    let file: TlsFile = config_file::parse(&whole::text(path)?).map_err(anyhow::Error::msg)?;
    file.tls.check("tls").and_then(|()| Tls::load(&file.tls)).map_err(anyhow::Error::msg)
}

#[derive(Deserialize)]
struct TlsFile {
    tls: TlsConfig,
}

/// As a list for a message.
pub fn shown(addresses: &[Address]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// The error when no lockd can be reached.
pub fn unreachable(lockds: &Lockds, why: &Unreached) -> anyhow::Error {
    match why {
        Unreached::Away(why) => {
            Error::new(Code::Unavailable, format!("no lockd answers: {why}; check that lockd is running"))
                .into()
        }
        // The lockd's advice is for daemons. A command gets its certificate from the environment.
        Unreached::Refused(why) if lockds.caller().is_none() && !lockds.has_met_other_cluster() => {
            anyhow::anyhow!(
                "{why}; if lockd uses TLS, set {TLS_VARIABLE} to a file with the [tls] table that csnap cert operator prints"
            )
        }
        Unreached::Refused(why) => anyhow::anyhow!("{why}"),
    }
}

/// Where the daemons that belong to `dir` may have their files: in it, below it, and in an installed node's configuration directory.
pub fn config_dirs(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(dir)
        .with_context(|| format!("cannot read {}: run csnap up there, or pass --lockd", dir.display()))?;
    let mut dirs: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    dirs.sort_by_key(|path| (path.as_os_str().len(), path.clone()));
    dirs.insert(0, dir.to_path_buf());
    dirs.extend(Installed::running_in(dir).map(|node| node.config));
    Ok(dirs)
}

/// The lockds under `dir`, then those in the agents' configuration.
fn found_under(dir: &Path) -> anyhow::Result<Vec<Address>> {
    let dirs = config_dirs(dir)?;
    // `also` has the other addresses of lockds with a socket, so that none is asked twice.
    let (mut found, mut also) = (Vec::new(), BTreeSet::new());
    for dir in &dirs {
        let written = [dir.join("address"), dir.join("data/address")];
        let tcp =
            written.iter().filter_map(|path| read(path)).flat_map(|text| lines(&text)).map(Address::Tcp);
        match socket_in(dir) {
            Some(socket) => {
                found.push(socket);
                also.extend(tcp);
            }
            None => found.extend(tcp),
        }
    }
    for path in dirs.iter().map(|dir| dir.join("agent.toml")) {
        if let Some(text) = read(&path) {
            found.extend(
                NodeConfig::parse(&Hosts::default().resolve_in(&text, &path)?, &path)?
                    .lockd
                    .into_iter()
                    .filter(|told| !also.contains(told)),
            );
        }
    }
    // A witness has no agent. Its own lockd names the others.
    let own =
        Installed::running_in(dir).filter(Installed::is_witness).map(|host| host.state.join("lockd/address"));
    found.extend(own.as_deref().and_then(read).iter().flat_map(|text| lines(text)).map(Address::Tcp));
    Ok(found)
}

/// A lockd's socket, if it has one whose path the kernel takes.
fn socket_in(dir: &Path) -> Option<Address> {
    let path = std::path::absolute(dir.join("lockd.sock")).ok()?;
    let is_socket = std::fs::metadata(&path).is_ok_and(|metadata| metadata.file_type().is_socket());
    (is_socket && path.as_os_str().len() <= SOCKET_PATH_BYTES_MAX).then_some(Address::Unix(path))
}

/// The text of a small regular file.
pub fn read(path: &Path) -> Option<String> {
    let metadata = std::fs::metadata(path).ok()?;
    let ours = metadata.is_file() && metadata.len() <= FILE_BYTES_MAX;
    ours.then(|| whole::text(path).ok()).flatten()
}

fn lines(text: &str) -> Vec<SocketAddr> {
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(port: u16) -> Address {
        SocketAddr::from(([127, 0, 0, 1], port)).into()
    }

    fn put(dir: &Path, path: &str, text: &str) {
        let path = dir.join(path);
        std::fs::create_dir_all(path.parent().expect("below dir")).expect("makes");
        std::fs::write(path, text).expect("writes");
    }

    #[test]
    fn what_is_given_goes_before_what_is_found() {
        let dir = tempfile::tempdir().expect("a directory");
        put(dir.path(), "lockd1/data/address", "127.0.0.1:1\n");
        let socket: Address = "unix:/run/lockd.sock".parse().expect("an address");
        let both = [address(9), socket.clone(), address(9)];
        assert_eq!(addresses(dir.path(), &both).expect("given"), [address(9), socket]);
        assert_eq!(addresses(dir.path(), &[]).expect("found"), [address(1)]);
    }

    #[test]
    fn lockds_and_agents_both_tell() {
        let dir = tempfile::tempdir().expect("a directory");
        put(dir.path(), "lockd2/data/address", "127.0.0.1:2\n");
        put(dir.path(), "lockd1/data/address", "127.0.0.1:1\nnonsense\n");
        let lockd = [2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let config = NodeConfig::new("n1".parse().expect("a name"), "/p".into(), lockd.to_vec(), dir.path());
        put(dir.path(), "n1/agent.toml", &toml::to_string(&config).expect("plain values"));
        let all = addresses(dir.path(), &[]).expect("found");
        assert_eq!(all, [address(1), address(2), address(3)]);
        // One that has a socket is asked through it, once.
        let socket = dir.path().join("lockd2/lockd.sock");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).expect("a short path");
        let all = addresses(dir.path(), &[]).expect("found");
        assert_eq!(all, [address(1), Address::Unix(socket), address(3)]);
    }

    #[test]
    fn nothing_found_is_one_line_that_says_what_to_do() {
        let dir = tempfile::tempdir().expect("a directory");
        for dir in [dir.path(), Path::new("/nowhere")] {
            let error = format!("{:#}", addresses(dir, &[]).expect_err("nothing"));
            assert!(error.contains("--lockd") && error.lines().count() == 1, "{error}");
        }
    }
}
