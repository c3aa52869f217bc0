//! Requests to the kernel over `netlink(7)`. Not part of the API.
//!
//! A message is a header and a body. Most bodies end in attributes: a length, a kind and a value each, in the machine's byte order.

use std::io;

use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};

/// In an attribute's kind: the value consists of attributes.
pub const NESTED: u16 = 1 << 15;

/// Constants of `linux/netlink.h`.
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const HEADER_BYTES: usize = 16;

/// `NLMSG_GOODSIZE` is at most this.
const REPLY_BYTES_MAX: usize = 8 << 10;

/// Sends one message, and returns the body of the reply, which may be empty. The kernel does the work within the call that sends.
///
/// # Errors
/// Those of the socket, and the kernel's refusal.
pub fn request(protocol: Protocol, kind: u16, body: &[u8]) -> io::Result<Vec<u8>> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(protocol))?;
    let length = u32::try_from(HEADER_BYTES + body.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let flags = NLM_F_REQUEST | NLM_F_ACK;
    let message = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], body];
    send(&socket, &message.concat(), SendFlags::empty())?;
    let (mut reply, mut buffer) = (Vec::new(), [0; REPLY_BYTES_MAX]);
    loop {
        let (length, _) = recv(&socket, &mut buffer, RecvFlags::DONTWAIT)?;
        let mut rest = &buffer[..length];
        while let Some((kind, body, after)) = next_message(rest) {
            match body.first_chunk().filter(|_| kind == NLMSG_ERROR).map(|code| i32::from_ne_bytes(*code)) {
                Some(0) => return Ok(reply),
                Some(code) => return Err(io::Error::from_raw_os_error(-code)),
                None => (reply, rest) = (body.to_vec(), after),
            }
        }
    }
}

/// The kind and the body of the first message, and what follows it.
fn next_message(bytes: &[u8]) -> Option<(u16, &[u8], &[u8])> {
    let [a, b, c, d, e, f, ..] = *bytes.first_chunk::<HEADER_BYTES>()?;
    let length = usize::try_from(u32::from_ne_bytes([a, b, c, d])).ok()?;
    let body = bytes.get(HEADER_BYTES..length)?;
    Some((u16::from_ne_bytes([e, f]), body, bytes.get(length.next_multiple_of(4)..).unwrap_or_default()))
}

/// The value of the first attribute of a kind.
#[must_use]
pub fn find(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let [a, b, c, d] = *attributes.first_chunk()?;
        let (length, kind) = (usize::from(u16::from_ne_bytes([a, b])), u16::from_ne_bytes([c, d]));
        let value = attributes.get(4..length)?;
        if kind & !NESTED == wanted {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

/// Encodes an attribute, whose value must be shorter than 64 KiB.
#[must_use]
pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).expect("the caller bounds the value");
    let mut bytes = [length, kind].map(u16::to_ne_bytes).concat();
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_found_where_they_were_put() {
        let all = [attribute(10, b"odd"), attribute(1 | NESTED, &[7; 4]), attribute(2, &[9; 8])].concat();
        assert_eq!(all.len() % 4, 0);
        assert_eq!(
            [10, 1, 2, 7].map(|kind| find(&all, kind)),
            [Some(&b"odd"[..]), Some(&[7; 4]), Some(&[9; 8]), None]
        );
        for length in 0..all.len() {
            assert_eq!(find(&all[..length], 2), None);
        }
    }
}
