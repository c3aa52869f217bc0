//! Who is at the other end of the connection that the current task serves.
//!
//! The peer of a unix socket is a process. The keeper of kernel devices connects on their behalf, and says so in the abstract name of its
//! socket: `csnap-client-since-TIME-UNIQUE-DEVICE`. Exporters of older releases read only the time.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;
use std::sync::Arc;

use csnap_proto::Time;
use csnap_proto::binding::Parting;
use csnap_proto::message::owner::Consumer;
use csnap_transport::procfs::Stat;
use csnap_transport::socket_table::unix_peer_inode;
use csnap_transport::whole;
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::sync::watch;

use super::dead_disk::DeadDisk;
use crate::core::wire::option_reply;
use crate::peer::{ConnectionId, FrontEnd, Peer};

/// The option reply by which a keeper learns that its device must never reconnect. It is NBD's `ERR_PLATFORM`.
pub const REFUSED_FOR_GOOD: u32 = option_reply::ERROR | 4;

pub(super) const NAME_PREFIX: &str = "csnap-client-since-";

/// In place of a device's number: the device is reconnected for as long as the connecting process runs.
const OF_PROCESS: &str = "process";

/// Programs that connect for a client elsewhere, as the kernel shortens their names. Their processes say nothing about that client.
const PROXIES: [&str; 11] = [
    "socat",
    "nc",
    "ncat",
    "ssh",
    "sshd",
    "sshd-session",
    "stunnel",
    "stunnel4",
    "haproxy",
    "nginx",
    "systemd-socket-",
];

/// `USER_HZ` is 100.
const MICROS_PER_TICK: u64 = 10_000;

tokio::task_local! {
    static CLIENT: Arc<Client>;
}

/// The client of one connection.
#[derive(Debug, Default)]
pub struct Client {
    /// What the kernel says of the client.
    pub peer: Peer,
    state: Mutex<State>,
}

/// The table that lists the connections of guests and tools.
pub trait Connections: std::fmt::Debug + Send + Sync {
    /// The exporter closes the connection so that its guest reconnects.
    fn expect_reconnection(&self, connection: ConnectionId);

    /// Removes a connection that has ended.
    fn forget(&self, connection: ConnectionId);
}

/// Keeps a connection in its table until it is dropped.
#[derive(Debug)]
pub struct Ticket {
    /// The connection's id in the table.
    pub connection: ConnectionId,
    /// Becomes true when the guest loses its disk to another.
    pub is_expelled: watch::Receiver<bool>,
    /// The table that lists the connection.
    pub table: Arc<dyn Connections>,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.table.forget(self.connection);
    }
}

/// What changes during a connection.
#[derive(Debug, Default)]
pub struct State {
    /// Set while the connection is in a table.
    pub ticket: Option<Ticket>,

    /// How the connection ended.
    pub parting: Parting,
    /// Trying again will not help.
    pub is_refused_for_good: bool,
    /// Served in place of the refusal.
    pub dead_disk: Option<DeadDisk>,
}

impl Client {
    /// Identifies the peer of a unix socket.
    pub fn of_socket(socket: &tokio::net::UnixStream, front_end: FrontEnd) -> Self {
        let mut client = Peer { front_end, ..Peer::default() };
        if let Some(pid) = socket.peer_cred().ok().and_then(|peer| peer.pid()).filter(|pid| *pid > 0) {
            let Stat { program, started, .. } =
                Stat::of(pid.cast_unsigned()).ok().flatten().unwrap_or_default();
            let process = Consumer::Process { pid: pid.cast_unsigned(), started };
            client.consumer = (!PROXIES.contains(&&*program)).then_some(process);
            (client.program, client.since) = (program, Time(started.saturating_mul(MICROS_PER_TICK)));
        }
        let address = socket.peer_addr().ok().map(SocketAddr::from);
        let name = address.as_ref().and_then(|address| str::from_utf8(address.as_abstract_name()?).ok());
        let mut stated = name.and_then(|name| name.strip_prefix(NAME_PREFIX)).unwrap_or_default().split('-');
        client.since = stated.next().and_then(|since| since.parse().ok()).map_or(client.since, Time);
        if let Some(device) = stated.nth(1) {
            client.front_end = FrontEnd::KernelDevice;
            client.consumer = device.parse().ok().map(Consumer::Device).or(client.consumer);
        }
        if client.front_end == FrontEnd::Nbd && client.consumer.is_some() {
            client.socket = unix_peer_inode(socket);
        }
        Self { peer: client, state: Mutex::default() }
    }

    /// Outside [`Self::scope`], nothing is known of the client.
    pub fn current() -> Arc<Self> {
        CLIENT.try_get().unwrap_or_default()
    }

    /// Runs `serving` with this client as [`Self::current`].
    pub fn scope<F: Future>(self: Arc<Self>, serving: F) -> impl Future<Output = F::Output> {
        CLIENT.scope(self, serving)
    }

    /// As [`Self::scope`], for code that does not wait.
    pub fn sync_scope<T>(self: Arc<Self>, serving: impl FnOnce() -> T) -> T {
        CLIENT.sync_scope(self, serving)
    }

    /// Locks the connection's state.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn expect_reconnection(&self) {
        self.state().ticket.iter().for_each(|ticket| ticket.table.expect_reconnection(ticket.connection));
    }

    /// The connection is over, and its export is about to be released.
    pub fn on_parting(&self, parting: Parting) {
        let mut state = self.state();
        state.parting = parting;
        state.ticket.take_if(|_| parting == Parting::Interrupted);
    }

    /// Returns when the guest has lost its disk to another. The connection must then be dropped without further answers.
    pub async fn expelled(&self) {
        let flag = self.state().ticket.as_ref().map(|ticket| ticket.is_expelled.clone());
        if let Some(mut flag) = flag
            && flag.wait_for(|is_expelled| *is_expelled).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}

/// `None` for a consumer that this host cannot see. In doubt, a local one counts as running.
pub fn is_running(consumer: &Consumer) -> Option<bool> {
    match *consumer {
        Consumer::Process { pid, started } => Some(match Stat::of(pid).ok().flatten() {
            Some(now) => !now.has_ended && (now.started == started || started == 0),
            None => {
                Pid::from_raw(pid.cast_signed()).is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH))
            }
        }),
        Consumer::Device(number) => Some(is_connected(number).unwrap_or(true)),
        Consumer::Named(_) | Consumer::Anonymous => None,
    }
}

/// The kernel stores csnap's record of each device, which includes its number.
fn is_connected(number: u64) -> io::Result<bool> {
    for device in std::fs::read_dir("/sys/block")? {
        match whole::file(device?.path().join("backend")) {
            Ok(record) if String::from_utf8_lossy(&record).contains(&number.to_string()) => return Ok(true),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(false)
}

/// Connects to an exporter for a kernel device that has existed `since` then. A mere look at the export has no `number`.
pub fn connect_for_device(path: &Path, since: Time, number: Option<u64>) -> io::Result<UnixStream> {
    connect(
        path,
        since,
        &format!("-{}", number.map_or_else(|| OF_PROCESS.to_owned(), |number| number.to_string())),
    )
}

pub(super) fn connect(path: &Path, since: Time, device: &str) -> io::Result<UnixStream> {
    let unique = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(format!("\0{NAME_PREFIX}{}-{unique:x}{device}", since.0))?)?;
    socket.connect(&SockAddr::unix(path)?)?;
    Ok(socket.into())
}
