//! Connects one device, reconnects it whenever its exporter has restarted, and tells it when its volume has grown.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use csnap_admin::fail;
use csnap_proto::Time;
use csnap_transport::os;
use csnap_transport::whole;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{Shutdown, shutdown};

use super::kernel::{Device, Kept, Record};
use super::negotiate::{self, Export};
use super::netlink::{Connect, Driver};
use super::remote::Remote;
use super::shape::DeviceShape;

/// How long the kernel keeps requests without a connection. A background process may be killed for good, so its device gives up after an
/// hour. The service is restarted, so no outage need ever become an error.
const PROCESS_DEAD_SECONDS: u64 = 3600;
const SERVICE_DEAD_SECONDS: u64 = 365 * 86_400;

/// Since Linux 6.11, a resize waits for the device's requests while it holds the lock that every device needs to reconnect. If the exporter
/// dies just then, only these timeouts end the deadlock.
const RESIZING_REQUEST_SECONDS: u64 = 60;
const RESIZING_DEAD_SECONDS: u64 = 5;

/// How often the kernel looks whether a request was lost with its connection, and sends it again, milliseconds. With several
/// connections it does so with every request that is so old, so there it keeps its own 30 s.
const LOST_AFTER_MS: &str = "5000";
const LOST_AMONG_SEVERAL_AFTER_MS: &str = "30000";

/// Between looks whether the device is still connected.
const LOOK_EVERY: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };

/// Between attempts to reach the exporter. The kernel notices a socket that is shut down well within it.
const RETRY_EVERY: Duration = Duration::from_millis(100);

/// The kernel does not say whether it took a new socket, and passes over one that comes before it has noticed that the old one is dead.
/// Where requests wait for so long after a change, there is another one; so many at a time.
const WAITS_AFTER_CHANGE: Duration = Duration::from_secs(2);
const SPARES_MAX: usize = 3;

/// Between looks at the size: NBD has no way to tell of it.
const SIZE_EVERY: Duration = Duration::from_secs(5);

/// While somebody else has the name of what the device was connected to.
const STRANGER_PAUSE: Duration = Duration::from_secs(5);

/// How long a device that nobody uses may be looked at by others, as udev does when it comes.
const IDLE_WITHIN: Duration = Duration::from_secs(5);

/// What the owner of a keeper learns.
pub(crate) trait Owner {
    /// Why requests wait or fail; `None` when the device is connected again.
    fn report(&self, _trouble: Option<Trouble>) {}
}

#[derive(Debug, PartialEq, derive_more::Display)]
pub(crate) enum Trouble {
    #[display("requests wait: {_0}")]
    Waits(String),
    #[display("{GIVEN_UP}")]
    GivenUp,
}

pub(crate) const GIVEN_UP: &str = "requests fail: the device was disconnected, or its volume lost writes, or was taken or shrunk while this node was away; unmount and detach it";

pub(crate) fn check_free(device: Option<Device>) -> anyhow::Result<()> {
    Driver::open()?;
    if let Some(device) = device.filter(|device| device.is_connected()) {
        let by = device.keeper().map(|kept| format!(" to {}", kept.uri())).unwrap_or_default();
        fail!(Busy, "{} is already connected{by}", device.path().display());
    }
    Ok(())
}

pub(crate) fn connect_all(remote: &Remote, connections: u8) -> anyhow::Result<(Vec<OwnedFd>, Export)> {
    let (first, export) = negotiate::connect(remote)?;
    let mut sockets = vec![first];
    for _ in 1..connections {
        ensure!(export.takes_several(), "{remote} supports only one connection; omit --connections");
        let (socket, again) = negotiate::connect(remote)?;
        ensure!(again.replaces(&export), "{remote} changed while connecting; try again");
        sockets.push(socket);
    }
    Ok((sockets, export))
}

#[allow(clippy::disallowed_methods, reason = "others take real time")]
fn connect_idle(driver: &mut Driver, connect: &Connect<'_>) -> std::io::Result<u32> {
    let began = Instant::now();
    loop {
        match driver.connect(connect) {
            Err(error)
                if Errno::from_io_error(&error) == Some(Errno::BUSY) && began.elapsed() < IDLE_WITHIN =>
            {
                std::thread::sleep(RETRY_EVERY);
            }
            connected => return connected,
        }
    }
}

/// Of a device that is connected.
pub(crate) struct Keeper {
    remote: Remote,
    pub(crate) device: Device,
    backend: String,
    /// What it was connected to at first, with the size that the device has.
    export: Export,
    driver: Driver,
    connections: usize,
    dead_seconds: u64,
    /// When the device was first connected.
    since: Time,
    /// Those that the kernel was offered. After an adoption, it may still use an earlier process's instead.
    sockets: Vec<OwnedFd>,
}

