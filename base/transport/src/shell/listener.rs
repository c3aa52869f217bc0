//! A client's check of the user who listens on a loopback port.
//!
//! Any local user can bind the port of a daemon that is down. Without TLS, a client therefore calls [`check`] before it sends or
//! reads a byte. It trusts root, its own user, the user of the packaged daemons, the users in `CSNAP_TRUSTED_USERS`, and those that the
//! program has passed to [`trust`].

use std::collections::BTreeSet;
use std::net::SocketAddr;

use nix::unistd::{Gid, User, getegid, getgroups};
use parking_lot::Mutex;
use rustix::process::geteuid;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;

use crate::socket_table::{Ends, Socket};
use crate::{Account, Address, Unreached};

/// The environment variable that lists further trusted users, by name or id, separated by commas.
pub const TRUSTED_USERS_VARIABLE: &str = "CSNAP_TRUSTED_USERS";

/// The user in the packaged systemd units.
const DAEMON_USER: &str = "csnap";

static TRUSTED_BY_PROGRAM: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// Whom a client trusts besides the users that the module names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Also {
    /// No other user.
    NoOne,
    /// A user whose primary group is one of the client's groups. This is for a daemon that admits its group, as lockd does.
    OwnGroups,
}

/// Makes this process trust the listeners of a user from now on.
pub fn trust(uid: u32) {
    TRUSTED_BY_PROGRAM.lock().insert(uid);
}

/// The users whose listeners this process trusts. May ask a directory service. Unknown names are ignored.
#[must_use]
pub fn trusted_users() -> BTreeSet<u32> {
    let listed = std::env::var(TRUSTED_USERS_VARIABLE).unwrap_or_default();
    let names = listed.split(',').map(str::trim).filter(|name| !name.is_empty()).chain([DAEMON_USER]);
    let mut users = TRUSTED_BY_PROGRAM.lock().clone();
    users.extend([0, geteuid().as_raw()]);
    users.extend(names.filter_map(|name| Account::Name(name.to_owned()).uid().ok()));
    users
}

/// Checks that a trusted user owns the other end of a new connection. A connection to another host passes.
///
/// It does not wait for the listener to accept the connection, so a frozen daemon passes too.
///
/// # Errors
/// [`Unreached::Refused`] if the user is not trusted, and [`Unreached::Away`] if the other end is closed.
pub async fn check(stream: &TcpStream, also: Also) -> Result<(), Unreached> {
    let (theirs, ours) = (stream.peer_addr()?, stream.local_addr()?);
    // The usual case needs no thread, so it works while hung disk I/O occupies the blocking pool.
    if owner(Ends::new(theirs, ours), Ends::ask_sock_diag).is_some_and(is_root_or_us) {
        return Ok(());
    }
    spawn_blocking(move || check_addresses(theirs, ours, also)).await.map_err(std::io::Error::from)?
}

/// Like [`check`], for a program without a runtime.
///
/// # Errors
/// Those of [`check`].
pub fn check_blocking(stream: &std::net::TcpStream, also: Also) -> Result<(), Unreached> {
    check_addresses(stream.peer_addr()?, stream.local_addr()?, also)
}

fn check_addresses(theirs: SocketAddr, ours: SocketAddr, also: Also) -> Result<(), Unreached> {
    if !Address::from(theirs).is_local() {
        return Ok(());
    }
    let uid = owner(Ends::new(theirs, ours), Ends::find)
        .ok_or_else(|| Unreached::Away("the listener closed the connection".to_owned()))?;
    if is_root_or_us(uid) || trusted_users().contains(&uid) {
        return Ok(());
    }
    let user = User::from_uid(uid.into()).ok().flatten();
    if also == Also::OwnGroups && user.as_ref().is_some_and(|user| is_own_group(user.gid)) {
        return Ok(());
    }
    let name = user.map_or_else(|| uid.to_string(), |user| user.name);
    Err(Unreached::Refused(format!(
        "the port belongs to the untrusted user {name}; stop that program, or set {TRUSTED_USERS_VARIABLE}={name} if it is the right one"
    )))
}

/// The user who has accepted the connection, or in whose queue it waits.
fn owner(ends: Ends, find: fn(Ends) -> Option<Socket>) -> Option<u32> {
    // The listener is looked up first. Closing a listener resets its queue, so a connection that is still queued afterwards
    // belongs to that listener, and not to an earlier one on the same port.
    let listener = find(ends.listener());
    match find(ends)? {
        socket if socket.is_held() => Some(socket.uid),
        socket if socket.is_queued() => Some(listener?.uid),
        _ => None,
    }
}

fn is_root_or_us(uid: u32) -> bool {
    uid == 0 || uid == geteuid().as_raw()
}

fn is_own_group(gid: Gid) -> bool {
    gid == getegid() || getgroups().is_ok_and(|groups| groups.contains(&gid))
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use tokio::io::{AsyncBufReadExt, BufReader};

    use super::*;

    #[tokio::test]
    async fn a_listener_is_judged_by_its_user_before_it_accepts() {
        const LISTEN: &str = "import socket, sys; s = socket.create_server(('127.0.0.1', 0)); \
                              print(s.getsockname()[1], flush=True); sys.stdin.read()";
        for (uid, is_trusted) in [(0, true), (65534, false)] {
            let mut python = tokio::process::Command::new("/usr/bin/python3");
            python.args(["-c", LISTEN]).uid(uid).stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut python = python.spawn().expect("the tests run as root");
            let port = BufReader::new(python.stdout.take().unwrap()).lines().next_line().await.unwrap();
            let stream = TcpStream::connect(format!("127.0.0.1:{}", port.unwrap())).await.unwrap();
            match check(&stream, Also::NoOne).await {
                Ok(()) => assert!(is_trusted),
                Err(error) => assert!(!is_trusted && matches!(error, Unreached::Refused(_)), "{error}"),
            }
            python.wait().await.unwrap();
            assert!(matches!(check(&stream, Also::NoOne).await, Err(Unreached::Away(_))));
        }
    }
}
