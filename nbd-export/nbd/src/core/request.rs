//! Requests: the header's codec, and the judgement whether a request may be carried out.

use super::errno::Problem;
use super::form::{Form, Tag};
use super::limits::PAYLOAD_BYTES_MAX;
use super::wire::{EXTENDED_REQUEST_MAGIC, REQUEST_MAGIC, command, command_flag};

/// A request's header as sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// See [`command_flag`].
    pub flags: u16,
    /// See [`command`].
    pub command: u16,
    /// Chosen by the client, repeated in the reply.
    pub cookie: u64,
    /// First byte.
    pub offset: u64,
    /// Bytes; 32 bits of them without extended headers.
    pub len: u64,
}

impl Header {
    /// Takes [`Form::request_bytes`] apart. `None` if the magic is wrong: the stream is out of step and must be closed.
    #[must_use]
    pub fn decode(form: Form, bytes: &[u8]) -> Option<Self> {
        let u16_at = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
        let u32_at = |at: usize| u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        let u64_at = |at: usize| u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let (magic, len) = match form {
            Form::Extended => (EXTENDED_REQUEST_MAGIC, u64_at(24)),
            _ => (REQUEST_MAGIC, u64::from(u32_at(24))),
        };
        (u32_at(0) == magic).then(|| Self {
            flags: u16_at(4),
            command: u16_at(6),
            cookie: u64_at(8),
            offset: u64_at(16),
            len,
        })
    }

    /// The bytes of it, as a client sends them. A length beyond the form's bits is a bug.
    #[must_use]
    pub fn encode(&self, form: Form) -> Vec<u8> {
        let mut bytes = match form {
            Form::Extended => EXTENDED_REQUEST_MAGIC,
            _ => REQUEST_MAGIC,
        }
        .to_be_bytes()
        .to_vec();
        bytes.extend_from_slice(&self.flags.to_be_bytes());
        bytes.extend_from_slice(&self.command.to_be_bytes());
        bytes.extend_from_slice(&self.cookie.to_be_bytes());
        bytes.extend_from_slice(&self.offset.to_be_bytes());
        match form {
            Form::Extended => bytes.extend_from_slice(&self.len.to_be_bytes()),
            _ => bytes.extend_from_slice(&u32::try_from(self.len).expect("32 bits").to_be_bytes()),
        }
        bytes
    }
}

/// What was negotiated, as far as it decides about requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Terms {
    /// Size of the export, bytes.
    pub size_bytes: u64,
    /// Writes are refused.
    pub read_only: bool,
    /// Changes are of whole blocks of so many bytes; a power of two.
    pub block_min: u32,
    /// How requests and replies look.
    pub form: Form,
    /// So many contexts were selected, with numbers from 1 on: BLOCK_STATUS is answered if there is one.
    pub contexts: u32,
    /// FAST_ZERO was offered.
    pub fast_zero: bool,
}

/// What a request wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Data; in one chunk if `whole` (DF, or a simple reply, which has no chunks).
    Read {
        /// One chunk.
        whole: bool,
    },
    /// `len` bytes of payload follow the header.
    Write,
    /// Make durable.
    Flush,
    /// Forget.
    Trim,
    /// Zero.
    WriteZeroes {
        /// Keep the space.
        no_hole: bool,
        /// Only if cheap.
        fast_only: bool,
    },
    /// Will read soon.
    Cache,
    /// Allocation state.
    BlockStatus {
        /// One extent.
        one: bool,
    },
    /// The same of some contexts: `len` bytes of payload follow the header, which [`ChosenStatus`] takes apart.
    ChosenStatus {
        /// One extent.
        one: bool,
    },
}

/// What the payload of a BLOCK_STATUS says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChosenStatus {
    /// Bytes from the request's offset on.
    pub len: u64,
    /// Numbers of the contexts, each once, in order.
    pub contexts: Vec<u32>,
}

