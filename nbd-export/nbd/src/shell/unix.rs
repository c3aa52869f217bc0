//! A unix socket that is watched for room to write only while it has had none lately.
//!
//! The kernel reports room each time the client reads a reply. With tokio's own socket that is one more wake-up for each request, which
//! the client pays for.

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

use super::listen::Stream;

/// After this many writes in a row found room, it is no longer watched for.
const WATCHED_WRITES: u32 = 64;

/// For one task, which polls for reading again after each write.
#[derive(Debug)]
pub(super) struct UnixSocket {
    /// `None` if it could not be registered; it is closed then.
    socket: Option<AsyncFd<UnixStream>>,
    watched_writes: u32,
}

impl UnixSocket {
    /// `stream` must be non-blocking.
    pub(super) fn new(stream: UnixStream) -> io::Result<Self> {
        Ok(Self { socket: Some(register(stream, Interest::READABLE)?), watched_writes: 0 })
    }

    pub(super) fn into_std(self) -> io::Result<UnixStream> {
        Ok(self.socket.ok_or(io::ErrorKind::NotConnected)?.into_inner())
    }

    /// Has the current runtime watch the socket, for room too during the next `writes`.
    pub(super) fn watch(&mut self, writes: u32) -> io::Result<()> {
        let stream = self.socket.take().ok_or(io::ErrorKind::NotConnected)?.into_inner();
        let interest = if writes > 0 { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
        (self.socket, self.watched_writes) = (Some(register(stream, interest)?), writes);
        Ok(())
    }

    pub(super) fn socket(&self) -> io::Result<&AsyncFd<UnixStream>> {
        Ok(self.socket.as_ref().ok_or(io::ErrorKind::NotConnected)?)
    }

    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        send: impl Fn(&UnixStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        if self.watched_writes == 0 {
            let budget = ready!(tokio::task::coop::poll_proceed(cx));
            match send(self.socket()?.get_ref()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.watch(WATCHED_WRITES)?,
                sent => {
                    budget.made_progress();
                    return Poll::Ready(sent);
                }
            }
        }
        loop {
            let socket = self.socket.as_ref().ok_or(io::ErrorKind::NotConnected)?;
            let Ok(sent) = ready!(socket.poll_write_ready(cx))?.try_io(|socket| send(socket.get_ref()))
            else {
                self.watched_writes = WATCHED_WRITES;
                continue;
            };
            self.watched_writes -= 1;
            if self.watched_writes == 0 {
                self.watch(0)?;
            }
            return Poll::Ready(sent);
        }
    }
}

#[expect(deprecated, reason = "unsound only for a type that misreports its descriptor")]
fn register(stream: UnixStream, interest: Interest) -> io::Result<AsyncFd<UnixStream>> {
    AsyncFd::with_interest(stream, interest)
}

impl Stream for UnixSocket {
    /// If the move fails, so does the connection's first read.
    fn on_move(&mut self) {
        drop(self.watch(0));
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.socket().ok().map(AsFd::as_fd)
    }
}

impl AsyncRead for UnixSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut ready = ready!(self.socket()?.poll_read_ready(cx))?;
            if let Ok(count) = ready.try_io(|socket| socket.get_ref().read(buf.initialize_unfilled())) {
                let count = count?;
                // A short read has emptied the socket, so no further call need find that out.
                if (1..buf.remaining()).contains(&count) {
                    ready.clear_ready();
                }
                buf.advance(count);
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for UnixSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |mut socket| socket.write(data))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |mut socket| socket.write_vectored(slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket()?.get_ref().shutdown(std::net::Shutdown::Write))
    }
}
