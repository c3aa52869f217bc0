//! Frames on a connection to a store, without I/O. Integers are little-endian, and messages are in postcard.
//!
//! - Version 1: a length of four bytes, and the message.
//! - From version 2 on: a length of four bytes, a CRC-32C of the length and the body, and a body of at most [`BODY_BYTES_MAX`]. The length's
//!   top bit says that the message goes on in the next frame.
//!
//! Each side's first message is a *greeting*. It is framed as in version 1, and ends with the newest version that the sender speaks
//! and a CRC-32C. Version 1 ignores that end, and sends none.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::payload;

/// The newest version of the protocols of stores.
pub const VERSION_NEWEST: u8 = 3;

/// As for all messages between daemons.
pub const BODY_BYTES_MAX: usize = 1 << 20;

const CONTINUES: u32 = 1 << 31;

/// A buffer that has grown beyond this is replaced once it is used up.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// The room that a read gets beyond the end of the present frame, and the size of a new buffer.
const SPARE_BYTES_MIN: usize = 8 << 10;
const BUFFER_BYTES_MIN: usize = 64 << 10;

/// Why a connection is of no more use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages say it")]
pub enum FrameError {
    #[error("a message is too long; the peer is not a csnap store, or uses TLS")]
    TooLong,
    #[error("a frame has a wrong checksum")]
    Checksum,
    #[error("a message is malformed")]
    Malformed,
}

/// Appends a message, framed as in version 1.
pub fn encode(message: &impl Serialize, frames: &mut Vec<u8>) {
    let start = frames.len();
    frames.extend([0; 4]);
    postcard::to_io(message, &mut *frames).expect("writing to memory does not fail");
    let len = u32::try_from(frames.len() - start - 4).expect("messages are bounded");
    frames[start..start + 4].copy_from_slice(&len.to_le_bytes());
}

/// The frames of version 2 for what [`encode`] has made.
#[must_use]
pub fn with_checksums(mut frames: &[u8]) -> Vec<u8> {
    let mut checked = Vec::with_capacity(frames.len() + frames.len() / 8);
    while !frames.is_empty() {
        let len = frames.get_u32_le() as usize;
        for start in (0..len.max(1)).step_by(BODY_BYTES_MAX) {
            let body = &frames[start..len.min(start + BODY_BYTES_MAX)];
            let word = u32::try_from(body.len()).expect("it is bounded")
                | if start + body.len() < len { CONTINUES } else { 0 };
            checked.put_u32_le(word);
            checked.put_u32_le(sum_of(word, body));
            checked.extend_from_slice(body);
        }
        frames.advance(len);
    }
    checked
}

fn sum_of(word: u32, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&word.to_le_bytes()), body)
}

/// Messages that are ready to be sent. Long guest data is not copied into them.
#[derive(Debug)]
pub struct Frames {
    has_checksums: bool,
    /// All but the payloads.
    bytes: Vec<u8>,
    /// Each with the place in `bytes` before which it goes.
    payloads: Vec<(usize, Bytes)>,
}

impl Frames {
    /// For a connection with this version.
    #[must_use]
    pub fn new(version: u8) -> Self {
        Self { has_checksums: version > 1, bytes: Vec::new(), payloads: Vec::new() }
    }

    /// In bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.parts(0, 0).map(<[u8]>::len).sum()
    }

    /// Whether it has no message.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Takes the messages out.
    #[must_use]
    pub fn take(&mut self) -> Self {
        let (bytes, payloads) = (std::mem::take(&mut self.bytes), std::mem::take(&mut self.payloads));
        Self { has_checksums: self.has_checksums, bytes, payloads }
    }

    /// Appends a message.
    pub fn push(&mut self, message: &impl Serialize) {
        let (start, first_payload) = (self.bytes.len(), self.payloads.len());
        let body = start + if self.has_checksums { 8 } else { 4 };
        self.bytes.reserve(128);
        self.bytes.resize(body, 0);
        postcard::serialize_with_flavor(message, Appender(self)).expect("writing to memory does not fail");
        let len: usize = self.parts(body, first_payload).map(<[u8]>::len).sum();
        if self.has_checksums && len > BODY_BYTES_MAX {
            self.bytes.truncate(start);
            self.payloads.truncate(first_payload);
            let mut whole = Vec::with_capacity(4 + len);
            encode(message, &mut whole);
            return self.bytes.append(&mut with_checksums(&whole));
        }
        let word = u32::try_from(len).expect("messages are bounded");
        self.bytes[start..start + 4].copy_from_slice(&word.to_le_bytes());
        if self.has_checksums {
            let sum = self.parts(body, first_payload).fold(sum_of(word, &[]), crc32c::crc32c_append);
            self.bytes[start + 4..body].copy_from_slice(&sum.to_le_bytes());
        }
    }

    /// Everything from this place and this payload on.
    fn parts(&self, mut at: usize, first_payload: usize) -> impl Iterator<Item = &[u8]> {
        let payloads = self.payloads[first_payload..].iter().map(|(place, data)| (*place, &data[..]));
        payloads
            .chain([(self.bytes.len(), &[][..])])
            .flat_map(move |(place, data)| [&self.bytes[std::mem::replace(&mut at, place)..place], data])
    }

    /// What goes over the connection, in order. No part is empty.
    pub fn into_parts(self) -> impl Iterator<Item = Bytes> {
        let (mut at, bytes) = (0, Bytes::from(self.bytes));
        (self.payloads.into_iter().chain([(bytes.len(), Bytes::new())]))
            .flat_map(move |(place, data)| [bytes.slice(std::mem::replace(&mut at, place)..place), data])
            .filter(|part| !part.is_empty())
    }
}

