//! Brings a connection to rest for a handover. All other guests wait meanwhile, so this never waits long for the client.
//!
//! Replies that the client does not read are handed over with the socket.

use std::future::poll_fn;
use std::io;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{Connection, End};
use crate::core::limits::OUTPUT_HIGH_BYTES;
use crate::export::Export;

/// No further reply is prepared beyond so many unsent bytes.
pub(super) const UNSENT_BYTES_MAX: usize = 40 << 20;

/// Replies are sent for this long, rather than handed over.
const SEND_FOR: Duration = Duration::from_millis(20);

/// A client that stops in the middle of a large write, or has too many replies unread, is disconnected after this.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// What a connection at rest has in memory.
#[derive(Debug, Default)]
pub struct Buffered {
    /// What has arrived of the next requests.
    pub input: Vec<u8>,
    /// Replies that the socket has not taken.
    pub output: Vec<u8>,
}

impl<E: Export> Connection<E> {
    /// Goes on until the input stands between two requests, and all earlier requests have their replies.
    pub(super) async fn settle(&mut self) -> Result<(), End> {
        let (began, mut last_progress) = (Instant::now(), Instant::now());
        loop {
            if self.output.len() >= OUTPUT_HIGH_BYTES {
                let unsent = self.take_unsent();
                self.put_unsent(unsent);
            }
            // The device's keeper connects to the successor, and the kernel resends its requests.
            if self.work.space.as_ref().is_some_and(|space| space.is_waiting()) {
                return Err(io::Error::other("its writes were waiting for space during a handover").into());
            }
            self.handle()?;
            let is_in_request = self.receiving.is_some() || self.skipping.is_some();
            let is_done = !is_in_request && self.work.is_idle() && self.readings.is_empty();
            let is_overfull = self.unsent_bytes() >= UNSENT_BYTES_MAX;
            if is_done && (self.is_answered() || !is_overfull && began.elapsed() >= SEND_FOR) {
                return Ok(());
            }
            let waits_for_client = is_overfull || is_in_request && self.work.is_idle();
            match timeout(SEND_FOR, poll_fn(|cx| self.poll_progress(cx))).await {
                Ok(moved) => last_progress = moved.map(|()| Instant::now())?,
                Err(_) if waits_for_client && last_progress.elapsed() >= SILENCE_MAX => {
                    return Err(
                        io::Error::other("it was stopped in a large request during a handover").into()
                    );
                }
                Err(_) => {}
            }
        }
    }

    pub(super) fn take_unsent(&mut self) -> Vec<u8> {
        let mut unsent = Vec::with_capacity(self.unsent_bytes());
        while self.unsent_bytes() > 0 {
            let before = unsent.len();
            self.bodies.slices(&self.output).iter().for_each(|slice| unsent.extend_from_slice(slice));
            self.bodies.consume(&mut self.output, unsent.len() - before);
        }
        unsent
    }

    /// Has these bytes sent before any other reply.
    pub(in crate::shell) fn put_unsent(&mut self, unsent: Vec<u8>) {
        assert_eq!(self.unsent_bytes(), 0, "they come first");
        if !unsent.is_empty() {
            self.bodies.push(&self.output, unsent.into());
        }
    }
}
