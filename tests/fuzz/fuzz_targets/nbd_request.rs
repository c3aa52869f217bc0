//! Any bytes as request headers under any terms: what is accepted lies within the export.
#![no_main]

use csnap_nbd::core::form::Form;
use csnap_nbd::core::request::{ChosenStatus, Command, Header, Terms, Verdict, judge};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Some((&flags, data)) = data.split_first() else { return };
    let bit = |n: u8| flags & (1 << n) != 0;
    let terms = Terms {
        block_min: 1,
        size_bytes: if bit(4) { u64::MAX >> 1 } else { 1 << 20 },
        read_only: bit(0),
        form: if bit(5) { Form::Extended } else if bit(1) { Form::Structured } else { Form::Simple },
        contexts: u32::from(bit(2)) * 3,
        fast_zero: bit(3),
    };
    for bytes in data.chunks_exact(terms.form.request_bytes()) {
        let Some(header) = Header::decode(terms.form, bytes) else { continue };
        assert_eq!(header.encode(terms.form), *bytes);
        if let Verdict::Accept(request) = judge(&header, &terms) {
            let mut len = request.len;
            if let Command::ChosenStatus { .. } = request.command {
                // Whatever there is serves as its payload.
                let payload = &data[..data.len().min(usize::try_from(len).expect("a few contexts"))];
                let Ok(chosen) = ChosenStatus::decode(payload, request.tag.offset, &terms) else { continue };
                assert!(!chosen.contexts.is_empty() && chosen.contexts.len() <= 3);
                len = chosen.len;
            }
            let end = request.tag.offset.checked_add(len).expect("no overflow");
            assert!(end <= terms.size_bytes || len == 0);
        }
    }
});
