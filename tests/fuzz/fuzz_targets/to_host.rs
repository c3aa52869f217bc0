//! Any bytes as a request to the host daemon, which root reads from a peer without a certificate.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| csnap_host::fuzz_request(data));
