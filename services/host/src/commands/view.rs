//! Has a command that only looks run elsewhere.

use std::io::{Read, stderr, stdin, stdout};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;

use csnap_admin::fail;
use csnap_admin::installed::Installed;
use csnap_transport::descriptors;
use futures_util::future::select_ok;

use super::local::Local;
use crate::core::host::Host;
use crate::core::record::Member;
use crate::machine::files;
pub use crate::machine::viewer::Captured;
use crate::machine::viewer::{self, REQUEST_BYTES_MAX};
use crate::wire::{Report, Request};

/// The only problem that a witness can find by itself.
pub(crate) const NO_SERVER: &str = "no server answers the witness";
pub const NO_SERVER_CURE: &str = "start the servers, or repair the witness's network";

/// Returns the command's exit status. `None` if this user needs no help, or gets none; the command then explains the refusal itself.
pub fn ask_own_daemon(host: &Installed, arguments: Vec<String>) -> anyhow::Result<Option<u8>> {
    let (own, request) = (rustix::process::geteuid().as_raw(), serde_json::to_vec(&arguments)?);
    let ask = || {
        let installer = files::config(&host.host(), "host").metadata().ok()?.uid();
        let is_needed = ![0, installer].contains(&own) && request.len() <= REQUEST_BYTES_MAX;
        let mut stream = UnixStream::connect_addr(&viewer::address(host).ok().filter(|_| is_needed)?).ok()?;
        // Any user can take an abstract name while the daemon is down.
        rustix::net::sockopt::socket_peercred(&stream).ok().filter(|peer| peer.uid.as_raw() == installer)?;
        descriptors::send(&stream, &request, &[stdin().as_fd(), stdout().as_fd(), stderr().as_fd()]).ok()?;
        let mut status = [0];
        stream.read_exact(&mut status).ok().map(|()| status[0])
    };
    Ok(ask())
}

/// For a witness.
pub async fn on_a_server(host: &Installed, arguments: Vec<String>) -> anyhow::Result<Captured> {
    ask_a_server(&Local::new(&host.run)?, arguments).await
}

pub(super) async fn ask_a_server(local: &Local, arguments: Vec<String>) -> anyhow::Result<Captured> {
    let servers = local.record()?.hosts(Member::is_server);
    let find = |server: Host| {
        Box::pin(async move { local.client.ask::<Report>(&server, &Request::Report).await.map(|_| server) })
    };
    let first = if servers.is_empty() { None } else { select_ok(servers.into_iter().map(find)).await.ok() };
    match first {
        Some((server, _)) => local.client.ask(&server, &Request::View(arguments)).await,
        None => fail!(Unavailable, "{NO_SERVER}"),
    }
}
