//! The stores of `csnap up --replicated`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap_storage::replicated::Address;
use csnap_store::shell::StoreConfig;
use csnap_transport::whole;

use super::files::{make_dir, node_name, write};
use csnap_host::machine::child::Program;

/// All replicas lie on one disk here.
const JOURNAL_BYTES: u64 = 256 << 20;

/// Writes the configuration of a store for each port, keeping what the user has set. Returns the stores, and the pool's location.
pub(super) fn prepare(dir: &Path, ports: &[u16]) -> anyhow::Result<(Vec<Program>, PathBuf)> {
    let replicas: BTreeMap<_, _> = (1..)
        .zip(ports)
        .map(|(number, port)| (node_name(number), SocketAddr::from(([127, 0, 0, 1], *port))))
        .collect();
    let store = |(number, node): (u32, &csnap_proto::Name)| {
        let name = format!("store{number}");
        let (home, path) = (dir.join(&name), dir.join(&name).join("store.toml"));
        make_dir(&home)?;
        let mut config = StoreConfig {
            journal_bytes: JOURNAL_BYTES,
            ..StoreConfig::new(node.clone(), home.join("data"), replicas.clone())
        };
        if let Ok(text) = whole::text(&path) {
            let found = StoreConfig::parse(&text, &path)?;
            (config.quorum, config.journal_bytes) = (found.quorum, found.journal_bytes);
        }
        write(&path, &toml::to_string(&config).context("a configuration has a text")?)?;
        Ok(Program { name, daemon: "store", config: path, log: home.join("log") })
    };
    let programs = (1..).zip(replicas.keys()).map(store).collect::<anyhow::Result<_>>()?;
    Ok((programs, Address::location(replicas.values()).into()))
}