struct Appender<'a>(&'a mut Frames);

impl Flavor for Appender<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.bytes.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, data: &[u8]) -> postcard::Result<()> {
        match payload::shared(data) {
            Some(payload) => self.0.payloads.push((self.0.bytes.len(), payload)),
            None => self.0.bytes.extend_from_slice(data),
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// The frame of a first message.
#[must_use]
pub fn greeting(message: &impl Serialize, version: u8) -> Vec<u8> {
    let mut frame = Vec::new();
    if version == 1 {
        encode(message, &mut frame);
    } else {
        let body = postcard::to_stdvec(&(message, version)).expect("writing to memory does not fail");
        encode(&(message, version, crc32c::crc32c(&body).to_le_bytes()), &mut frame);
    }
    frame
}

/// Turns received bytes into messages. It allocates for at most one frame that has not arrived.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: BytesMut,
    /// The bodies so far of a message that takes several frames.
    begun: Vec<u8>,
    has_checksums: bool,
}

impl Decoder {
    /// Where received bytes go.
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// The same, with room for the next read. The rest of the present frame fits, so that it is not moved again.
    pub fn room(&mut self) -> &mut BytesMut {
        let word = self.buffer.first_chunk().map_or(0, |word| u32::from_le_bytes(*word) & !CONTINUES);
        let wanted = (word as usize).min(BODY_BYTES_MAX).saturating_sub(self.buffer.len()) + SPARE_BYTES_MIN;
        if self.buffer.capacity() - self.buffer.len() < wanted {
            self.buffer.reserve(wanted.max(BUFFER_BYTES_MIN));
        }
        &mut self.buffer
    }

    /// The first message, and the newest version that both sides speak, which holds from now on. `None` until it has arrived.
    ///
    /// # Errors
    /// If it is not valid.
    pub fn greeting<M: DeserializeOwned>(&mut self, bytes_max: usize) -> Result<Option<(M, u8)>, FrameError> {
        let Some((body, _)) = self.frame(bytes_max)? else { return Ok(None) };
        let (message, end) = postcard::take_from_bytes(&body).map_err(|_| FrameError::Malformed)?;
        let version = match *end {
            [] => 1,
            [version @ 2..=u8::MAX, a, b, c, d]
                if crc32c::crc32c(&body[..body.len() - 4]) == u32::from_le_bytes([a, b, c, d]) =>
            {
                version.min(VERSION_NEWEST)
            }
            _ => return Err(FrameError::Checksum),
        };
        self.has_checksums = version > 1;
        Ok(Some((message, version)))
    }

    /// The next message of at most `bytes_max`, with its length. `None` until it has arrived.
    ///
    /// # Errors
    /// If it is not valid.
    pub fn next<M: DeserializeOwned>(&mut self, bytes_max: usize) -> Result<Option<(M, usize)>, FrameError> {
        let decode = |body: Bytes| {
            let message = payload::sharing(&body, || postcard::from_bytes(&body));
            Ok(Some((message.map_err(|_| FrameError::Malformed)?, body.len())))
        };
        while let Some((body, continues)) = self.frame(bytes_max.saturating_sub(self.begun.len()))? {
            if self.begun.is_empty() && !continues {
                return decode(body.freeze());
            }
            self.begun.extend_from_slice(&body);
            if !continues {
                return decode(std::mem::take(&mut self.begun).into());
            }
        }
        Ok(None)
    }