impl ChosenStatus {
    /// Takes a payload apart that [`judge`] accepted, of a request that begins at `offset`.
    ///
    /// # Errors
    /// A range that is empty or ends beyond the export; a context that was not negotiated, or twice the same.
    pub fn decode(payload: &[u8], offset: u64, terms: &Terms) -> Result<Self, Problem> {
        let (len, numbers) = payload.split_first_chunk::<8>().ok_or(Problem::Contexts)?;
        let len = u64::from_be_bytes(*len);
        let (numbers, rest) = numbers.as_chunks::<4>();
        let mut contexts: Vec<u32> = numbers.iter().map(|number| u32::from_be_bytes(*number)).collect();
        let asked = contexts.len();
        contexts.sort_unstable();
        contexts.dedup();
        let are_known = contexts.iter().all(|number| (1..=terms.contexts).contains(number));
        if !are_known || contexts.len() < asked || asked == 0 || !rest.is_empty() {
            return Err(Problem::Contexts);
        }
        if len == 0 {
            return Err(Problem::EmptyStatus);
        }
        match offset.checked_add(len) {
            Some(end) if end <= terms.size_bytes => Ok(Self { len, contexts }),
            _ => Err(Problem::PastEnd),
        }
    }
}

/// A request that may be carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// To be repeated in the reply. The range, which begins at its offset, lies within the export; that of a
    /// [`Command::ChosenStatus`] is in its payload.
    pub tag: Tag,
    /// What to do.
    pub command: Command,
    /// Bytes; may be 0. Of a READ or WRITE at most [`PAYLOAD_BYTES_MAX`].
    pub len: u64,
    /// Durable before the reply.
    pub fua: bool,
}

/// What to do with a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Carry it out.
    Accept(Request),
    /// Skip `payload_bytes` of the stream, then answer with the problem.
    Refuse {
        /// Of the request.
        tag: Tag,
        /// Why.
        problem: Problem,
        /// What follows the header and must be skipped before the answer.
        payload_bytes: u64,
    },
    /// DISC: finish what is in flight, then close; no reply.
    Disconnect,
}

/// Judges a header under the negotiated terms.
#[must_use]
pub fn judge(header: &Header, terms: &Terms) -> Verdict {
    verdict(header, terms.form, check(header, terms))
}

/// Judges a header during a soft stop: nothing but DISC is taken.
#[must_use]
pub fn turn_away(header: &Header, form: Form) -> Verdict {
    verdict(header, form, Err(Problem::ShuttingDown))
}

fn verdict(header: &Header, form: Form, checked: Result<Command, Problem>) -> Verdict {
    if header.command == command::DISC {
        return Verdict::Disconnect;
    }
    let tag = Tag { cookie: header.cookie, offset: header.offset };
    // Clients that do not say so with every WRITE are understood.
    let is_payload = header.command == command::WRITE
        || form == Form::Extended && header.flags & command_flag::PAYLOAD_LEN != 0;
    match checked {
        Ok(command) => Verdict::Accept(Request {
            tag,
            command,
            len: header.len,
            fua: header.flags & command_flag::FUA != 0,
        }),
        Err(problem) => {
            Verdict::Refuse { tag, problem, payload_bytes: if is_payload { header.len } else { 0 } }
        }
    }
}

fn check(header: &Header, terms: &Terms) -> Result<Command, Problem> {
    let (command, own_flags) = decode_command(header, terms)?;
    if header.flags & !(own_flags | command_flag::FUA) != 0 {
        return Err(Problem::Flags);
    }
    let changes = matches!(command, Command::Write | Command::Trim | Command::WriteZeroes { .. });
    if changes && terms.read_only {
        return Err(Problem::ReadOnly);
    }
    if changes && !(header.offset | header.len).is_multiple_of(terms.block_min.into()) {
        return Err(Problem::Unaligned);
    }
    if matches!(command, Command::Flush) {
        return if header.offset == 0 && header.len == 0 { Ok(command) } else { Err(Problem::FlushRange) };
    }
    if matches!(command, Command::Read { .. } | Command::Write) && header.len > u64::from(PAYLOAD_BYTES_MAX) {
        return Err(Problem::TooLong);
    }
    if matches!(command, Command::ChosenStatus { .. }) {
        let named = 12..=8 + 4 * u64::from(terms.contexts);
        return if named.contains(&header.len) { Ok(command) } else { Err(Problem::Contexts) };
    }
    let end = header.offset.checked_add(header.len);
    if end.is_none_or(|end| end > terms.size_bytes) {
        let writes = matches!(command, Command::Write | Command::WriteZeroes { .. });
        return Err(if writes { Problem::WritePastEnd } else { Problem::PastEnd });
    }
    if matches!(command, Command::BlockStatus { .. }) {
        if terms.contexts == 0 {
            return Err(Problem::NoContext);
        }
        if header.len == 0 {
            return Err(Problem::EmptyStatus);
        }
    }
    Ok(command)
}