impl Keeper {
    /// Connects the given device, or a free one.
    pub(crate) fn connect(
        wanted: Option<Device>,
        kept: &Kept,
        shape: DeviceShape,
        (sockets, export): (Vec<OwnedFd>, Export),
    ) -> anyhow::Result<Self> {
        let (mut driver, backend, connections) = (Driver::open()?, kept.to_backend()?, sockets.len());
        let remote = kept.uri().parse::<Remote>().map_err(anyhow::Error::msg)?.for_device(Some(kept.nonce()));
        let since = os::now();
        let connect = Connect {
            index: wanted.map(|device| device.0),
            size_bytes: export.size_bytes,
            block_bytes: shape.block_size.max(export.block_bytes_min).into(),
            server_flags: export.flags.into(),
            dead_seconds: if matches!(kept, Kept::ByService(_)) {
                SERVICE_DEAD_SECONDS
            } else {
                PROCESS_DEAD_SECONDS
            },
            backend: &backend,
            sockets: &sockets,
        };
        // The kernel chooses no open device. These would show the new volume to the user of an earlier one.
        let stale =
            Device::bound().into_iter().filter(|(device, _)| wanted.is_none() && !device.is_connected());
        let _passed_over: Vec<_> = stale.map(|(device, _)| std::fs::File::open(device.path())).collect();
        let device = connect_idle(&mut driver, &connect).map(Device).with_context(|| {
            format!("cannot connect {}", wanted.map_or_else(|| "a device".into(), Device::path).display())
        })?;
        let dead_seconds = connect.dead_seconds;
        let mut keeper =
            Self { dead_seconds, since, remote, device, backend, export, driver, connections, sockets };
        if !keeper.is_ours() {
            let _ = keeper.driver.disconnect(device.0);
            bail!("{} needs Linux 5.14 or later", device.path().display());
        }
        // The flag of an earlier volume's read-only pod. A read-only export has another, which this does not clear.
        if device.attribute("ro").as_deref() == Some("1") {
            let _ = whole::output_blocking(
                std::process::Command::new("blockdev").arg("--setrw").arg(device.path()),
            );
        }
        keeper.settle();
        Ok(keeper)
    }

    /// Takes over a device of an earlier process. Its connections are not disturbed.
    pub(crate) fn adopt(device: Device, record: &Record) -> anyhow::Result<Self> {
        let mut export = record.export.clone();
        export.size_bytes = export.size_bytes.max(device.size_bytes());
        Ok(Self {
            remote: record.uri.parse::<Remote>().map_err(anyhow::Error::msg)?.for_device(Some(record.nonce)),
            device,
            backend: device.attribute("backend").context("the device was disconnected")?,
            export,
            driver: Driver::open()?,
            connections: record.shape.connections.into(),
            dead_seconds: SERVICE_DEAD_SECONDS,
            since: Time(record.since_micros),
            sockets: Vec::new(),
        })
    }

    /// Runs until the device is disconnected.
    #[allow(clippy::disallowed_methods, reason = "exporters take real time")]
    pub(crate) fn stay(mut self, owner: &impl Owner) {
        // An earlier process was killed during a resize.
        if self.device.attribute("queue/io_timeout") == Some((RESIZING_REQUEST_SECONDS * 1000).to_string()) {
            let _ = self.driver.set_timeouts(self.device.0, &self.backend, 0, self.dead_seconds);
        }
        let connections = self.connections;
        let (mut owed, mut changed, mut sized) = (connections - self.sockets.len(), None, Instant::now());
        while self.is_ours() {
            let dead = forget_dead(&mut self.sockets);
            if dead > 0 {
                (owed, changed) = (connections.min(owed + dead), Some(Instant::now()));
                std::thread::sleep(RETRY_EVERY);
            }
            if changed.is_some_and(|at: Instant| at.elapsed() > WAITS_AFTER_CHANGE) {
                if connections > 1 {
                    owed = owed
                        .max((self.sockets.len() < connections + SPARES_MAX && self.has_requests()).into());
                } else if let Some(socket) = self.sockets.first() {
                    // The kernel ignores it unless its only socket is dead. With several, it could come to use this one twice.
                    let _ = self.driver.reconnect(self.device.0, &self.backend, socket);
                    changed = Some(Instant::now());
                }
            }
            while owed > 0 && self.is_ours() {
                match self.offer() {
                    Ok(true) => owner.report(None),
                    Ok(false) => return self.give_up(owner),
                    Err(error) => {
                        owner.report(Some(Trouble::Waits(format!("{error:#}"))));
                        break;
                    }
                }
                (owed, changed) = (owed - 1, Some(Instant::now()));
            }
            if owed == 0 && self.export.may_grow() && sized.elapsed() > SIZE_EVERY {
                let _ = self.follow_growth(); // Tried again next time.
                sized = Instant::now();
            }
        }
    }

