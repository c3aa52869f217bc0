//! A whole connection of the exporter, in virtual time: options, then pipelined requests, over a socket that takes any number of bytes at
//! once, to an export that may wait or fail. Replies stay in step, every request is answered once, and the export is given back.
#![no_main]

#[allow(dead_code, reason = "tests use the rest")]
#[path = "../../../nbd-export/nbd/tests/support/memory.rs"]
mod memory;
#[path = "../nbd.rs"]
mod nbd;

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use csnap_nbd::core::form::Form;
use csnap_nbd::core::request::Header;
use csnap_nbd::core::wire::{self, chunk, command, command_flag, option, option_reply};
use csnap_nbd::shell::serve::serve_one;
use libfuzzer_sys::arbitrary::Unstructured;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Larger than every piece that requests are cut into.
const SIZE: u64 = 1536 << 10;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Some((&mood, data)) = data.split_first() else { return };
    let exports = memory::MemoryExports::new(SIZE as usize);
    exports.memory.slow.store(mood & 1 != 0, SeqCst);
    exports.memory.full.store(mood & 2 != 0, SeqCst);
    exports.memory.damaged.store(if mood & 4 != 0 { SIZE / 2 } else { u64::MAX }, SeqCst);
    let socket_bytes = [13, 4099, 1 << 16, 1 << 20][usize::from(mood >> 6)];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(async {
        let (client, server) = tokio::io::duplex(socket_bytes);
        let (_stop, stopped) = tokio::sync::watch::channel(None);
        let most = SIZE.min(64 * socket_bytes as u64);
        let both =
            async { tokio::join!(serve_one(server, &*exports, stopped), converse(client, data, most)) };
        assert!(tokio::time::timeout(Duration::from_secs(3600), both).await.is_ok(), "it hangs");
    });
    assert_eq!(exports.opened.load(SeqCst), exports.released.load(SeqCst));
});

/// No request moves more than `most` bytes.
async fn converse(mut stream: DuplexStream, data: &[u8], most: u64) -> Result<()> {
    let u = &mut Unstructured::new(data);
    let form = negotiate(&mut stream, u).await?;
    let (mut said, mut unanswered) = (Vec::new(), BTreeMap::new());
    for cookie in 0..u.int_in_range(1..=12)? {
        let (header, payload) = any_request(u, form, cookie, most)?;
        said.extend([header.encode(form), payload].concat());
        unanswered.insert(cookie, header);
    }
    let (mut from, mut to) = tokio::io::split(stream);
    let replies = async {
        while !unanswered.is_empty() {
            take_reply(&mut from, form, &mut unanswered)
                .await
                .expect("a client that keeps in step is answered");
        }
    };
    tokio::join!(to.write_all(&said), replies).0?;
    // It leaves in the middle of something.
    let cut = u.int_in_range(0..=said.len())?;
    let last = [&said[..cut], u.bytes(u.len())?].concat();
    Ok(tokio::time::timeout(Duration::from_secs(1), to.write_all(&last)).await??)
}

async fn negotiate(stream: &mut DuplexStream, u: &mut Unstructured<'_>) -> Result<Form> {
    skip(stream, 18).await?;
    stream.write_u32(3).await?;
    let mut form = Form::Simple;
    while !u.is_empty() {
        let (number, bytes) = nbd::any_option(u)?;
        stream.write_all(&bytes).await?;
        if number == option::EXPORT_NAME {
            return skip(stream, 10).await.map(|()| form);
        }
        let kind = loop {
            assert_eq!(
                (stream.read_u64().await?, stream.read_u32().await?),
                (wire::OPTION_REPLY_MAGIC, number)
            );
            let (kind, len) = (stream.read_u32().await?, stream.read_u32().await?);
            skip(stream, len.into()).await?;
            if kind == option_reply::ACK || kind & option_reply::ERROR != 0 {
                break kind;
            }
        };
        match (number, kind) {
            (option::STRUCTURED_REPLY, option_reply::ACK) => form = Form::Structured,
            (option::EXTENDED_HEADERS, option_reply::ACK) => form = Form::Extended,
            (option::GO, option_reply::ACK) => return Ok(form),
            _ => {}
        }
    }
    Err("nothing more to say".into())
}

/// Any but DISC, with its payload.
fn any_request(u: &mut Unstructured, form: Form, cookie: u64, most: u64) -> Result<(Header, Vec<u8>)> {
    let command = *u.choose(&[0, 1, 3, 4, 5, 6, 7, 8])?;
    let flags = u.int_in_range(0..=127)? & u.int_in_range(0..=127)?;
    let (inside, fitting, small) =
        (u.int_in_range(0..=SIZE)?, u.int_in_range(0..=most)?, u.int_in_range(0..=48)?);
    let offset = *u.choose(&[0, inside, SIZE - small, u64::MAX - small])?;
    let huge = if form == Form::Extended { u64::MAX } else { u32::MAX.into() };
    let mut len = *u.choose(&[small, 512, fitting, huge - small])?;
    let mut payload = Vec::new();
    if command == command::WRITE || (form == Form::Extended && flags & command_flag::PAYLOAD_LEN != 0) {
        len = len.min(most);
        // As BLOCK_STATUS has it: a length, and contexts.
        payload.extend(fitting.to_be_bytes());
        for _ in 0..3 {
            payload.extend(u.int_in_range(0..=4u32)?.to_be_bytes());
        }
        payload.extend(vec![7; len as usize]);
        payload.truncate(len as usize);
    }
    Ok((Header { flags, command, cookie, offset, len }, payload))
}

async fn take_reply(
    from: &mut (impl AsyncRead + Unpin),
    form: Form,
    unanswered: &mut BTreeMap<u64, Header>,
) -> Result<()> {
    let (magic, word, cookie) = (from.read_u32().await?, from.read_u32().await?, from.read_u64().await?);
    let asked = unanswered.get(&cookie).expect("a request is answered once");
    let is_done = (word >> 16) as u16 & chunk::DONE != 0;
    let (len, is_last) = match (magic, form) {
        (wire::SIMPLE_REPLY_MAGIC, Form::Simple) if asked.command == command::READ && word == 0 => {
            (asked.len, true)
        }
        (wire::SIMPLE_REPLY_MAGIC, Form::Simple | Form::Structured) => (0, true),
        (wire::CHUNK_MAGIC, Form::Structured) => (from.read_u32().await?.into(), is_done),
        (wire::EXTENDED_CHUNK_MAGIC, Form::Extended) => {
            assert_eq!(from.read_u64().await?, asked.offset);
            (from.read_u64().await?, is_done)
        }
        _ => panic!("a reply begins with {magic:#x}"),
    };
    if is_last {
        unanswered.remove(&cookie);
    }
    skip(from, len).await
}

async fn skip(from: &mut (impl AsyncRead + Unpin), len: u64) -> Result<()> {
    from.read_exact(&mut vec![0; len as usize]).await?;
    Ok(())
}
