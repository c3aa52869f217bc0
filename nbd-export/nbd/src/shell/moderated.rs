//! A unix socket with interrupt moderation, as network cards have it, for exports that answer from the page cache.
//!
//! A client that reads with a deep queue is slower than its exporter, which then falls asleep after every request; and it is the
//! client who pays for waking it. So when requests arrive while a backlog of replies lies unread, the socket is taken out of the
//! reactor and looked at again after [`PAUSE`]: the client works off its backlog undisturbed, and the next requests come in a batch.
//! Where that timer proves too late for the client, the looks follow each other awake for a while: see [`PollingWindow`].
//!
//! Invariants: no pause begins for a client that has read its replies. Nobody is awake for one that was silent for [`SILENCE_MAX`], and
//! who is keeps no other task from its thread.
#![expect(
    clippy::disallowed_methods,
    reason = "the kernel's timer keeps real time, whatever the runtime's clock says"
)]

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::task;

use super::listen::Stream;
use super::polling::{PollingWindow, processors_suffice};
use super::unix::UnixSocket;

/// Unread replies that keep a client busy for longer than [`PAUSE`], bytes: a dozen reads of 4 KiB.
const BACKLOG_BYTES: usize = 48 << 10;

/// Between two looks at the socket of such a client.
const PAUSE: Duration = Duration::from_micros(60);

/// The same in a polling window, where a look costs no waking.
const PAUSE_AWAKE: Duration = Duration::from_micros(30);

/// So long a client with a backlog is waited for awake: it may have to be woken itself.
const SILENCE_MAX: Duration = Duration::from_micros(500);

/// What arrives in one piece of this size is a batch already, or a payload that more follows, bytes.
const BATCH_BYTES: usize = 1024;

/// See the module. For one task, which polls both directions again whenever one of them was ready.
#[derive(Debug)]
pub(super) struct Moderated {
    /// None after a change of mode failed: the socket is closed then.
    mode: Option<Mode>,
    /// No more than this is unread, bytes; the kernel is asked only when it may be a backlog.
    unread_max: usize,
    window: PollingWindow,
}

#[derive(Debug)]
enum Mode {
    /// The client wakes us.
    Watched(UnixSocket),
    /// We look by ourselves.
    Paused(Paused),
}

/// A socket outside the reactor.
#[derive(Debug)]
struct Paused {
    socket: std::os::unix::net::UnixStream,
    /// The runtime's own count in milliseconds.
    timer: AsyncFd<OwnedFd>,
    /// Of the next look.
    due: Instant,
    wait: Wait,
}

#[derive(Debug)]
enum Wait {
    /// The timer is set; `since` when it is waited for, all other work being done.
    Asleep { since: Option<Instant> },
    /// In a polling window; the client was `heard` last then.
    Awake { heard: Instant },
}

impl Paused {
    /// By how much the timer was late, if that is worth speaking of.
    fn overslept(&self, now: Instant) -> Option<Duration> {
        let Wait::Asleep { since: Some(since) } = self.wait else { return None };
        Some(now.saturating_duration_since(self.due.max(since))).filter(|late| *late > PAUSE)
    }

    fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Wait::Asleep { since } = &mut self.wait {
            since.get_or_insert_with(Instant::now);
            return self.timer.poll_read_ready(cx).map_ok(|mut ready| ready.clear_ready());
        }
        while Instant::now() < self.due {
            // Unlike a task that wakes itself, this lets the reactor have its turn, and alone it wakes no other thread.
            ready!(pin!(task::yield_now()).poll(cx));
        }
        // Who is always due must not keep the thread either.
        task::coop::poll_proceed(cx).map(|budget| {
            budget.made_progress();
            Ok(())
        })
    }
}

impl Moderated {
    /// Around a connected socket.
    pub(super) fn new(stream: UnixSocket) -> Self {
        let window = PollingWindow::new(Instant::now(), processors_suffice);
        Self { mode: Some(Mode::Watched(stream)), unread_max: 0, window }
    }