/// The command, and the flags that belong to it beside FUA.
fn decode_command(header: &Header, terms: &Terms) -> Result<(Command, u16), Problem> {
    let has = |flag: u16| header.flags & flag != 0;
    Ok(match header.command {
        command::READ => {
            let own = if terms.form.has_chunks() { command_flag::DF } else { 0 };
            (Command::Read { whole: !terms.form.has_chunks() || has(command_flag::DF) }, own)
        }
        command::WRITE => {
            (Command::Write, if terms.form == Form::Extended { command_flag::PAYLOAD_LEN } else { 0 })
        }
        command::FLUSH => (Command::Flush, 0),
        command::TRIM => (Command::Trim, 0),
        command::CACHE => (Command::Cache, 0),
        command::WRITE_ZEROES => {
            let (no_hole, fast_only) = (has(command_flag::NO_HOLE), has(command_flag::FAST_ZERO));
            let own = command_flag::NO_HOLE | if terms.fast_zero { command_flag::FAST_ZERO } else { 0 };
            (Command::WriteZeroes { no_hole, fast_only }, own)
        }
        command::BLOCK_STATUS => {
            let (one, is_chosen) = (has(command_flag::REQ_ONE), has(command_flag::PAYLOAD_LEN));
            if terms.form == Form::Extended && is_chosen {
                (Command::ChosenStatus { one }, command_flag::REQ_ONE | command_flag::PAYLOAD_LEN)
            } else {
                (Command::BlockStatus { one }, command_flag::REQ_ONE)
            }
        }
        _ => return Err(Problem::UnknownCommand),
    })
}

#[cfg(test)]
mod tests {
    use super::super::errno::{Errno, errno};
    use super::*;

    const SIZE: u64 = 1 << 20;
    const TERMS: Terms = Terms {
        size_bytes: SIZE,
        read_only: false,
        block_min: 1,
        form: Form::Structured,
        contexts: 3,
        fast_zero: true,
    };

    fn header(command: u16, flags: u16, offset: u64, len: u64) -> Header {
        Header { flags, command, cookie: 7, offset, len }
    }

    fn refusal(header: &Header, terms: &Terms) -> Option<(Errno, u64)> {
        match judge(header, terms) {
            Verdict::Refuse { tag, problem, payload_bytes } => {
                assert_eq!((tag.cookie, tag.offset), (header.cookie, header.offset));
                Some((errno(problem), payload_bytes))
            }
            _ => None,
        }
    }

    #[test]
    fn headers_survive_the_wire() {
        let sent = header(command::WRITE, command_flag::FUA, 0x0102_0304_0506_0708, 0x0a0b_0c0d);
        for form in [Form::Simple, Form::Structured, Form::Extended] {
            let mut bytes = sent.encode(form);
            assert_eq!(bytes.len(), form.request_bytes());
            assert_eq!(Header::decode(form, &bytes), Some(sent));
            bytes[0] ^= 1;
            assert_eq!(Header::decode(form, &bytes), None);
        }
    }

    #[test]
    fn ranges_are_checked_without_overflow() {
        let writes = [command::WRITE, command::WRITE_ZEROES];
        let others = [command::READ, command::TRIM, command::CACHE, command::BLOCK_STATUS];
        for (offset, len) in [(SIZE, 1), (SIZE - 1, 2), (u64::MAX, 1), (u64::MAX - 3, 4), (1 << 63, 4096)] {
            for command in writes {
                let payload = if command == command::WRITE { len } else { 0 };
                assert_eq!(refusal(&header(command, 0, offset, len), &TERMS), Some((Errno::ENOSPC, payload)));
            }
            for command in others {
                assert_eq!(refusal(&header(command, 0, offset, len), &TERMS), Some((Errno::EINVAL, 0)));
            }
        }
        for command in writes.into_iter().chain(others) {
            assert_eq!(refusal(&header(command, 0, SIZE - 1, 1), &TERMS), None, "command {command}");
        }
    }

