//! Any bytes on a connection to a store: as they are, and as the body of a valid frame, which the fuzzer would seldom hit on.
#![no_main]

use csnap_storage::replicated::frame::{self, Decoder};
use csnap_storage::replicated::protocol::{Hello, Reply, Request};
use csnap_store::message::{Envelope, Order, Response};
use csnap_store::state::{Command, State};
use serde::de::DeserializeOwned;

fn drain<M: DeserializeOwned>(greeting: &[u8], frames: &[u8]) {
    let mut decoder = Decoder::default();
    decoder.buffer().extend([greeting, frames].concat());
    if let Ok(Some(_)) = decoder.greeting::<()>(64) {
        while let Ok(Some((_, len))) = decoder.next::<M>(1 << 16) {
            assert!(len <= frames.len().min(1 << 16));
        }
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut decoder = Decoder::default();
    decoder.buffer().extend(data);
    let _ = decoder.greeting::<Hello>(1024);

    let (greeting, valid) = (frame::greeting(&(), frame::PROTOCOL), frame::frames_of(data));
    for frames in [data, &valid] {
        drain::<Request>(&greeting, frames);
        drain::<Reply>(&greeting, frames);
        drain::<Envelope>(&greeting, frames);
        drain::<Order>(&greeting, frames);
        drain::<Response>(&greeting, frames);
    }
    // Messages between stores carry these.
    let _ = postcard::from_bytes::<State>(data);
    let _ = Command::decode(&data.to_vec().into());
});
