//! Fixed newstyle negotiation with one option, GO.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;

const GREETING: &[u8] = b"NBDMAGICIHAVEOPT\0\x03";
const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
const OPT_GO: u32 = 7;
const REP_ACK: u32 = 1;
const REP_INFO: u32 = 3;
const REP_ERR_UNSUP: u32 = 1 << 31 | 1;

/// HAS_FLAGS and SEND_FLUSH.
const EXPORT_FLAGS: u16 = 0b101;

pub(crate) fn negotiate(client: &mut UnixStream, size_bytes: u64) -> io::Result<()> {
    client.write_all(GREETING)?;
    let _client_flags = word(client)?;
    loop {
        client.read_exact(&mut [0; 8])?;
        let (option, length) = (word(client)?, word(client)?);
        io::copy(&mut client.take(length.into()), &mut io::sink())?;
        if option == OPT_GO {
            let export = [&[0, 0][..], &size_bytes.to_be_bytes(), &EXPORT_FLAGS.to_be_bytes()].concat();
            reply(client, option, REP_INFO, &export)?;
            return reply(client, option, REP_ACK, &[]);
        }
        reply(client, option, REP_ERR_UNSUP, &[])?;
    }
}

fn word(client: &mut UnixStream) -> io::Result<u32> {
    let mut bytes = [0; 4];
    client.read_exact(&mut bytes)?;
    Ok(u32::from_be_bytes(bytes))
}

fn reply(client: &mut UnixStream, option: u32, kind: u32, data: &[u8]) -> io::Result<()> {
    let words = [option, kind, u32::try_from(data.len()).expect("replies are short")].map(u32::to_be_bytes);
    client.write_all(&[&OPTION_REPLY.to_be_bytes(), words.as_flattened(), data].concat())
}