    #[test]
    fn flags_must_belong_to_the_command() {
        let all = [
            (command::READ, command_flag::DF),
            (command::WRITE, 0),
            (command::FLUSH, 0),
            (command::TRIM, 0),
            (command::CACHE, 0),
            (command::WRITE_ZEROES, command_flag::NO_HOLE | command_flag::FAST_ZERO),
            (command::BLOCK_STATUS, command_flag::REQ_ONE),
        ];
        for (command, own) in all {
            let len = if command == command::FLUSH { 0 } else { 1 };
            for bit in 0..16 {
                let flag = 1 << bit;
                let allowed = flag == command_flag::FUA || own & flag != 0;
                let payload = if command == command::WRITE { len } else { 0 };
                let expected = if allowed { None } else { Some((Errno::EINVAL, payload)) };
                assert_eq!(
                    refusal(&header(command, flag, 0, len), &TERMS),
                    expected,
                    "command {command} bit {bit}"
                );
            }
        }
        let plain = Terms { form: Form::Simple, fast_zero: false, ..TERMS };
        let einval = Some((Errno::EINVAL, 0));
        assert_eq!(refusal(&header(command::READ, command_flag::DF, 0, 1), &plain), einval);
        assert_eq!(refusal(&header(command::WRITE_ZEROES, command_flag::FAST_ZERO, 0, 1), &plain), einval);
    }

    #[test]
    fn unknown_commands_are_refused_and_carry_no_payload() {
        for command in (8..=u16::MAX).step_by(97) {
            assert_eq!(refusal(&header(command, 0, 0, 4096), &TERMS), Some((Errno::EINVAL, 0)));
        }
    }

    #[test]
    fn a_read_only_export_refuses_every_change_and_nothing_else() {
        let terms = Terms { read_only: true, ..TERMS };
        assert_eq!(refusal(&header(command::WRITE, 0, 0, 512), &terms), Some((Errno::EPERM, 512)));
        for command in [command::TRIM, command::WRITE_ZEROES] {
            assert_eq!(refusal(&header(command, 0, 0, 512), &terms), Some((Errno::EPERM, 0)));
        }
        for command in [command::READ, command::CACHE, command::BLOCK_STATUS] {
            assert_eq!(refusal(&header(command, 0, 0, 512), &terms), None);
        }
        assert_eq!(refusal(&header(command::FLUSH, 0, 0, 0), &terms), None);
    }

    #[test]
    fn only_payloads_have_a_largest_length() {
        let terms = Terms { size_bytes: 1 << 40, ..TERMS };
        let over = u64::from(PAYLOAD_BYTES_MAX) + 1;
        assert_eq!(refusal(&header(command::READ, 0, 0, over), &terms), Some((Errno::EINVAL, 0)));
        assert_eq!(refusal(&header(command::WRITE, 0, 0, over), &terms), Some((Errno::EINVAL, over)));
        assert_eq!(refusal(&header(command::WRITE, 0, 0, PAYLOAD_BYTES_MAX.into()), &terms), None);
        for command in [command::TRIM, command::WRITE_ZEROES, command::CACHE, command::BLOCK_STATUS] {
            assert_eq!(refusal(&header(command, 0, 0, 0xffff_f000), &terms), None, "command {command}");
        }
    }

    #[test]
    fn a_length_of_zero_is_served_where_there_is_an_answer() {
        for command in [command::READ, command::WRITE, command::TRIM, command::WRITE_ZEROES, command::CACHE] {
            assert_eq!(refusal(&header(command, 0, SIZE, 0), &TERMS), None);
        }
        assert_eq!(refusal(&header(command::BLOCK_STATUS, 0, 0, 0), &TERMS), Some((Errno::EINVAL, 0)));
        assert_eq!(refusal(&header(command::FLUSH, 0, 0, 1), &TERMS), Some((Errno::EINVAL, 0)));
        let deaf = Terms { contexts: 0, ..TERMS };
        assert_eq!(refusal(&header(command::BLOCK_STATUS, 0, 0, 1), &deaf), Some((Errno::EINVAL, 0)));
    }

