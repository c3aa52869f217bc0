//! Messages on the socket. The crate `vhost` has their types; its own server blocks, and cannot pass to another process.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};

use csnap_transport::descriptors;
use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::UnixStream;
use vhost::vhost_user::message::{MAX_MSG_SIZE, VhostUserHeaderFlag};
use vm_memory::ByteValued;

use crate::disk::{Error, Result, require};

const VERSION: u32 = 1;
/// One message of the vhost-user protocol.
#[derive(Debug)]
pub struct Message {
    /// The request's number.
    pub code: u32,
    /// What follows the header.
    pub body: Vec<u8>,
    /// The descriptors that came with it.
    pub files: Vec<OwnedFd>,
}

impl Message {
    /// The value that begins at an offset of the body.
    pub(crate) fn field<T: ByteValued>(&self, at: usize) -> Result<T> {
        let (mut value, bytes) = (T::zeroed(), self.body.get(at..at + size_of::<T>()));
        value.as_mut_slice().copy_from_slice(bytes.ok_or(Error::Violation("a message is too short"))?);
        Ok(value)
    }

    pub(crate) fn file(&self, nth: usize) -> Result<&OwnedFd> {
        self.files.get(nth).ok_or(Error::Violation("a message lacks its file descriptor"))
    }

    /// Waits for the next message, and returns its code without taking it from the socket. At the end of the stream, the code is 0.
    pub(crate) async fn peek(socket: &UnixStream) -> Result<u32> {
        let mut code = [0; 4];
        socket.async_io(Interest::READABLE, || Ok(recv(socket, &mut code[..], RecvFlags::PEEK)?)).await?;
        Ok(u32::from_ne_bytes(code))
    }

    /// The next message, and whether its sender wants an acknowledgement. `None` if none has begun to arrive.
    pub(crate) async fn receive(socket: &mut UnixStream) -> Result<Option<(Self, bool)>> {
        let mut header = [[0; 4]; 3];
        let (count, files) =
            match socket.try_io(Interest::READABLE, || receive_files(socket, header.as_flattened_mut())) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                received => received?,
            };
        socket.read_exact(&mut header.as_flattened_mut()[count..]).await?;
        let [code, flags, length] = header.map(u32::from_ne_bytes);
        let version = flags & VhostUserHeaderFlag::VERSION.bits();
        require(
            version == VERSION && length as usize <= MAX_MSG_SIZE,
            "the client does not speak vhost-user",
        )?;
        let mut body = vec![0; length as usize];
        socket.read_exact(&mut body).await?;
        Ok(Some((Self { code, body, files }, flags & VhostUserHeaderFlag::NEED_REPLY.bits() != 0)))
    }

    /// Never waits: a peer that reads its messages leaves room for one.
    pub(crate) fn send(&self, socket: impl AsFd, flags: VhostUserHeaderFlag) -> Result<()> {
        let length = u32::try_from(self.body.len()).expect("messages are bounded");
        let header = [self.code, VERSION | flags.bits(), length].map(u32::to_ne_bytes);
        let (bytes, files) = (
            [header.as_flattened(), &self.body].concat(),
            Vec::from_iter(self.files.iter().map(AsFd::as_fd)),
        );
        require(
            descriptors::send(socket, &bytes, &files)? == bytes.len(),
            "the hypervisor does not read its messages",
        )
    }
}

fn receive_files(socket: &UnixStream, into: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let received = descriptors::receive(socket, into)?;
    if received.is_incomplete {
        return Err(io::Error::other("a file descriptor did not arrive; check the limit on open files"));
    }
    Ok((received.bytes, received.descriptors))
}
