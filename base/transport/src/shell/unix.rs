//! Unix sockets that admit only their owner and root, unless they are explicitly opened to a group.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

use rustix::fs::Mode;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{UnixListener, UnixStream};

/// The mode of a new socket. Users often share their primary group, so the group gets no access.
pub const MODE: u32 = 0o600;

/// The mode of a socket that was opened to a group.
const GROUP_MODE: u32 = 0o660;

/// Connections that may wait to be accepted: as many as the kernel allows.
const BACKLOG: i32 = i32::MAX;

/// Listens at `path`, for the owner alone, whatever the umask is. A socket that nobody listens on is replaced.
///
/// # Errors
/// When somebody listens there, something else is there, or it cannot be made.
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    let address = SockAddr::unix(path)?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    // The file that bind makes takes its mode from the socket, so it is never wider than this. The umask is left alone: it is
    // that of all threads.
    rustix::fs::fchmod(&socket, Mode::from_raw_mode(MODE))?;
    if let Err(error) = socket.bind(&address) {
        if error.kind() != io::ErrorKind::AddrInUse {
            return Err(error);
        }
        remove_stale(path)?;
        socket.bind(&address)?;
    }
    std::fs::set_permissions(path, Permissions::from_mode(MODE))?;
    socket.listen(BACKLOG)?;
    UnixListener::from_std(socket.into())
}

/// Lets the members of `group` connect to the socket at `path`.
///
/// # Errors
/// This process is neither root nor a member of the group.
pub fn open_to_group(path: &Path, group: u32) -> io::Result<()> {
    std::os::unix::fs::chown(path, None, Some(group))?;
    std::fs::set_permissions(path, Permissions::from_mode(GROUP_MODE))
}

/// Removes the socket file at `path` if nobody listens there.
fn remove_stale(path: &Path) -> io::Result<()> {
    if !std::fs::symlink_metadata(path)?.file_type().is_socket() {
        return Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "the path exists and is not a socket; move the file away",
        ));
    }
    match std::os::unix::net::UnixStream::connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => std::fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(io::Error::new(
            io::ErrorKind::AddrInUse,
            "another process is listening on the socket; stop it first",
        )),
    }
}

/// A socket that checks the user of each peer.
#[derive(Debug)]
pub struct Listener {
    listener: UnixListener,
}

/// As [`bind`], and looks at who connects.
///
/// # Errors
/// Those of [`bind`].
pub fn listen(path: &Path) -> io::Result<Listener> {
    Ok(Listener { listener: bind(path)? })
}

impl Listener {
    /// The next connection, and who made it; or why they may not.
    ///
    /// # Errors
    /// When none can be accepted now.
    pub async fn accept(&self) -> io::Result<(UnixStream, Result<String, String>)> {
        let (stream, _) = self.listener.accept().await?;
        let who = admit(&stream);
        Ok((stream, who))
    }
}

/// Admits root and this process's user. The socket's mode says the same, but can be changed by mistake.
fn admit(stream: &UnixStream) -> Result<String, String> {
    let peer = stream.peer_cred().map_err(|error| format!("cannot read the peer's credentials: {error}"))?;
    let own = rustix::process::geteuid().as_raw();
    let pid = peer.pid().unwrap_or(0);
    let who = format!("unix socket, user {}, process {pid}", peer.uid());
    if peer.uid() == 0 || peer.uid() == own {
        return Ok(who);
    }
    Err(format!("{who}: neither root nor user {own}"))
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]
mod tests {
    use super::*;

    fn mode_of(path: &Path) -> u32 {
        std::fs::metadata(path).expect("is there").permissions().mode() & 0o7777
    }

    #[tokio::test]
    async fn a_socket_is_for_its_owner() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("s");
        let listener = listen(&path).expect("binds");
        assert_eq!(mode_of(&path), 0o600);
        let error = listen(&path).expect_err("in use");
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        // The attempt connected once, and so do we.
        let _ours = UnixStream::connect(&path).await.expect("connects");
        let (_, who) = listener.accept().await.expect("accepts");
        assert!(who.expect("our own user").contains("process"));
    }

    #[tokio::test]
    async fn a_stale_socket_makes_room() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("s");
        // It never listens: a child that another test has just forked would keep one alive that did.
        tokio::net::UnixSocket::new_stream().expect("a socket").bind(&path).expect("binds");
        let _listener = bind(&path).expect("replaces it");
        assert_eq!(mode_of(&path), 0o600);
        UnixStream::connect(&path).await.expect("connects");
    }

    #[tokio::test]
    async fn threads_that_bind_at_once_do_not_disturb_each_other() {
        let dir = tempfile::tempdir().expect("a directory");
        let threads = ["a", "b", "c", "d"].map(|name| {
            let path = dir.path().join(name);
            tokio::task::spawn_blocking(move || {
                for _ in 0..500 {
                    let _listener = listen(&path).expect("binds");
                    assert_eq!(mode_of(&path), 0o600);
                    std::fs::remove_file(&path).expect("is ours");
                }
            })
        });
        for thread in threads {
            thread.await.expect("each had its mode");
        }
    }

    #[tokio::test]
    async fn what_is_no_socket_stays() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("precious");
        std::fs::write(&path, b"x").expect("writes");
        assert_eq!(listen(&path).expect_err("refused").kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read(&path).expect("still there"), b"x");
    }

    /// Connects as another user, of this group; whether it got that far.
    async fn connect_as_nobody(path: &Path, group: u32) -> bool {
        const CONNECT: &str = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])";
        let mut python = tokio::process::Command::new("python3");
        python.args(["-c", CONNECT]).arg(path).uid(65534).gid(group).stderr(std::process::Stdio::null());
        python.status().await.expect("python3 starts").success()
    }

    #[tokio::test]
    async fn other_users_do_not_come_in() {
        assert!(rustix::process::geteuid().is_root(), "only root can act as another user");
        let mode = |path: &Path, mode| {
            std::fs::set_permissions(path, Permissions::from_mode(mode)).expect("is ours");
        };
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("s");
        let listener = listen(&path).expect("binds");
        mode(dir.path(), 0o755);
        assert!(!connect_as_nobody(&path, 0).await, "the socket's mode keeps its owner's group out");
        // Somebody opened it for everybody by mistake.
        mode(&path, 0o666);
        assert!(connect_as_nobody(&path, 65534).await);
        let why = listener.accept().await.expect("accepts").1.expect_err("refused all the same");
        assert!(why.contains("user 65534") && why.contains("neither root"), "{why}");
        open_to_group(&path, 4242).expect("root may");
        assert!(connect_as_nobody(&path, 4242).await && !connect_as_nobody(&path, 0).await);
    }
}