    #[test]
    fn disc_is_never_refused() {
        assert_eq!(judge(&header(command::DISC, u16::MAX, u64::MAX, u64::MAX), &TERMS), Verdict::Disconnect);
    }

    #[test]
    fn a_block_status_may_name_its_contexts() {
        let terms = Terms { form: Form::Extended, ..TERMS };
        let asked = |len| header(command::BLOCK_STATUS, command_flag::PAYLOAD_LEN, 4096, len);
        for (len, is_good) in [(8, false), (12, true), (20, true), (24, false)] {
            let refused = if is_good { None } else { Some((Errno::EINVAL, len)) };
            assert_eq!(refusal(&asked(len), &terms), refused, "{len} bytes");
        }
        let decoded = |len: u64, numbers: &[u32]| {
            let numbers = numbers.iter().flat_map(|number| number.to_be_bytes());
            let payload: Vec<u8> = len.to_be_bytes().into_iter().chain(numbers).collect();
            ChosenStatus::decode(&payload, 4096, &terms)
        };
        assert_eq!(decoded(512, &[3, 1]), Ok(ChosenStatus { len: 512, contexts: vec![1, 3] }));
        for (len, numbers, problem) in [
            (512, &[0][..], Problem::Contexts),
            (512, &[4], Problem::Contexts),
            (512, &[2, 2], Problem::Contexts),
            (0, &[1], Problem::EmptyStatus),
            (SIZE - 4095, &[1], Problem::PastEnd),
            (u64::MAX, &[1], Problem::PastEnd),
        ] {
            assert_eq!(decoded(len, numbers), Err(problem), "{len} {numbers:?}");
        }
    }

    #[test]
    fn with_extended_headers_a_flag_tells_payloads() {
        let terms = Terms { size_bytes: 1 << 50, form: Form::Extended, ..TERMS };
        let payload = command_flag::PAYLOAD_LEN;
        assert_eq!(refusal(&header(command::WRITE, payload, 0, 512), &terms), None);
        assert_eq!(refusal(&header(command::WRITE, 0, 0, 512), &terms), None, "understood all the same");
        let einval = |payload_bytes| Some((Errno::EINVAL, payload_bytes));
        for command in [command::READ, command::TRIM, command::CACHE, 99] {
            assert_eq!(refusal(&header(command, payload, 0, 512), &terms), einval(512), "command {command}");
        }
        assert_eq!(
            refusal(&header(command::READ, payload, 0, 512), &TERMS),
            einval(0),
            "it has no such flag"
        );
        for command in [command::TRIM, command::WRITE_ZEROES, command::CACHE, command::BLOCK_STATUS] {
            assert_eq!(refusal(&header(command, 0, 0, 1 << 50), &terms), None, "command {command}");
        }
        assert_eq!(refusal(&header(command::WRITE, payload, 0, 1 << 40), &terms), einval(1 << 40));
    }

    proptest::proptest! {
        #[test]
        fn whatever_is_accepted_lies_within_the_export(
            bytes: [u8; 32],
            command in 0u16..9,
            small: bool,
            extended: bool,
        ) {
            let mut bytes = bytes;
            bytes[6..8].copy_from_slice(&command.to_be_bytes());
            if small {
                bytes[16..21].fill(0);
                bytes[24..if extended { 30 } else { 26 }].fill(0);
                bytes[4] = 0;
            }
            let form = if extended { Form::Extended } else { Form::Structured };
            bytes[..4].copy_from_slice(&if extended { EXTENDED_REQUEST_MAGIC } else { REQUEST_MAGIC }.to_be_bytes());
            let header = Header::decode(form, &bytes[..form.request_bytes()]).expect("magic is right");
            if let Verdict::Accept(request) = judge(&header, &Terms { form, ..TERMS })
                && !matches!(request.command, Command::ChosenStatus { .. })
            {
                assert!(u128::from(request.tag.offset) + u128::from(request.len) <= u128::from(SIZE));
            }
        }
    }
}
