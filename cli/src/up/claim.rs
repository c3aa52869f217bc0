//! Keeps a copy of a directory from running beside its original.
//!
//! Replicas record each other's addresses, and a copy has the same identities. So the replicas of both directories would form one group, and
//! write to each other's pools. The two recognise each other by the id of the directory's first cluster. `up.id` keeps that id, because the
//! stores keep their identities when lockd loses its data and founds another cluster.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener, UnixStream};
use std::path::Path;

use anyhow::{Context, anyhow};
use csnap_lockd::client::Lockds;
use csnap_proto::ClusterId;
use csnap_transport::whole;
use futures_util::future::join_all;
use rustix::net::sockopt::socket_peercred;

use super::files::write;

/// An abstract socket that is named after the directory's id. Like a port, it belongs to the network namespace, and ends with the process.
pub(super) struct Claim {
    _socket: UnixListener,
}

impl Claim {
    /// Fails if another `csnap up` runs a directory with the same id. A directory without an id gets that of `cluster`.
    pub(super) fn take(dir: &Path, cluster: Option<ClusterId>) -> anyhow::Result<Option<Self>> {
        let path = dir.join("up.id");
        let Some(id) = read_id(&path).or(cluster) else { return Ok(None) };
        let name = net::SocketAddr::from_abstract_name(format!("csnap-up-{id}"))?;
        let socket = match UnixListener::bind_addr(&name) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                let other = socket_peercred(UnixStream::connect_addr(&name)?)?;
                return Err(refusal(dir, &format!("process {}", other.pid.as_raw_nonzero())));
            }
            bound => bound.with_context(|| format!("cannot claim {}", dir.display()))?,
        };
        // A full disk must not prevent the start.
        let _ = write(&path, &format!("{id}\n"));
        Ok(Some(Self { _socket: socket }))
    }
}

/// The cluster id in a file, if there is one.
pub(super) fn read_id(path: &Path) -> Option<ClusterId> {
    whole::text(path).ok()?.trim().parse().ok()
}

/// Fails if a lockd of `cluster` answers on one of these ports. That finds daemons that were started without a claim.
pub(super) async fn expect_no_lockd(dir: &Path, cluster: ClusterId, ports: &[u16]) -> anyhow::Result<()> {
    let probe = async |port: &u16| {
        let address = SocketAddr::from(([127, 0, 0, 1], *port));
        let lockd = Lockds::new(vec![address.into()], None);
        lockd.connect_any(0, None).await.ok()?;
        (lockd.cluster() == Some(cluster)).then_some(address)
    };
    match join_all(ports.iter().map(probe)).await.into_iter().flatten().next() {
        Some(address) => Err(refusal(dir, &format!("its lockd listens on {address}"))),
        None => Ok(()),
    }
}

fn refusal(dir: &Path, other: &str) -> anyhow::Error {
    anyhow!(
        "the original or a copy of {} already runs ({other}); the two would mix their data, so stop that one first",
        dir.display()
    )
}
