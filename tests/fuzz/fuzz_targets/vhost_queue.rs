//! Any bytes as a guest's memory, with a virtqueue in it.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| drop(csnap_vhost::testing::serve_any_memory(data)));
