//! Frames on a connection to a store, without I/O. Integers are little-endian, and messages are in postcard.
//!
//! A frame is a length of four bytes, a CRC-32C of the length and the body, and a body of at most [`BODY_BYTES_MAX`]. The length's
//! top bit says that the message goes on in the next frame.
//!
//! Each side's first message is a *greeting*: a length of four bytes, the message, the newest version that the sender speaks, and a
//! CRC-32C of those two. Every release can read a greeting, so a peer that is too old learns why it is refused.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::payload;

/// The version of the protocols of stores. A peer names its newest version, and a newer peer falls back to this one.
pub const PROTOCOL: u8 = 4;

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
#[allow(missing_docs, reason = "the messages say it")]
pub enum FrameError {
    #[error("a message is too long; the peer is not a csnap store, or uses TLS")]
    TooLong,
    #[error("a frame has a wrong checksum")]
    Checksum,
    #[error("a message is malformed")]
    Malformed,
}

/// The frames of an encoded message.
#[must_use]
pub fn frames_of(message: &[u8]) -> Vec<u8> {
    let mut frames = Vec::with_capacity(message.len() + message.len() / 8);
    for start in (0..message.len().max(1)).step_by(BODY_BYTES_MAX) {
        let body = &message[start..message.len().min(start + BODY_BYTES_MAX)];
        let word = length_of(body.len()) | if start + body.len() < message.len() { CONTINUES } else { 0 };
        frames.put_u32_le(word);
        frames.put_u32_le(sum_of(word, body));
        frames.extend_from_slice(body);
    }
    frames
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(message).expect("writing to memory does not fail")
}

fn length_of(len: usize) -> u32 {
    u32::try_from(len).expect("a frame is bounded")
}

fn sum_of(word: u32, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&word.to_le_bytes()), body)
}

/// Messages that are ready to be sent. Long guest data is not copied into them.
#[derive(Debug, Default)]
pub struct Frames {
    /// All but the payloads.
    bytes: Vec<u8>,
    /// Each with the place in `bytes` before which it goes.
    payloads: Vec<(usize, Bytes)>,
}

impl Frames {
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