    /// The socket, back in the reactor.
    fn watched(&mut self) -> io::Result<Pin<&mut UnixSocket>> {
        if let Some(Mode::Paused(paused)) = self.mode.take_if(|mode| matches!(mode, Mode::Paused(_))) {
            self.mode = Some(Mode::Watched(UnixSocket::new(paused.socket)?));
        }
        match &mut self.mode {
            Some(Mode::Watched(stream)) => Ok(Pin::new(stream)),
            _ => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Looks at the socket next after a pause. Without a descriptor to spare for the timer it stays watched.
    fn pause(&mut self, now: Instant) -> io::Result<()> {
        let (pause, wait) = if self.window.is_open(now) {
            (PAUSE_AWAKE, Wait::Awake { heard: now })
        } else {
            (PAUSE, Wait::Asleep { since: None })
        };
        let (socket, timer) = match self.mode.take().ok_or(io::ErrorKind::NotConnected)? {
            Mode::Paused(Paused { socket, timer, .. }) => (socket, timer),
            Mode::Watched(stream) => {
                let Ok(timer) = new_timer() else {
                    self.mode = Some(Mode::Watched(stream));
                    return Ok(());
                };
                (stream.into_std()?, timer)
            }
        };
        if matches!(wait, Wait::Asleep { .. }) {
            let it_value = Timespec { tv_sec: 0, tv_nsec: pause.subsec_nanos().into() };
            let once = Itimerspec { it_value, it_interval: Timespec::default() };
            timerfd_settime(&timer, TimerfdTimerFlags::empty(), &once)?;
        }
        self.mode = Some(Mode::Paused(Paused { socket, timer, due: now + pause, wait }));
        Ok(())
    }

    fn has_backlog(&mut self) -> bool {
        if self.unread_max >= BACKLOG_BYTES {
            self.unread_max = self.descriptor().as_ref().map_or(0, unread_bytes);
        }
        self.unread_max >= BACKLOG_BYTES
    }

    fn poll_arrival(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while let Some(Mode::Paused(paused)) = &mut self.mode {
            ready!(paused.poll_due(cx))?;
            match paused.socket.read(buf.initialize_unfilled()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read.map(|count| buf.advance(count))),
            }
            let now = Instant::now();
            paused.due = now + PAUSE_AWAKE;
            let is_expected = matches!(paused.wait, Wait::Awake { heard } if now < heard + SILENCE_MAX);
            if !is_expected || !self.has_backlog() {
                break;
            }
        }
        self.watched()?.poll_read(cx, buf)
    }

    /// So many bytes have come: decides how the next ones are waited for.
    fn on_arrival(&mut self, bytes: usize) -> io::Result<()> {
        let trickles = (1..BATCH_BYTES).contains(&bytes);
        if !trickles && matches!(self.mode, Some(Mode::Watched(_))) {
            return Ok(());
        }
        if self.has_backlog() {
            return if trickles { self.pause(Instant::now()) } else { self.watched().map(drop) };
        }
        let Some(Mode::Paused(paused)) = &mut self.mode else { return Ok(()) };
        let now = Instant::now();
        if let Some(late) = paused.overslept(now) {
            self.window.on_overslept(now, late);
        }
        if !self.window.is_open(now) {
            return self.watched().map(drop);
        }
        // The replies to these may be a backlog again, and to fall asleep then would be to oversleep once more.
        (paused.due, paused.wait) = (now, Wait::Awake { heard: now });
        Ok(())
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if let Some(Mode::Paused(paused)) = &mut self.mode {
            match paused.socket.write_vectored(data) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
        self.watched()?.poll_write_vectored(cx, data)
    }
}

impl Stream for Moderated {
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        match self.mode.as_ref()? {
            Mode::Watched(stream) => stream.descriptor(),
            Mode::Paused(paused) => Some(paused.socket.as_fd()),
        }
    }
}

impl AsyncRead for Moderated {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(self.poll_arrival(cx, buf))?;
        Poll::Ready(self.on_arrival(buf.filled().len() - before))
    }
}

impl AsyncWrite for Moderated {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.poll_send(cx, data))?;
        self.unread_max = self.unread_max.saturating_add(count);
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.watched()?.poll_shutdown(cx)
    }
}

#[expect(deprecated, reason = "unsound for what lies about its descriptor; an OwnedFd cannot")]
fn new_timer() -> io::Result<AsyncFd<OwnedFd>> {
    let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
    AsyncFd::with_interest(timer, Interest::READABLE)
}

/// What the peer has not read yet, bytes with the kernel's overhead (`SIOCOUTQ`, the same request as `TIOCOUTQ`); 0 if it is not told.
#[allow(unsafe_code, reason = "no library in use wraps this ioctl")]
fn unread_bytes(socket: &impl AsFd) -> usize {
    use rustix::ioctl::{Getter, ioctl};
    // SAFETY: the request writes one `int` to its argument and does nothing else.
    let unread =
        unsafe { ioctl(socket, Getter::<{ linux_raw_sys::ioctl::TIOCOUTQ }, std::ffi::c_int>::new()) };
    unread.ok().and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests;
