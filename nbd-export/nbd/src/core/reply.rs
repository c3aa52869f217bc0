//! Replies, written into the connection's output window. Once structured replies are negotiated, those with data are: a
//! READ must be answered so, and so is an error, which can then bring its text. What has nothing to tell stays a simple
//! reply, as the protocol allows: clients take it in with one read of their socket instead of two. With extended headers
//! everything is a chunk.
//!
//! The caller has made sure of room ([`super::limits::REPLY_ROOM_BYTES`] beside data).

use super::errno::Errno;
use super::form::{Form, Tag};
use super::limits::MESSAGE_BYTES_MAX;
use super::status::Descriptor;
use super::window::Window;
use super::wire::{
    CHUNK_HEADER_BYTES, CHUNK_MAGIC, EXTENDED_CHUNK_HEADER_BYTES, EXTENDED_CHUNK_MAGIC, SIMPLE_REPLY_BYTES,
    SIMPLE_REPLY_MAGIC, chunk,
};

fn put_simple(out: &mut Window, errno: u32, cookie: u64) {
    let mut bytes = [0; SIMPLE_REPLY_BYTES];
    bytes[..4].copy_from_slice(&SIMPLE_REPLY_MAGIC.to_be_bytes());
    bytes[4..8].copy_from_slice(&errno.to_be_bytes());
    bytes[8..].copy_from_slice(&cookie.to_be_bytes());
    out.put(&bytes);
}

fn put_chunk(out: &mut Window, form: Form, flags: u16, kind: u16, tag: Tag, len: usize) {
    let mut bytes = [0; EXTENDED_CHUNK_HEADER_BYTES];
    bytes[4..6].copy_from_slice(&flags.to_be_bytes());
    bytes[6..8].copy_from_slice(&kind.to_be_bytes());
    bytes[8..16].copy_from_slice(&tag.cookie.to_be_bytes());
    if form == Form::Extended {
        bytes[..4].copy_from_slice(&EXTENDED_CHUNK_MAGIC.to_be_bytes());
        bytes[16..24].copy_from_slice(&tag.offset.to_be_bytes());
        bytes[24..].copy_from_slice(&(len as u64).to_be_bytes());
        return out.put(&bytes);
    }
    let len = u32::try_from(len).expect("chunks are far below 4 GiB");
    bytes[..4].copy_from_slice(&CHUNK_MAGIC.to_be_bytes());
    bytes[16..20].copy_from_slice(&len.to_be_bytes());
    out.put(&bytes[..CHUNK_HEADER_BYTES]);
}

/// Done, nothing to tell. Not for a READ.
pub fn done(out: &mut Window, form: Form, tag: Tag) {
    match form {
        Form::Extended => put_chunk(out, form, chunk::DONE, chunk::NONE, tag, 0),
        _ => put_simple(out, 0, tag.cookie),
    }
}

/// The whole answer to a READ of nothing.
pub fn no_data(out: &mut Window, form: Form, tag: Tag) {
    if form.has_chunks() {
        put_chunk(out, form, chunk::DONE, chunk::NONE, tag, 0);
    } else {
        put_simple(out, 0, tag.cookie);
    }
}

/// Not done. Ends the reply, also after chunks of data.
pub fn error(out: &mut Window, form: Form, tag: Tag, errno: Errno, message: &str) {
    if !form.has_chunks() {
        return put_simple(out, errno.0, tag.cookie);
    }
    let cut = (0..=MESSAGE_BYTES_MAX.min(message.len()))
        .rev()
        .find(|&at| message.is_char_boundary(at))
        .unwrap_or(0);
    let message = &message.as_bytes()[..cut];
    put_chunk(out, form, chunk::DONE, chunk::ERROR, tag, 6 + message.len());
    out.put(&errno.0.to_be_bytes());
    out.put(&u16::try_from(message.len()).expect("cut to 4 KiB").to_be_bytes());
    out.put(message);
}

