//! A unix socket with interrupt moderation, as network cards have it.
//!
//! A client that reads with a deep queue is slower than its exporter, which then falls asleep after every request; and it is the
//! client who pays for waking it. So when requests arrive while a backlog of replies lies unread, the socket is taken out of the
//! reactor and looked at again after [`PAUSE`]: the client works off its backlog undisturbed, and the next requests come in a batch.
//!
//! Invariant: nothing is delayed for a client that has read its replies, so one with a shallow queue never is. Nobody spins.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::UnixStream;

/// Unread replies that keep a client busy for longer than [`PAUSE`], bytes: a dozen reads of 4 KiB.
const BACKLOG_BYTES: usize = 48 << 10;

/// Between two looks at the socket of such a client.
const PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 60_000 };

/// What arrives in one piece of this size is a batch already, or a payload that more follows, bytes.
const BATCH_BYTES: usize = 1024;

/// See the module. For one task, which polls both directions again whenever one of them was ready.
#[derive(Debug)]
pub(super) struct Moderated {
    /// None after a change of mode failed: the socket is closed then.
    mode: Option<Mode>,
    /// No more than this is unread, bytes; the kernel is asked only when it may be a backlog.
    unread_max: usize,
}

#[derive(Debug)]
enum Mode {
    /// The client wakes us.
    Watched(UnixStream),
    /// A timer does; the runtime's own count in milliseconds.
    Timed(std::os::unix::net::UnixStream, AsyncFd<OwnedFd>),
}

impl Moderated {
    /// Around a connected socket.
    pub(super) fn new(stream: UnixStream) -> Self {
        Self { mode: Some(Mode::Watched(stream)), unread_max: 0 }
    }

    /// The socket, back in the reactor.
    fn watched(&mut self) -> io::Result<Pin<&mut UnixStream>> {
        if let Some(Mode::Timed(socket, _)) = self.mode.take_if(|mode| matches!(mode, Mode::Timed(..))) {
            self.mode = Some(Mode::Watched(UnixStream::from_std(socket)?));
        }
        match &mut self.mode {
            Some(Mode::Watched(stream)) => Ok(Pin::new(stream)),
            _ => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Looks at the socket next after the pause. Without a descriptor to spare for the timer it stays watched.
    fn pause(&mut self) -> io::Result<()> {
        self.mode = match self.mode.take() {
            Some(Mode::Watched(stream)) => Some(match new_timer() {
                Ok(timer) => Mode::Timed(stream.into_std()?, timer),
                Err(_) => Mode::Watched(stream),
            }),
            other => other,
        };
        if let Some(Mode::Timed(_, timer)) = &self.mode {
            let once = Itimerspec { it_value: PAUSE, it_interval: Timespec::default() };
            timerfd_settime(timer, TimerfdTimerFlags::empty(), &once)?;
        }
        Ok(())
    }

    fn has_backlog(&mut self) -> bool {
        if self.unread_max >= BACKLOG_BYTES {
            self.unread_max = match &self.mode {
                Some(Mode::Watched(stream)) => unread_bytes(stream),
                Some(Mode::Timed(socket, _)) => unread_bytes(socket),
                None => 0,
            };
        }
        self.unread_max >= BACKLOG_BYTES
    }

    fn poll_arrival(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(Mode::Timed(socket, timer)) = &mut self.mode {
            ready!(timer.poll_read_ready(cx))?.clear_ready();
            match socket.read(buf.initialize_unfilled()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read.map(|count| buf.advance(count))),
            }
        }
        self.watched()?.poll_read(cx, buf)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if let Some(Mode::Timed(socket, _)) = &mut self.mode {
            match socket.write(data) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
        self.watched()?.poll_write(cx, data)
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
        let trickles = (1..BATCH_BYTES).contains(&(buf.filled().len() - before));
        Poll::Ready(if trickles && self.has_backlog() { self.pause() } else { self.watched().map(drop) })
    }
}

impl AsyncWrite for Moderated {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let count = ready!(self.poll_send(cx, data))?;
        self.unread_max = self.unread_max.saturating_add(count);
        Poll::Ready(Ok(count))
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
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Whether a request that arrives now makes the exporter pause.
    async fn pauses(client: &mut UnixStream, ours: &mut Moderated) -> bool {
        client.write_u8(7).await.expect("sends");
        assert_eq!(ours.read_u8().await.expect("arrives"), 7);
        matches!(ours.mode, Some(Mode::Timed(..)))
    }

    #[tokio::test]
    async fn only_a_client_with_a_backlog_is_paused_and_no_byte_is_lost() {
        let (mut client, ours) = UnixStream::pair().expect("sockets");
        let mut ours = Moderated::new(ours);
        // More than a socket holds, so that sending must wait during a pause.
        let (replies, mut read) = (vec![1; 16 << 20], vec![0; 16 << 20]);
        assert!(!pauses(&mut client, &mut ours).await);
        ours.write_all(&replies[..BACKLOG_BYTES]).await.expect("fits");
        assert!(pauses(&mut client, &mut ours).await);
        assert!(pauses(&mut client, &mut ours).await);
        tokio::try_join!(ours.write_all(&replies[BACKLOG_BYTES..]), client.read_exact(&mut read))
            .expect("all");
        assert!(read == replies);
        assert!(!pauses(&mut client, &mut ours).await);
    }
}