    /// After a connect or a resize. On a thread of its own, because some kernels first wait for the device's requests, and those may need a reconnection.
    fn settle(&self) {
        let lost_after = if self.connections == 1 { LOST_AFTER_MS } else { LOST_AMONG_SEVERAL_AFTER_MS };
        let file = format!("/sys/block/nbd{}/queue/io_timeout", self.device.0);
        let path = self.device.path();
        std::thread::spawn(move || {
            // A kernel that does not take it looks every 30 s.
            let _ = std::fs::write(file, lost_after);
            // The first open reads the partition table. Without udev, that would make a detach wait for an exporter.
            let _ = std::fs::File::open(path);
        });
    }

    /// Makes all requests fail, because the kernel's caches are stale.
    fn give_up(mut self, owner: &impl Owner) {
        if self.is_ours() {
            owner.report(Some(Trouble::GivenUp));
            let _ = self.driver.disconnect(self.device.0); // It gets no new connection either way.
        }
    }

    fn follow_growth(&mut self) -> anyhow::Result<()> {
        let has_grown = |now: &Export| now.size_bytes > self.export.size_bytes && now.replaces(&self.export);
        if !has_grown(&negotiate::look(&self.remote)?) {
            return Ok(());
        }
        // What an exporter tells one who attaches, it serves on all connections.
        let (socket, now) = negotiate::connect(&self.remote)?;
        if has_grown(&now) && self.is_flowing() && !self.sockets.iter().chain([&socket]).any(is_closed) {
            let Self { driver, device: Device(index), backend, .. } = self;
            driver.set_timeouts(*index, backend, RESIZING_REQUEST_SECONDS, RESIZING_DEAD_SECONDS)?;
            let resized = driver.resize(*index, backend, now.size_bytes);
            driver.set_timeouts(*index, backend, 0, self.dead_seconds).and(resized)?;
            self.export.size_bytes = now.size_bytes;
            self.settle();
        }
        Ok(())
    }

    /// Whether the device's requests would drain at once: it has none, or completes more of each kind in a moment than are under way.
    fn is_flowing(&self) -> bool {
        let numbers = |name| -> Vec<u64> {
            self.device.attribute(name).unwrap_or_default().split_whitespace().flat_map(str::parse).collect()
        };
        let completed = || numbers("stat").into_iter().step_by(4).take(2);
        let before = completed();
        for _ in 0..100 {
            if !self.has_requests() {
                return true;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        completed()
            .zip(before)
            .zip(numbers("inflight"))
            .all(|((now, before), waiting)| now.wrapping_sub(before) >= waiting)
    }

    fn is_ours(&self) -> bool {
        self.device.is_connected() && self.device.attribute("backend").as_ref() == Some(&self.backend)
    }

    /// Whether requests are under way.
    fn has_requests(&self) -> bool {
        self.device
            .attribute("inflight")
            .is_some_and(|counts| counts.split_whitespace().any(|count| count != "0"))
    }

    /// Gives the kernel a new socket, if the export is there and still the same one, by whatever version it is served.
    /// `false` if the device must never have one again.
    fn offer(&mut self) -> anyhow::Result<bool> {
        let connected = negotiate::reconnect(&self.remote, self.since);
        let has_lost = connected.as_ref().is_err_and(anyhow::Error::is::<negotiate::RefusedForGood>);
        if has_lost {
            return Ok(false);
        }
        let (socket, export) = connected?;
        // The kernel may have cached data that was cut off.
        if export.may_grow()
            && export.is_same_volume(&self.export)
            && export.size_bytes < self.export.size_bytes
        {
            return Ok(false);
        }
        if !export.replaces(&self.export) {
            if export.is_same_volume(&self.export) {
                drop(socket)
            } else {
                negotiate::decline(socket)
            }
            std::thread::sleep(STRANGER_PAUSE);
            bail!("{} is another volume now", self.remote.export);
        }
        match self.driver.reconnect(self.device.0, &self.backend, &socket) {
            // Another program has disconnected the device, and it is still open.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => return Ok(false),
            offered => offered.context("cannot reconnect")?,
        }
        self.sockets.push(socket);
        Ok(true)
    }
}

fn is_closed(socket: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default())) != Ok(0)
}

/// Waits a moment for the end of a connection; how many ended.
fn forget_dead(sockets: &mut Vec<OwnedFd>) -> usize {
    // Errors and the end of both directions are told unasked.
    let mut looks: Vec<PollFd> = sockets.iter().map(|socket| PollFd::new(socket, PollFlags::RDHUP)).collect();
    if poll(&mut looks, Some(&LOOK_EVERY)).is_err() {
        std::thread::sleep(RETRY_EVERY);
    }
    let mut is_dead = looks.iter().map(|look| !look.revents().is_empty()).collect::<Vec<_>>().into_iter();
    let before = sockets.len();
    sockets.retain(|socket| {
        let is_dead = is_dead.next().unwrap_or(false);
        if is_dead {
            // The kernel, too, is to know.
            let _ = shutdown(socket, Shutdown::Both);
        }
        !is_dead
    });
    before - sockets.len()
}
