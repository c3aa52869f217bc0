//! Options and then any bytes as an NBD client's negotiation, before TLS and after it: where TLS is required, no export is asked about
//! without it.
#![no_main]

#[path = "../nbd.rs"]
mod nbd;

use csnap_nbd::core::handshake::{Answer, Ask, Handshake, Progress, Security};
use csnap_nbd::{Bitmap, Bitmaps, ExportInfo, Listed, OpenError};
use libfuzzer_sys::arbitrary::{Result, Unstructured};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let _ = negotiate(Unstructured::new(data));
});

fn negotiate(mut u: Unstructured) -> Result<()> {
    let mut security = *u.choose(&[Security::None, Security::Offered, Security::Required])?;
    let mut messages = vec![u.int_in_range(0..=4u32)?.to_be_bytes().to_vec()];
    while u.arbitrary()? {
        messages.push(nbd::any_option(&mut u)?.1);
    }
    messages.push(u.take_rest().to_vec());
    let mut out = Vec::new();
    let mut handshake = Handshake::new(security, &mut out);
    for mut input in messages.iter().map(Vec::as_slice) {
        loop {
            match handshake.advance(&mut input, &mut out) {
                Progress::NeedInput => break,
                Progress::StartTls => (handshake, security) = (handshake.secured(), Security::On),
                Progress::Ask(ask) => {
                    assert_ne!(security, Security::Required, "{ask:?} before TLS");
                    if handshake.answer(answer(ask), &mut out) != Progress::NeedInput {
                        return Ok(());
                    }
                }
                Progress::Attached(..) | Progress::Close(_) => return Ok(()),
            }
        }
    }
    Ok(())
}

fn answer(ask: Ask) -> Answer {
    let export = |name: String| match name.as_str() {
        "" | "mem" => Ok(demo()),
        _ => Err(OpenError::Refused("not given".to_owned())),
    };
    match ask {
        Ask::List => Answer::List(Ok(vec![Listed { name: "demo".to_owned(), description: String::new() }])),
        Ask::Info(name) | Ask::Open(name) => Answer::Export(export(name)),
        Ask::Bitmaps(_, Bitmaps::Named(names)) => {
            Answer::Bitmaps(Ok(names.into_iter().map(|name| Bitmap { name, id: 1 }).collect()))
        }
        Ask::Bitmaps(_, Bitmaps::All) => Answer::Bitmaps(Ok(vec![Bitmap { name: "a".to_owned(), id: 1 }])),
    }
}

fn demo() -> ExportInfo {
    ExportInfo {
        name: "demo".to_owned(),
        description: String::new(),
        size_bytes: 1 << 30,
        read_only: false,
        block_min: 1,
        block_preferred: 4096,
        multi_conn: true,
        fast_zero: false,
    }
}
