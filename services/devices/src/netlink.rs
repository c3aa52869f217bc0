//! The kernel's NBD driver, by generic netlink: `linux/nbd-netlink.h`.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use anyhow::{Context, bail};
use csnap_transport::netlink::{self, NESTED, attribute, find};
use rustix::net::netlink::GENERIC;

/// `GENL_ID_CTRL`, whom one asks for the driver's own number.
const CONTROL: u16 = 0x10;
const CONTROL_GET_FAMILY: u8 = 3;
const CONTROL_FAMILY_ID: u16 = 1;
const CONTROL_FAMILY_NAME: u16 = 2;

const CONNECT: u8 = 1;
const DISCONNECT: u8 = 2;
const RECONFIGURE: u8 = 3;

const INDEX: u16 = 1;
const SIZE_BYTES: u16 = 2;
const BLOCK_SIZE_BYTES: u16 = 3;
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const SOCKETS: u16 = 7;
const DEAD_CONN_TIMEOUT: u16 = 8;
const BACKEND_IDENTIFIER: u16 = 10;
/// Within `SOCKETS`, and within each of those.
const SOCKET_ITEM: u16 = 1;
const SOCKET_FD: u16 = 1;

/// `struct genlmsghdr`
const COMMAND_BYTES: usize = 4;

/// What a device is to be.
#[derive(Debug)]
pub(crate) struct Connect<'a> {
    /// `None` lets the kernel choose an unused device, or add one.
    pub(crate) index: Option<u32>,
    pub(crate) size_bytes: u64,
    pub(crate) block_bytes: u64,
    pub(crate) server_flags: u64,
    /// How long requests wait for a new socket when this one is dead, seconds.
    pub(crate) dead_seconds: u64,
    /// Text that the kernel keeps beside the device.
    pub(crate) backend: &'a str,
    pub(crate) sockets: &'a [OwnedFd],
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Driver {
    family: u16,
}

impl Driver {
    pub(crate) fn open() -> anyhow::Result<Self> {
        let mut driver = Self { family: CONTROL };
        let name = text(CONTROL_FAMILY_NAME, "nbd");
        let told = match driver.ask(CONTROL_GET_FAMILY, &name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                bail!("this kernel has no NBD driver loaded; try modprobe nbd")
            }
            told => told.context("cannot query the kernel's NBD driver")?,
        };
        let id = find(&told, CONTROL_FAMILY_ID).and_then(|id| id.try_into().ok());
        driver.family =
            u16::from_ne_bytes(id.context("the kernel did not report the netlink family of its NBD driver")?);
        Ok(driver)
    }

    /// Returns the device's number.
    pub(crate) fn connect(&mut self, device: &Connect<'_>) -> io::Result<u32> {
        let Connect { index, size_bytes, block_bytes, server_flags, dead_seconds, backend, sockets } = device;
        let attributes = [
            index.map(|index| number(INDEX, index)).unwrap_or_default(),
            long(SIZE_BYTES, *size_bytes),
            long(BLOCK_SIZE_BYTES, *block_bytes),
            long(SERVER_FLAGS, *server_flags),
            long(DEAD_CONN_TIMEOUT, *dead_seconds),
            text(BACKEND_IDENTIFIER, backend),
            connections(sockets),
        ];
        let told = self.ask(CONNECT, &attributes.concat())?;
        let chosen = find(&told, INDEX).and_then(|index| index.try_into().ok()).map(u32::from_ne_bytes);
        chosen.or(*index).ok_or_else(|| io::Error::other("the kernel did not name the device"))
    }

    /// Gives a device a new socket in place of a dead one. The kernel does not say whether it took it.
    pub(crate) fn reconnect(&mut self, index: u32, backend: &str, socket: &OwnedFd) -> io::Result<()> {
        let attributes = [
            number(INDEX, index),
            text(BACKEND_IDENTIFIER, backend),
            connections(std::slice::from_ref(socket)),
        ];
        self.ask(RECONFIGURE, &attributes.concat()).map(drop)
    }

    /// Gives a device another size while it is in use.
    pub(crate) fn resize(&mut self, index: u32, backend: &str, size_bytes: u64) -> io::Result<()> {
        let attributes =
            [number(INDEX, index), text(BACKEND_IDENTIFIER, backend), long(SIZE_BYTES, size_bytes)];
        self.ask(RECONFIGURE, &attributes.concat()).map(drop)
    }

    /// Changes [`Connect::dead_seconds`], and after how long a request ends its connection; 0 is never. This resets `io_timeout`.
    pub(crate) fn set_timeouts(
        &mut self,
        index: u32,
        backend: &str,
        request_seconds: u64,
        dead_seconds: u64,
    ) -> io::Result<()> {
        let attributes = [
            number(INDEX, index),
            text(BACKEND_IDENTIFIER, backend),
            long(TIMEOUT, request_seconds),
            long(DEAD_CONN_TIMEOUT, dead_seconds),
        ];
        self.ask(RECONFIGURE, &attributes.concat()).map(drop)
    }

    pub(crate) fn disconnect(&mut self, index: u32) -> io::Result<()> {
        self.ask(DISCONNECT, &number(INDEX, index)).map(drop)
    }

    /// Sends a command; the attributes of the answer.
    fn ask(&mut self, command: u8, attributes: &[u8]) -> io::Result<Vec<u8>> {
        let reply = netlink::request(GENERIC, self.family, &[&[command, 1, 0, 0], attributes].concat())?;
        Ok(reply.get(COMMAND_BYTES..).unwrap_or_default().to_vec())
    }
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_ne_bytes())
}

fn long(kind: u16, value: u64) -> Vec<u8> {
    attribute(kind, &value.to_ne_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}

fn connections(sockets: &[OwnedFd]) -> Vec<u8> {
    let item = |socket: &OwnedFd| {
        let descriptor = u32::try_from(socket.as_raw_fd()).expect("open ones are positive");
        attribute(SOCKET_ITEM | NESTED, &number(SOCKET_FD, descriptor))
    };
    attribute(SOCKETS | NESTED, &sockets.iter().flat_map(item).collect::<Vec<_>>())
}