/// A part of what a READ gets.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    /// First byte.
    pub offset: u64,
    /// Bytes.
    pub len: usize,
    /// No more of this reply follows.
    pub last: bool,
}

/// Bytes of what [`data_header`] writes.
#[must_use]
pub fn data_header_bytes(form: Form) -> usize {
    match form {
        Form::Simple => SIMPLE_REPLY_BYTES,
        Form::Structured => CHUNK_HEADER_BYTES + 8,
        Form::Extended => EXTENDED_CHUNK_HEADER_BYTES + 8,
    }
}

/// Announces data, which follows. A simple reply has all its data at once.
pub fn data_header(out: &mut Window, form: Form, tag: Tag, part: Part) {
    if form.has_chunks() {
        put_chunk(out, form, part.flags(), chunk::OFFSET_DATA, tag, 8 + part.len);
        out.put(&part.offset.to_be_bytes());
    } else {
        assert!(part.last, "a simple reply cannot be cut");
        put_simple(out, 0, tag.cookie);
    }
}

/// Zeros, in place of data. Not in a simple reply.
pub fn hole(out: &mut Window, form: Form, tag: Tag, part: Part) {
    put_chunk(out, form, part.flags(), chunk::OFFSET_HOLE, tag, 12);
    out.put(&part.offset.to_be_bytes());
    out.put(&u32::try_from(part.len).expect("a part of a READ").to_be_bytes());
}

impl Part {
    fn flags(self) -> u16 {
        if self.last { chunk::DONE } else { 0 }
    }
}

