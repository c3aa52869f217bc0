//! Local users and groups, and which user is at the other end of a loopback TCP connection.
//!
//! This is the listener's check of a client. [`crate::listener`] is the client's check of a listener.

use std::io;

use nix::unistd::{Group, User};
use rustix::process::geteuid;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;

use crate::Account;
use crate::socket_table::Ends;

impl Account {
    /// The id of this user. May ask a directory service.
    ///
    /// # Errors
    /// One line for people.
    pub fn uid(&self) -> Result<u32, String> {
        self.resolve("user", |name| Ok(User::from_name(name)?.map(|user| user.uid.as_raw())))
    }

    /// The id of this group. May ask a directory service.
    ///
    /// # Errors
    /// One line for people.
    pub fn gid(&self) -> Result<u32, String> {
        self.resolve("group", |name| Ok(Group::from_name(name)?.map(|group| group.gid.as_raw())))
    }

    fn resolve(&self, kind: &str, find: impl Fn(&str) -> nix::Result<Option<u32>>) -> Result<u32, String> {
        match self {
            Self::Id(id) => Ok(*id),
            Self::Name(name) => {
                let found = find(name).map_err(|error| format!("cannot look up {kind} {name:?}: {error}"))?;
                found.or(name.parse().ok()).ok_or_else(|| format!("there is no {kind} {name:?} on this host"))
            }
        }
    }
}

/// The owner of the other end of a connection within this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalPeer {
    /// The user that created the socket.
    pub uid: u32,
}

impl LocalPeer {
    /// Asks the kernel.
    ///
    /// # Errors
    /// The peer is on another host, or has closed its socket.
    pub async fn of(stream: &TcpStream) -> io::Result<Self> {
        let ends = Ends::new(stream.peer_addr()?, stream.local_addr()?);
        let found = match ends.ask_sock_diag() {
            Some(found) => Some(found),
            None => spawn_blocking(move || ends.search_proc()).await?,
        };
        // The kernel reports a closed socket as root's, so a peer could send its requests and close at once.
        found
            .filter(|socket| socket.is_held())
            .map(|socket| Self { uid: socket.uid })
            .ok_or_else(|| io::Error::other("the peer has closed its socket"))
    }

    /// Whether it is root, or the user of this process.
    #[must_use]
    pub fn is_root_or_us(self) -> bool {
        self.uid == 0 || self.uid == geteuid().as_raw()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn both_sources_name_the_owner_until_it_closes() {
        const CONNECT: &str =
            "import socket, sys; s = socket.create_connection(('127.0.0.1', sys.argv[1])); sys.stdin.read()";
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ours = listener.local_addr().unwrap();
        let mut python = tokio::process::Command::new("/usr/bin/python3");
        python.args(["-c", CONNECT, &ours.port().to_string()]).uid(65534).gid(4242);
        let mut python = python.stdin(std::process::Stdio::piped()).spawn().expect("the tests run as root");
        let (mut stream, theirs) = listener.accept().await.unwrap();
        let peer = LocalPeer::of(&stream).await.unwrap();
        assert!(peer.uid == 65534 && !peer.is_root_or_us());
        let ends = Ends::new(theirs, ours);
        assert_eq!(ends.search_proc(), ends.ask_sock_diag());
        python.wait().await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
        assert!(LocalPeer::of(&stream).await.is_err(), "a closed socket is not root's");
    }
}
