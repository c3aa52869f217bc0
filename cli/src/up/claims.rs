//! Keeps a copy of a directory from running beside its original.
//!
//! Replicas record each other's ports, and a copy has the same identities. So the replicas of both directories would form one group, and
//! write to each other's pools. A port that an unrelated program has taken does no harm, because replicas can move.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;

use anyhow::{Context, bail};

/// An abstract socket for each replica's port. Like the port, it belongs to the network namespace, and ends with the process.
#[derive(Default)]
pub(super) struct Claims(BTreeMap<String, UnixDatagram>);

impl Claims {
    /// Fails if another `csnap up` has, or started with, one of these ports for the same replica.
    pub(super) fn add(
        &mut self,
        dir: &Path,
        ports: impl Iterator<Item = (String, u16)>,
    ) -> anyhow::Result<()> {
        for (replica, port) in ports {
            let Entry::Vacant(entry) = self.0.entry(format!("csnap-up-{replica}-{port}")) else { continue };
            match UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(entry.key())?) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => bail!(
                    "another csnap up runs a copy of {}, with {replica} on port {port}; the two would mix their data, so stop the other first",
                    dir.display()
                ),
                bound => entry.insert(bound.with_context(|| format!("cannot claim port {port}"))?),
            };
        }
        Ok(())
    }
}
