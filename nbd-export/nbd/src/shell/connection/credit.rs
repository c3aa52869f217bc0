//! Credit for large reads in one piece.
//!
//! Such a reply cannot report an error once it has begun, so all of it is read first: 28 bytes of a client cost up to 64 MiB of ours.
//! As in TCP's slow start, a connection is trusted with as much as it has taken so far. Larger reads take turns with others of their size;
//! a turn ends when the client has taken as much, or else when [`UNTAKEN_BYTES_PER_SECOND`] has paid for it.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::{Sleep, sleep};

use crate::core::limits::{PAYLOAD_BYTES_MAX, STALL_TIME_MAX, UNTAKEN_BYTES_PER_SECOND};

/// Of this process, by the power of two of a read's length: a short turn does not wait behind long ones.
static TURNS: [Mutex<()>; PAYLOAD_BYTES_MAX.ilog2() as usize + 1] = [const { Mutex::const_new(()) }; _];

/// Of one connection. See the module.
#[derive(Default)]
pub(super) struct Credit {
    taken_bytes: u64,
    /// The same for large reads to look at, once there was one.
    published: Option<watch::Sender<u64>>,
    /// Runs while replies wait and none is taken.
    stall: Option<Pin<Box<Sleep>>>,
}

impl Credit {
    pub(super) fn on_sent(&mut self, bytes: usize) {
        self.stall = None;
        if self.taken_bytes < u64::from(PAYLOAD_BYTES_MAX) {
            self.taken_bytes += bytes as u64;
            if let Some(published) = &self.published {
                published.send_replace(self.taken_bytes);
            }
        }
    }

    /// Done when a read of so many bytes may begin.
    pub(super) fn admit(&mut self, bytes: u64) -> impl Future<Output = ()> + Send + use<> {
        let mut taken =
            self.published.get_or_insert_with(|| watch::Sender::new(self.taken_bytes)).subscribe();
        async move {
            let turn = tokio::select! {
                biased;
                () = has_taken(&mut taken, bytes) => return,
                turn = TURNS[bytes.ilog2() as usize].lock() => turn,
            };
            // On a task of its own: to leave does not end the turn.
            tokio::spawn(async move {
                let paid_after = Duration::from_millis(bytes * 1000 / UNTAKEN_BYTES_PER_SECOND);
                let _ = tokio::time::timeout(paid_after, has_taken(&mut taken, bytes)).await;
                drop(turn);
            });
        }
    }

    /// To be polled while the client takes nothing: ready when that was too long.
    pub(super) fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.published.is_none() {
            return Poll::Pending;
        }
        self.stall.get_or_insert_with(|| Box::pin(sleep(STALL_TIME_MAX))).as_mut().poll(cx)
    }
}

/// Never, if the client leaves before.
async fn has_taken(taken: &mut watch::Receiver<u64>, bytes: u64) {
    if taken.wait_for(|taken| *taken >= bytes).await.is_err() {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reads_that_nobody_takes_are_rationed_and_others_are_not() {
        let (began, bytes) = (Instant::now(), UNTAKEN_BYTES_PER_SECOND);
        let mut good = Credit::default();
        good.admit(bytes).await;
        good.on_sent(usize::try_from(bytes).expect("small"));
        for nth in 0..3 {
            Credit::default().admit(bytes).await;
            good.admit(bytes).await;
            assert_eq!(began.elapsed().as_secs(), nth);
        }
        Credit::default().admit(bytes / 8).await;
        assert_eq!(began.elapsed().as_secs(), 2, "a smaller one is not behind them");
        for (mut credit, is_closed) in [(good, true), (Credit::default(), false)] {
            let stalled = timeout(2 * STALL_TIME_MAX, poll_fn(|cx| credit.poll_stalled(cx))).await;
            assert_eq!(stalled.is_ok(), is_closed);
        }
    }
}
