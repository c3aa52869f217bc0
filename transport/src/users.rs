//! Local users and groups, and which user is at the other end of a loopback TCP connection.
//!
//! This is the listener's check of a client. [`crate::listener`] is the client's check of a listener.

use std::ffi::CString;
use std::io;
use std::path::Path;

use nix::unistd::{Group, User, getgrouplist};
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
    socket_inode: u32,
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
            .map(|socket| Self { uid: socket.uid, socket_inode: socket.inode })
            .ok_or_else(|| io::Error::other("the peer has closed its socket"))
    }

    /// Whether it is root, or the user of this process.
    #[must_use]
    pub fn is_root_or_us(self) -> bool {
        self.uid == 0 || self.uid == geteuid().as_raw()
    }

    /// Whether the user belongs to a group, or the process that holds the socket runs with that group.
    pub async fn is_in_group(self, gid: u32) -> bool {
        let is_in = move || self.is_listed_in(gid).unwrap_or(false) || self.runs_with(gid);
        spawn_blocking(is_in).await.unwrap_or(false)
    }

    fn is_listed_in(self, gid: u32) -> Option<bool> {
        let user = User::from_uid(self.uid.into()).ok()??;
        Some(getgrouplist(&CString::new(user.name).ok()?, user.gid).ok()?.contains(&gid.into()))
    }

    /// Only root can see another user's descriptors.
    fn runs_with(self, gid: u32) -> bool {
        let socket = format!("socket:[{}]", self.socket_inode);
        let holds_socket = |process: &Path| {
            let mut descriptors = process.join("fd").read_dir().into_iter().flatten().flatten();
            descriptors.any(|fd| fd.path().read_link().is_ok_and(|target| target == Path::new(&socket)))
        };
        let has_group = |process: &Path| {
            let status = std::fs::read_to_string(process.join("status")).unwrap_or_default();
            let ids = |key| {
                let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
                line.split_whitespace().filter_map(|id| id.parse::<u32>().ok())
            };
            // A set-user-ID or set-group-ID program that inherited the socket lends it nothing.
            ids("Uid:").all(|uid| uid == self.uid)
                && ids("Gid:").take(1).chain(ids("Groups:")).any(|id| id == gid)
        };
        let mut processes =
            Path::new("/proc").read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        processes.any(|process| has_group(&process) && holds_socket(&process))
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
        assert_eq!(
            [peer.is_in_group(4242).await, peer.is_in_group(65534).await, peer.is_in_group(0).await],
            [true, true, false]
        );
        python.wait().await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
        assert!(LocalPeer::of(&stream).await.is_err(), "a closed socket is not root's");
    }
}
