//! Any bytes as each kind of object of a repository, at each layer of its decoding.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| csnap_backup::format::decode_as_anything(data));