    /// Appends a message.
    pub fn push(&mut self, message: &impl Serialize) {
        let (start, first_payload) = (self.bytes.len(), self.payloads.len());
        let body = start + 8;
        self.bytes.reserve(128);
        self.bytes.resize(body, 0);
        postcard::serialize_with_flavor(message, Appender(self)).expect("writing to memory does not fail");
        let len: usize = self.parts(body, first_payload).map(<[u8]>::len).sum();
        if len > BODY_BYTES_MAX {
            self.bytes.truncate(start);
            self.payloads.truncate(first_payload);
            return self.bytes.append(&mut frames_of(&encode(message)));
        }
        let word = length_of(len);
        self.bytes[start..start + 4].copy_from_slice(&word.to_le_bytes());
        let sum = self.parts(body, first_payload).fold(sum_of(word, &[]), crc32c::crc32c_append);
        self.bytes[start + 4..body].copy_from_slice(&sum.to_le_bytes());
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

/// The frame of a first message. A store names the newest version that both sides speak.
#[must_use]
pub fn greeting(message: &impl Serialize, version: u8) -> Vec<u8> {
    let body = encode(&(message, version));
    [&length_of(body.len() + 4).to_le_bytes(), &body[..], &crc32c::crc32c(&body).to_le_bytes()].concat()
}

/// Turns received bytes into messages. It allocates for at most one frame that has not arrived.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: BytesMut,
    /// The bodies so far of a message that takes several frames.
    begun: Vec<u8>,
    /// The greeting has arrived, so frames follow.
    is_greeted: bool,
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

    /// The first message, and the newest version that its sender speaks. `None` until the greeting has arrived.
    ///
    /// # Errors
    /// If it is not valid.
    pub fn greeting<M: DeserializeOwned>(&mut self, bytes_max: usize) -> Result<Option<(M, u8)>, FrameError> {
        let Some((body, _)) = self.frame(bytes_max)? else { return Ok(None) };
        let (message, end) = postcard::take_from_bytes(&body).map_err(|_| FrameError::Malformed)?;
        let version = match *end {
            // Version 1 sent the message alone.
            [] => 1,
            [version @ 2..=u8::MAX, a, b, c, d]
                if crc32c::crc32c(&body[..body.len() - 4]) == u32::from_le_bytes([a, b, c, d]) =>
            {
                version
            }
            _ => return Err(FrameError::Checksum),
        };
        self.is_greeted = true;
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
        let (header, len, bytes_max) = if self.is_greeted {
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
        let sum = self.is_greeted.then(|| self.buffer.get_u32_le());
        let body = self.buffer.split_to(len);
        if len > KEPT_BYTES_MAX {
            self.buffer = self.buffer[..].into();
        }
        if sum.is_some_and(|sum| sum != sum_of(word, &body)) {
            return Err(FrameError::Checksum);
        }
        Ok(Some((body, self.is_greeted && word & CONTINUES != 0)))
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

    #[test]
    fn greetings_and_frames_have_the_bytes_of_release_0_4() {
        assert_eq!(greeting(&7_u32, 3), [6, 0, 0, 0, 7, 3, 99, 77, 92, 152]);
        let mut frames = Frames::default();
        frames.push(&vec![8_u8, 9]);
        assert_eq!(Vec::from_iter(frames.into_parts()).concat(), [3, 0, 0, 0, 76, 85, 242, 169, 2, 8, 9]);
    }

    #[test]
    fn a_greeting_of_any_release_gives_its_version() {
        assert_eq!(after(&[1, 0, 0, 0, 7]).1, Ok(Some((7, 1))));
        assert_eq!(after(&[6, 0, 0, 0, 7, 2, 96, 206, 55, 106]).1, Ok(Some((7, 2))));
        assert_eq!(after(&[6, 0, 0, 0, 7, 9, 91, 101, 190, 243]).1, Ok(Some((7, 9))));
    }

    #[test]
    fn frames_are_the_same_whether_their_data_is_copied_or_not() {
        let long = payload::SHARED_BYTES_MIN;
        let data = |len: usize| Answer::Data((0..=250).cycle().take(len).collect());
        let messages = [&[0][..], &[long - 1, long, 5, long], &[long], &[BODY_BYTES_MAX, long], &[9]]
            .map(|lens| Vec::from_iter(lens.iter().map(|len| data(*len))));
        let (mut frames, mut expected) = (Frames::default(), Vec::new());
        for message in &messages {
            frames.push(message);
            expected.extend(frames_of(&encode(message)));
        }
        assert_eq!(frames.len(), expected.len());
        assert!(Vec::from_iter(frames.into_parts()).concat() == expected);
    }

    #[test]
    fn only_long_data_shares_its_memory() {
        for (len, is_shared) in [(payload::SHARED_BYTES_MIN - 1, false), (payload::SHARED_BYTES_MIN, true)] {
            let (data, mut frames) = (Bytes::from(vec![7; len]), Frames::default());
            frames.push(&Answer::Data(data.clone()));
            let parts = Vec::from_iter(frames.into_parts());
            assert_eq!(parts.iter().any(|part| part.as_ptr() == data.as_ptr()), is_shared);

            let (mut decoder, _) = after(&greeting(&7_u32, PROTOCOL));
            decoder.buffer().extend(parts.concat());
            let received = decoder.buffer().as_ptr_range();
            let Ok(Some((Answer::Data(found), _))) = decoder.next(1 << 20) else { panic!("it is lost") };
            assert!(found == data);
            assert_eq!(received.contains(&found.as_ptr()), is_shared);
        }
    }

    #[test]
    fn no_flipped_bit_passes() {
        let frames = frames_of(&encode(&b"guest data".as_slice()));
        for bit in 0..8 * frames.len() {
            let (mut decoder, _) = after(&greeting(&7_u32, PROTOCOL));
            decoder.buffer().extend(&frames);
            decoder.buffer()[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches!(decoder.next::<Vec<u8>>(1 << 30), Ok(Some(_))), "bit {bit}");
        }
    }

    #[test]
    fn a_long_message_takes_several_frames_and_none_is_over_the_limit() {
        let message = vec![7; 2 * BODY_BYTES_MAX];
        let decode = |frames: &[u8], bytes_max| {
            let (mut decoder, _) = after(&greeting(&7_u32, PROTOCOL));
            decoder.buffer().extend(frames);
            decoder.next::<Vec<u8>>(bytes_max).map(|found| found.map(|(found, _)| found == message))
        };
        assert_eq!(decode(&frames_of(&encode(&message)), 3 << 20), Ok(Some(true)));
        assert_eq!(decode(&frames_of(&encode(&message)), 2 << 20), Err(FrameError::TooLong));
        assert_eq!(decode(&((1_u32 << 20) + 1).to_le_bytes(), 3 << 20), Err(FrameError::TooLong));
    }
}