    /// The next body, and whether its message continues.
    fn frame(&mut self, bytes_max: usize) -> Result<Option<(BytesMut, bool)>, FrameError> {
        let Some(word) = self.buffer.first_chunk().map(|word| u32::from_le_bytes(*word)) else {
            return Ok(None);
        };
        let (header, len, bytes_max) = if self.has_checksums {
            (8, (word & !CONTINUES) as usize, bytes_max.min(BODY_BYTES_MAX))
        } else {
            (4, word as usize, bytes_max)
        };
        if len > bytes_max {
            return Err(FrameError::TooLong);
        }
        if self.buffer.len() < header + len {
            return Ok(None);
        }
        self.buffer.advance(4);
        let sum = self.has_checksums.then(|| self.buffer.get_u32_le());
        let body = self.buffer.split_to(len);
        if len > KEPT_BYTES_MAX {
            self.buffer = self.buffer[..].into();
        }
        if sum.is_some_and(|sum| sum != sum_of(word, &body)) {
            return Err(FrameError::Checksum);
        }
        Ok(Some((body, self.has_checksums && word & CONTINUES != 0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicated::protocol::Answer;

    fn after(greeting: &[u8]) -> (Decoder, Result<Option<(u32, u8)>, FrameError>) {
        let mut decoder = Decoder::default();
        decoder.buffer().extend(greeting);
        let greeted = decoder.greeting(64);
        (decoder, greeted)
    }

    fn frames_of(message: &[u8]) -> Vec<u8> {
        let mut frames = Vec::new();
        encode(&message, &mut frames);
        with_checksums(&frames)
    }

    #[test]
    fn both_sides_agree_on_the_newest_version_that_both_speak() {
        for (offered, agreed) in [(1, 1), (2, 2), (9, VERSION_NEWEST)] {
            assert_eq!(after(&greeting(&7_u32, offered)).1, Ok(Some((7, agreed))));
        }
        assert_eq!(postcard::from_bytes(&greeting(&7_u32, 2)[4..]), Ok(7_u32), "as version 1 reads it");
    }

    #[test]
    fn frames_are_the_same_whether_their_data_is_copied_or_not() {
        let long = payload::SHARED_BYTES_MIN;
        let data = |len: usize| Answer::Data((0..=250).cycle().take(len).collect());
        let messages = [&[0][..], &[long - 1, long, 5, long], &[long], &[BODY_BYTES_MAX, long], &[9]]
            .map(|lens| Vec::from_iter(lens.iter().map(|len| data(*len))));
        for version in [1, 2] {
            let (mut frames, mut plain) = (Frames::new(version), Vec::new());
            for message in &messages {
                frames.push(message);
                encode(message, &mut plain);
            }
            let expected = if version == 1 { plain } else { with_checksums(&plain) };
            assert_eq!(frames.len(), expected.len());
            assert!(Vec::from_iter(frames.into_parts()).concat() == expected, "version {version}");
        }
    }

    #[test]
    fn only_long_data_shares_its_memory() {
        for (len, is_shared) in [(payload::SHARED_BYTES_MIN - 1, false), (payload::SHARED_BYTES_MIN, true)] {
            let (data, mut frames) = (Bytes::from(vec![7; len]), Frames::new(2));
            frames.push(&Answer::Data(data.clone()));
            let parts = Vec::from_iter(frames.into_parts());
            assert_eq!(parts.iter().any(|part| part.as_ptr() == data.as_ptr()), is_shared);

            let (mut decoder, _) = after(&greeting(&7_u32, 2));
            decoder.buffer().extend(parts.concat());
            let received = decoder.buffer().as_ptr_range();
            let Ok(Some((Answer::Data(found), _))) = decoder.next(1 << 20) else { panic!("it is lost") };
            assert!(found == data);
            assert_eq!(received.contains(&found.as_ptr()), is_shared);
        }
    }

    #[test]
    fn no_flipped_bit_passes() {
        let frames = frames_of(b"guest data");
        for bit in 0..8 * frames.len() {
            let (mut decoder, _) = after(&greeting(&7_u32, 2));
            decoder.buffer().extend(&frames);
            decoder.buffer()[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches!(decoder.next::<Vec<u8>>(1 << 30), Ok(Some(_))), "bit {bit}");
        }
    }

    #[test]
    fn a_long_message_takes_several_frames_and_none_is_over_the_limit() {
        let message = vec![7; 2 * BODY_BYTES_MAX];
        let decode = |frames: &[u8], bytes_max| {
            let (mut decoder, _) = after(&greeting(&7_u32, 2));
            decoder.buffer().extend(frames);
            decoder.next::<Vec<u8>>(bytes_max).map(|found| found.map(|(found, _)| found == message))
        };
        assert_eq!(decode(&frames_of(&message), 3 << 20), Ok(Some(true)));
        assert_eq!(decode(&frames_of(&message), 2 << 20), Err(FrameError::TooLong));
        assert_eq!(decode(&((1_u32 << 20) + 1).to_le_bytes(), 3 << 20), Err(FrameError::TooLong));
    }
}
