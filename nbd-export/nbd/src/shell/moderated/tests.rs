use std::future::poll_fn;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// How the next request is waited for.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    Watched,
    Timed,
    Awake,
}

fn ago(time: Duration) -> Instant {
    Instant::now().checked_sub(time).expect("the machine is up for longer")
}

struct Pair {
    client: UnixStream,
    ours: Moderated,
}

impl Pair {
    fn new(processors_suffice: fn() -> bool) -> Self {
        let (client, ours) = UnixStream::pair().expect("sockets");
        let ours = ours.into_std().and_then(UnixSocket::new).expect("registers");
        let window = PollingWindow::new(Instant::now(), processors_suffice);
        Self { client, ours: Moderated { window, ..Moderated::new(ours) } }
    }

    /// With a backlog, in a polling window that outlasts the test.
    async fn awake() -> Self {
        let mut pair = Self::new(|| true);
        pair.ours.window.on_overslept(Instant::now() + HOUR, Duration::ZERO);
        pair.leave_backlog().await;
        assert_eq!(pair.request().await, Next::Awake);
        pair
    }

    fn next(&self) -> Next {
        match self.ours.mode.as_ref().expect("open") {
            Mode::Watched(_) => Next::Watched,
            Mode::Paused(Paused { wait: Wait::Asleep { .. }, .. }) => Next::Timed,
            Mode::Paused(_) => Next::Awake,
        }
    }

    fn paused(&mut self) -> &mut Paused {
        let Some(Mode::Paused(paused)) = &mut self.ours.mode else { panic!("not paused") };
        paused
    }

    /// As if the pause should have been over for a second, and was waited for, or not.
    fn be_late(&mut self, has_slept: bool) {
        let (paused, due) = (self.paused(), ago(Duration::from_secs(1)));
        (paused.due, paused.wait) = (due, Wait::Asleep { since: has_slept.then_some(due) });
    }

    async fn request(&mut self) -> Next {
        self.client.write_u8(7).await.expect("sends");
        assert_eq!(self.ours.read_u8().await.expect("arrives"), 7);
        self.next()
    }

    async fn leave_backlog(&mut self) {
        self.ours.write_all(&vec![1; BACKLOG_BYTES]).await.expect("fits");
    }

    async fn take_backlog(&mut self) {
        self.client.read_exact(&mut vec![0; BACKLOG_BYTES]).await.expect("is there");
    }

    /// Polls once for a request; whether there was one.
    async fn look(&mut self) -> bool {
        poll_fn(|cx| {
            Poll::Ready(Pin::new(&mut self.ours).poll_read(cx, &mut ReadBuf::new(&mut [0])).is_ready())
        })
        .await
    }
}

#[tokio::test]
async fn only_a_client_with_a_backlog_is_paused() {
    let mut pair = Pair::new(|| false);
    assert_eq!(pair.request().await, Next::Watched);
    pair.leave_backlog().await;
    assert_eq!(pair.request().await, Next::Timed);
    assert_eq!(pair.request().await, Next::Timed);
    pair.take_backlog().await;
    assert_eq!(pair.request().await, Next::Watched);
}

#[tokio::test]
async fn no_byte_is_lost_when_sending_must_wait_in_a_pause() {
    let mut timed = Pair::new(|| false);
    timed.leave_backlog().await;
    assert_eq!(timed.request().await, Next::Timed);
    for mut pair in [timed, Pair::awake().await] {
        // More than a socket holds.
        let (replies, mut read) = (vec![1; 16 << 20], vec![0; 16 << 20]);
        tokio::try_join!(pair.ours.write_all(&replies[BACKLOG_BYTES..]), pair.client.read_exact(&mut read))
            .expect("all");
        assert!(read == replies);
        assert_eq!(pair.request().await, Next::Watched);
    }
}

#[tokio::test]
async fn a_late_timer_opens_a_window_only_if_the_backlog_is_gone() {
    for bytes in [1, BATCH_BYTES] {
        let mut pair = Pair::new(|| true);
        pair.leave_backlog().await;
        assert_eq!(pair.request().await, Next::Timed);
        pair.be_late(true);
        assert_eq!(pair.request().await, Next::Timed);
        pair.be_late(true);
        pair.take_backlog().await;
        pair.client.write_all(&vec![7; bytes]).await.expect("fits");
        pair.ours.read_exact(&mut vec![0; bytes]).await.expect("arrives");
        assert_eq!(pair.next(), Next::Awake, "{bytes} bytes");
        assert!(pair.paused().due <= Instant::now(), "who has no backlog is not kept waiting");
    }
}

#[tokio::test]
async fn time_spent_at_work_is_not_overslept() {
    let mut pair = Pair::new(|| true);
    pair.leave_backlog().await;
    pair.request().await;
    pair.be_late(false);
    let before = Instant::now();
    pair.look().await;
    assert_eq!(pair.paused().overslept(before + PAUSE), None);
    assert!(pair.paused().overslept(before + HOUR).is_some());
}

#[tokio::test]
async fn who_waits_awake_looks_again_by_himself_and_sleeps_again_after_the_window() {
    let mut pair = Pair::awake().await;
    pair.ours.window = PollingWindow::new(Instant::now(), || true);
    pair.paused().due = Instant::now() + Duration::from_millis(20);
    // In a task of its own, which the timeout does not wake.
    let requests = tokio::spawn(async move { [pair.request().await, pair.request().await] });
    let waits = tokio::time::timeout(Duration::from_secs(60), requests).await.expect("is woken");
    assert_eq!(waits.expect("does not panic"), [Next::Timed, Next::Timed]);
}

#[tokio::test]
async fn nobody_is_awake_for_a_client_that_is_silent_or_has_read_its_replies() {
    for (is_silent, has_read, expected) in
        [(false, false, Next::Awake), (true, false, Next::Watched), (false, true, Next::Watched)]
    {
        let mut pair = Pair::awake().await;
        if has_read {
            pair.take_backlog().await;
        }
        let (now, paused) = (Instant::now(), pair.paused());
        paused.due = now;
        paused.wait = Wait::Awake { heard: if is_silent { ago(SILENCE_MAX) } else { now + HOUR } };
        assert!(!pair.look().await);
        assert_eq!(pair.next(), expected, "silent {is_silent}, has read {has_read}");
    }
}

#[tokio::test]
async fn a_client_that_always_has_a_request_does_not_keep_the_thread() {
    let mut pair = Pair::awake().await;
    pair.take_backlog().await;
    let requests = [7; 4096];
    pair.client.write_all(&requests).await.expect("fits");
    let other = tokio::spawn(async {});
    pair.paused().due = Instant::now();
    for _ in requests {
        pair.ours.read_u8().await.expect("arrives");
    }
    assert!(other.is_finished());
}
