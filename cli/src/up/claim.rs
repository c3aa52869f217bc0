//! Keeps a copy of a directory from running beside its original.
//!
//! Replicas record each other's addresses, and a copy has the same identities. So the replicas of both directories would form one group, and
//! write to each other's pools. Both directories also have the same cluster id, which is how they recognise each other.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener, UnixStream};
use std::path::Path;

use anyhow::{Context, anyhow};
use csnap_lockd::client::Lockds;
use csnap_proto::ClusterId;
use futures_util::future::join_all;
use rustix::net::sockopt::socket_peercred;

/// An abstract socket that is named after the cluster. Like a port, it belongs to the network namespace, and ends with the process.
pub(super) struct Claim {
    pub(super) cluster: ClusterId,
    _socket: UnixListener,
}

impl Claim {
    /// Fails if another `csnap up` has claimed the cluster.
    pub(super) fn take(dir: &Path, cluster: ClusterId) -> anyhow::Result<Self> {
        let name = net::SocketAddr::from_abstract_name(format!("csnap-up-{cluster}"))?;
        match UnixListener::bind_addr(&name) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                let other = socket_peercred(UnixStream::connect_addr(&name)?)?;
                Err(refusal(dir, &format!("process {}", other.pid.as_raw_nonzero())))
            }
            bound => Ok(Self { cluster, _socket: bound.context("cannot claim the cluster")? }),
        }
    }

    /// Fails if a lockd of the cluster answers on one of these ports. That finds daemons that were started without a claim.
    pub(super) async fn expect_no_lockd(&self, dir: &Path, ports: &[u16]) -> anyhow::Result<()> {
        let probe = async |port: &u16| {
            let address = SocketAddr::from(([127, 0, 0, 1], *port));
            let lockd = Lockds::new(vec![address.into()], None);
            lockd.connect_any(0, None).await.ok()?;
            (lockd.cluster() == Some(self.cluster)).then_some(address)
        };
        match join_all(ports.iter().map(probe)).await.into_iter().flatten().next() {
            Some(address) => Err(refusal(dir, &format!("its lockd listens on {address}"))),
            None => Ok(()),
        }
    }
}

fn refusal(dir: &Path, other: &str) -> anyhow::Error {
    anyhow!(
        "the cluster in {} already runs ({other}); a directory and its copy would mix their data, so stop the other one first",
        dir.display()
    )
}
