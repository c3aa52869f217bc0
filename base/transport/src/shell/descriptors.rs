//! Passes file descriptors over a unix socket, beside the first bytes of a message.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};

/// The most descriptors in one message, which is the limit of vhost-user.
const DESCRIPTORS_MAX: usize = 32;

/// Sends without blocking, and returns how many bytes were sent. The descriptors travel with the first byte.
///
/// # Errors
/// Those of `sendmsg(2)`.
pub fn send(socket: impl AsFd, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    assert!(
        descriptors.is_empty() || ancillary.push(SendAncillaryMessage::ScmRights(descriptors)),
        "too many descriptors"
    );
    Ok(rustix::net::sendmsg(
        socket,
        &[IoSlice::new(bytes)],
        &mut ancillary,
        SendFlags::NOSIGNAL | SendFlags::DONTWAIT,
    )?)
}

/// The result of [`receive`].
#[derive(Debug)]
pub struct Received {
    /// How many bytes were read.
    pub bytes: usize,
    /// The descriptors that came with those bytes.
    pub descriptors: Vec<OwnedFd>,
    /// The kernel has dropped descriptors, usually because this process has too many open files.
    pub is_incomplete: bool,
}

/// Reads once from the socket.
///
/// # Errors
/// Those of `recvmsg(2)`.
pub fn receive(socket: impl AsFd, into: &mut [u8]) -> io::Result<Received> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let (mut ancillary, mut descriptors) = (RecvAncillaryBuffer::new(&mut space), Vec::new());
    let received =
        rustix::net::recvmsg(socket, &mut [IoSliceMut::new(into)], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(more) = message {
            descriptors.extend(more);
        }
    }
    Ok(Received {
        bytes: received.bytes,
        descriptors,
        is_incomplete: received.flags.contains(ReturnFlags::CTRUNC),
    })
}
