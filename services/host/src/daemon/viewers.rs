//! Runs the commands that only look for the members of a group.
//!
//! A client sends its arguments as JSON, with its three standard descriptors, and gets the exit status as one byte. A client that may not
//! look gets nothing. The command ends when the client goes away.

use std::convert::Infallible;
use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, ensure};
use csnap_transport::descriptors;
use nix::unistd::{Gid, Group, Uid, User, getgrouplist};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};

use super::state::{Daemon, TICK};
use crate::machine::viewer::{self, REQUEST_BYTES_MAX};

/// As in `packaging/csnap.sysusers`. The members of the second can read the node's key anyway.
const GROUPS: [&str; 2] = ["csnap-view", "csnap"];

/// Further clients wait.
const CLIENTS_MAX: usize = 32;

pub(super) async fn run(host: &Rc<Daemon>) -> Infallible {
    let seats = Arc::new(Semaphore::new(CLIENTS_MAX));
    let listener = loop {
        match listen(host) {
            Ok(listener) => break listener,
            Err(error) => host.note("serve the group csnap-view", Err(error)),
        }
        sleep(TICK).await;
    };
    host.note("serve the group csnap-view", Ok(()));
    loop {
        let seat = Arc::clone(&seats).acquire_owned().await;
        let Ok((stream, _)) = listener.accept().await else {
            sleep(TICK).await;
            continue;
        };
        let host = Rc::clone(host);
        spawn_local(async move {
            if let Err(error) = Box::pin(serve(&host, stream)).await {
                tracing::debug!("a viewer: {error:#}");
            }
            drop(seat);
        });
    }
}

fn listen(host: &Daemon) -> anyhow::Result<UnixListener> {
    let listener = std::os::unix::net::UnixListener::bind_addr(&viewer::address(&host.layout)?)?;
    listener.set_nonblocking(true)?;
    Ok(UnixListener::from_std(listener)?)
}

fn may_look(uid: Uid, gid: Gid) -> bool {
    let listed = || {
        let user = User::from_uid(uid).ok()??;
        getgrouplist(&CString::new(user.name).ok()?, user.gid).ok()
    };
    let own = Vec::from_iter(listed().into_iter().flatten().chain([gid]));
    GROUPS
        .iter()
        .any(|name| Group::from_name(name).ok().flatten().is_some_and(|group| own.contains(&group.gid)))
}

async fn serve(host: &Daemon, mut stream: UnixStream) -> anyhow::Result<()> {
    let peer = stream.peer_cred()?;
    ensure!(
        spawn_blocking(move || may_look(peer.uid().into(), peer.gid().into())).await?,
        "not in the group"
    );
    let mut request = [0; REQUEST_BYTES_MAX];
    let receive = stream.async_io(Interest::READABLE, || descriptors::receive(&stream, &mut request));
    let received = timeout(TICK, receive).await??;
    let arguments: Vec<String> = serde_json::from_slice(&request[..received.bytes])?;
    let [stdin, stdout, stderr]: [OwnedFd; 3] =
        received.descriptors.try_into().ok().context("no descriptors")?;
    let mut child =
        viewer::command(&host.layout, &arguments)?.stdin(stdin).stdout(stdout).stderr(stderr).spawn()?;
    tokio::select! {
        status = child.wait() => Ok(stream.write_u8(viewer::status_of(status?)).await?),
        _ = stream.read_u8() => Ok(()),
    }
}
