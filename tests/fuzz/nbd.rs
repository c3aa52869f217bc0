//! What an NBD client may say, drawn from the fuzzer's bytes: well framed, mostly plausible, and wrong in any one place.

use csnap_nbd::core::wire::{OPTION_MAGIC, option};
use libfuzzer_sys::arbitrary::{Result, Unstructured};

const NAMES: [&str; 5] = ["", "mem", "ro", "busy", "none"];
const QUERIES: [&str; 8] = [
    "base:allocation",
    "base:",
    "qemu:",
    "qemu:allocation-depth",
    "qemu:dirty-bitmap:",
    "qemu:dirty-bitmap:since-1",
    "csnap:shared",
    "x",
];

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat()
}

/// An option's number, and all of its bytes.
pub fn any_option(u: &mut Unstructured) -> Result<(u32, Vec<u8>)> {
    let (number, name, count) = (u.int_in_range(0..=12)?, *u.choose(&NAMES)?, u.int_in_range(0..=10u16)?);
    let mut payload = Vec::new();
    match number {
        option::EXPORT_NAME => payload.extend(name.bytes()),
        option::INFO | option::GO => {
            payload.extend(string(name).into_iter().chain(count.to_be_bytes()));
            for _ in 0..count {
                payload.extend(u.int_in_range(0..=4u16)?.to_be_bytes());
            }
        }
        option::LIST_META_CONTEXT | option::SET_META_CONTEXT => {
            payload.extend(string(name).into_iter().chain(u32::from(count).to_be_bytes()));
            for _ in 0..count {
                payload.extend(string(u.choose(&QUERIES)?));
            }
        }
        _ => {}
    }
    match u.int_in_range(0..=15)? {
        13 => payload.truncate(u.int_in_range(0..=payload.len())?),
        14 => payload.resize(u.int_in_range(0..=9000)?, u.arbitrary()?),
        15 => {
            let at = u.choose_index(payload.len())?;
            payload[at] = u.arbitrary()?;
        }
        _ => {}
    }
    let length = (payload.len() as u32).to_be_bytes();
    Ok((number, [&OPTION_MAGIC.to_be_bytes()[..], &number.to_be_bytes(), &length, &payload].concat()))
}