/// The answer to BLOCK_STATUS: extents of each selected context, none of which is empty, in the order of the contexts' numbers. Only
/// ever asked with structured replies negotiated.
pub fn block_status(out: &mut Window, form: Form, tag: Tag, contexts: &[(u32, Vec<Descriptor>)]) {
    for (nth, (id, extents)) in contexts.iter().enumerate() {
        let flags = if nth + 1 == contexts.len() { chunk::DONE } else { 0 };
        if form == Form::Extended {
            put_chunk(out, form, flags, chunk::BLOCK_STATUS_EXT, tag, 8 + 16 * extents.len());
            out.put(&id.to_be_bytes());
            out.put(&u32::try_from(extents.len()).expect("a few thousand").to_be_bytes());
            for extent in extents {
                out.put(&extent.len.to_be_bytes());
                out.put(&u64::from(extent.flags).to_be_bytes());
            }
            continue;
        }
        put_chunk(out, form, flags, chunk::BLOCK_STATUS, tag, 4 + 8 * extents.len());
        out.put(&id.to_be_bytes());
        for extent in extents {
            out.put(&u32::try_from(extent.len).expect("within a request of 32 bits").to_be_bytes());
            out.put(&extent.flags.to_be_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(write: impl FnOnce(&mut Window)) -> Vec<u8> {
        let mut out = Window::new(16384);
        write(&mut out);
        out.filled().to_vec()
    }

    const fn tag(cookie: u64) -> Tag {
        Tag { cookie, offset: 0x7000 }
    }

    #[test]
    fn simple_replies_have_no_text() {
        let bytes = written(|out| error(out, Form::Simple, tag(0x0102), Errno::EIO, "the disk is gone"));
        assert_eq!(bytes, [0x67, 0x44, 0x66, 0x98, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 1, 2]);
        let all = Part { offset: 0, len: 512, last: true };
        let header = written(|out| data_header(out, Form::Simple, tag(1), all));
        assert_eq!(header, written(|out| done(out, Form::Simple, tag(1))));
        assert_eq!(header.len(), data_header_bytes(Form::Simple));
    }

    #[test]
    fn a_read_of_nothing_is_answered_in_the_negotiated_way() {
        let simple = written(|out| no_data(out, Form::Simple, tag(7)));
        assert_eq!(simple, written(|out| done(out, Form::Structured, tag(7))));
        let chunk = [0x66, 0x8e, 0x33, 0xef, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0];
        assert_eq!(written(|out| no_data(out, Form::Structured, tag(7))), chunk);
        let mut chunk = vec![0x6e, 0x8a, 0x27, 0x8c, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7];
        chunk.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0x70, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(written(|out| no_data(out, Form::Extended, tag(7))), chunk);
        assert_eq!(written(|out| done(out, Form::Extended, tag(7))), chunk);
    }

    #[test]
    fn structured_errors_bring_their_text() {
        let bytes = written(|out| error(out, Form::Structured, tag(9), Errno::EINVAL, "why"));
        let mut expected = vec![0x66, 0x8e, 0x33, 0xef, 0, 1, 0x80, 1, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 9];
        expected.extend_from_slice(&[0, 0, 0, 22, 0, 3, b'w', b'h', b'y']);
        assert_eq!(bytes, expected);
    }

    #[test]
    fn long_texts_are_cut_between_characters() {
        let bytes = written(|out| error(out, Form::Structured, tag(9), Errno::EIO, &"ä".repeat(4000)));
        assert_eq!(bytes.len(), CHUNK_HEADER_BYTES + 6 + MESSAGE_BYTES_MAX);
        let odd = format!("x{}", "ä".repeat(4000));
        let bytes = written(|out| error(out, Form::Structured, tag(9), Errno::EIO, &odd));
        assert_eq!(bytes.len(), CHUNK_HEADER_BYTES + 6 + MESSAGE_BYTES_MAX - 1);
    }

    #[test]
    fn data_and_holes_may_come_in_chunks() {
        let part = Part { offset: 65536, len: 512, last: false };
        let bytes = written(|out| data_header(out, Form::Structured, tag(3), part));
        assert_eq!(bytes.len(), data_header_bytes(Form::Structured));
        assert_eq!(bytes[4..8], [0, 0, 0, 1]);
        assert_eq!(bytes[16..], [0, 0, 2, 8, 0, 0, 0, 0, 0, 1, 0, 0]);
        let bytes = written(|out| data_header(out, Form::Extended, tag(3), part));
        assert_eq!(bytes.len(), data_header_bytes(Form::Extended));
        assert_eq!(bytes[24..], [0, 0, 0, 0, 0, 0, 2, 8, 0, 0, 0, 0, 0, 1, 0, 0]);
        let bytes = written(|out| hole(out, Form::Structured, tag(3), Part { last: true, ..part }));
        assert_eq!(bytes[4..8], [0, 1, 0, 2]);
        assert_eq!(bytes[16..], [0, 0, 0, 12, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 2, 0]);
    }

    #[test]
    fn block_status_lists_the_extents_of_each_context() {
        let extents = |flags| vec![Descriptor { len: 4096, flags }];
        let bytes =
            written(|out| block_status(out, Form::Structured, tag(3), &[(1, extents(3)), (2, extents(1))]));
        let (first, second) = bytes.split_at(CHUNK_HEADER_BYTES + 12);
        assert_eq!(first[4..8], [0, 0, 0, 5]);
        assert_eq!(first[16..], [0, 0, 0, 12, 0, 0, 0, 1, 0, 0, 0x10, 0, 0, 0, 0, 3]);
        assert_eq!(second[4..8], [0, 1, 0, 5], "the last one says so");
        assert_eq!(second[16..], [0, 0, 0, 12, 0, 0, 0, 2, 0, 0, 0x10, 0, 0, 0, 0, 1]);
        let long = vec![Descriptor { len: 1 << 40, flags: 3 }];
        let bytes = written(|out| block_status(out, Form::Extended, tag(3), &[(1, long)]));
        assert_eq!(bytes[4..8], [0, 1, 0, 6]);
        let mut expected = vec![0, 0, 0, 0, 0, 0, 0, 24, 0, 0, 0, 1, 0, 0, 0, 1];
        expected.extend_from_slice(&[0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3]);
        assert_eq!(bytes[24..], expected);
    }
}
