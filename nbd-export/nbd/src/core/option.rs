//! What clients ask during negotiation: the payloads of options, decoded and checked. Lengths are checked against the
//! payload before anything is copied; a payload has to end where its last field does.

use super::limits::STRING_BYTES_MAX;
use super::wire::{info, option};

/// What INFO and GO shall tell beside size and flags. Requests for anything else are ignored, as the protocol wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Wanted {
    /// Canonical name.
    pub name: bool,
    /// Text for people.
    pub description: bool,
    /// Block sizes.
    pub block_size: bool,
}

/// What is asked of metadata contexts: names, or the beginnings of some.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queries(pub Vec<String>);

/// An option that makes sense.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientOption {
    /// Attach this export or close.
    ExportName(String),
    /// Good bye.
    Abort,
    /// All exports.
    List,
    /// Describe.
    Info(String, Wanted),
    /// Describe and attach.
    Go(String, Wanted),
    /// Chunked replies.
    StructuredReply,
    /// Lengths of 64 bits.
    ExtendedHeaders,
    /// Go on with TLS.
    StartTls,
    /// Contexts of an export that match.
    ListMetaContext(String, Queries),
    /// Select contexts.
    SetMetaContext(String, Queries),
}

/// Why an option is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BadOption {
    /// Not known here.
    Unsupported(&'static str),
    /// Known and malformed.
    Malformed(&'static str),
}

/// Decodes option number `number` with its whole payload.
pub fn decode(number: u32, payload: &[u8]) -> Result<ClientOption, BadOption> {
    let mut fields = Fields(payload);
    let decoded = match number {
        option::EXPORT_NAME => ClientOption::ExportName(fields.text(payload.len())?),
        // The protocol wants whatever comes with ABORT ignored.
        option::ABORT => return Ok(ClientOption::Abort),
        option::LIST => ClientOption::List,
        option::INFO => ClientOption::Info(fields.name()?, fields.wanted()?),
        option::GO => ClientOption::Go(fields.name()?, fields.wanted()?),
        option::STRUCTURED_REPLY => ClientOption::StructuredReply,
        option::EXTENDED_HEADERS => ClientOption::ExtendedHeaders,
        option::LIST_META_CONTEXT => ClientOption::ListMetaContext(fields.name()?, fields.queries()?),
        option::SET_META_CONTEXT => ClientOption::SetMetaContext(fields.name()?, fields.queries()?),
        option::STARTTLS => ClientOption::StartTls,
        _ => return Err(BadOption::Unsupported("unknown option")),
    };
    if fields.0.is_empty() { Ok(decoded) } else { Err(BadOption::Malformed("bytes after the last field")) }
}

/// What is left of a payload.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], BadOption> {
        let (taken, rest) =
            self.0.split_at_checked(len).ok_or(BadOption::Malformed("a length beyond the option"))?;
        self.0 = rest;
        Ok(taken)
    }

    fn u16(&mut self) -> Result<u16, BadOption> {
        self.take(2).map(|bytes| u16::from_be_bytes(bytes.try_into().expect("two bytes")))
    }

    fn u32(&mut self) -> Result<u32, BadOption> {
        self.take(4).map(|bytes| u32::from_be_bytes(bytes.try_into().expect("four bytes")))
    }

    fn str(&mut self, len: usize) -> Result<&'a str, BadOption> {
        if len > STRING_BYTES_MAX {
            return Err(BadOption::Malformed("a text longer than 4096 bytes"));
        }
        let text = std::str::from_utf8(self.take(len)?)
            .map_err(|_| BadOption::Malformed("a text that is not UTF-8"))?;
        if text.contains('\0') { Err(BadOption::Malformed("a text with a zero byte")) } else { Ok(text) }
    }

    fn text(&mut self, len: usize) -> Result<String, BadOption> {
        self.str(len).map(str::to_owned)
    }

    fn name(&mut self) -> Result<String, BadOption> {
        let len = self.u32()?;
        self.text(len as usize)
    }

    fn wanted(&mut self) -> Result<Wanted, BadOption> {
        let mut wanted = Wanted::default();
        for _ in 0..self.u16()? {
            match self.u16()? {
                info::NAME => wanted.name = true,
                info::DESCRIPTION => wanted.description = true,
                info::BLOCK_SIZE => wanted.block_size = true,
                _ => {}
            }
        }
        Ok(wanted)
    }

    fn queries(&mut self) -> Result<Queries, BadOption> {
        let mut queries = Vec::new();
        for _ in 0..self.u32()? {
            let query = self.name()?;
            if !query.contains(':') {
                return Err(BadOption::Malformed("a context without a namespace"));
            }
            queries.push(query);
        }
        Ok(Queries(queries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> Vec<u8> {
        let mut bytes = u32::try_from(text.len()).expect("short").to_be_bytes().to_vec();
        bytes.extend_from_slice(text.as_bytes());
        bytes
    }

    fn meta(name: &str, queries: &[&str]) -> Vec<u8> {
        let mut bytes = text(name);
        bytes.extend_from_slice(&u32::try_from(queries.len()).expect("few").to_be_bytes());
        queries.iter().for_each(|query| bytes.extend_from_slice(&text(query)));
        bytes
    }

    fn go(name: &str, infos: &[u16]) -> Vec<u8> {
        let mut bytes = text(name);
        bytes.extend_from_slice(&u16::try_from(infos.len()).expect("few").to_be_bytes());
        infos.iter().for_each(|info| bytes.extend_from_slice(&info.to_be_bytes()));
        bytes
    }

    #[test]
    fn options_decode() {
        let all = Wanted { name: true, description: true, block_size: true };
        let cases = [
            (1, b"demo".to_vec(), ClientOption::ExportName("demo".into())),
            (1, Vec::new(), ClientOption::ExportName(String::new())),
            (2, b"ignored".to_vec(), ClientOption::Abort),
            (3, Vec::new(), ClientOption::List),
            (6, go("a", &[]), ClientOption::Info("a".into(), Wanted::default())),
            (7, go("", &[0, 1, 2, 3, 77]), ClientOption::Go(String::new(), all)),
            (8, Vec::new(), ClientOption::StructuredReply),
            (11, Vec::new(), ClientOption::ExtendedHeaders),
            (5, Vec::new(), ClientOption::StartTls),
        ];
        for (number, payload, expected) in cases {
            assert_eq!(decode(number, &payload), Ok(expected));
        }
    }

    #[test]
    fn contexts_have_a_namespace() {
        let asked = |queries: &[&str]| decode(option::SET_META_CONTEXT, &meta("a", queries));
        let both = Queries(vec!["base:allocation".into(), "x:".into()]);
        assert_eq!(asked(&["base:allocation", "x:"]), Ok(ClientOption::SetMetaContext("a".into(), both)));
        assert!(matches!(asked(&["allocation"]), Err(BadOption::Malformed(_))));
    }

    #[test]
    fn malformed_options_are_told_from_unknown_ones() {
        let mut many = meta("a", &[]);
        many[5..9].copy_from_slice(&u32::MAX.to_be_bytes());
        let mut long = go("abc", &[]);
        long[..4].copy_from_slice(&u32::MAX.to_be_bytes());
        let malformed = [
            (3, b"x".to_vec()),
            (8, b"x".to_vec()),
            (11, b"x".to_vec()),
            (5, b"x".to_vec()),
            (7, Vec::new()),
            (7, long),
            (7, go("abc", &[1])[..8].to_vec()),
            (6, [go("abc", &[]), vec![0]].concat()),
            (9, many),
            (1, vec![0xff]),
            (7, go("a\0b", &[])),
            (7, go(&"n".repeat(4097), &[])),
        ];
        for (number, payload) in malformed {
            assert!(matches!(decode(number, &payload), Err(BadOption::Malformed(_))), "{number} {payload:?}");
        }
        for number in [0, 4, 12, 13, u32::MAX] {
            assert!(matches!(decode(number, b"x"), Err(BadOption::Unsupported(_))), "{number}");
        }
    }
}
