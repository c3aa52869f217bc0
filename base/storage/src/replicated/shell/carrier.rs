//! The I/O of a [`Link`]: connecting, sending and receiving.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use csnap_transport::Unreached;
use futures_util::future::{BoxFuture, OptionFuture};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::frame::Frames;
use super::lent::Borrower;
use super::protocol::{Answer, Call, Party, Reply, Request};
use super::wire::{self, FRAME_BYTES_MAX, Reader, Writer};
use super::{Action, Link, Session, tls};
use crate::posix::Engine;

/// What a carrier finds out about the stores, and what it is told.
#[derive(Default)]
pub(super) struct Findings {
    /// Why stores have refused this process.
    pub(super) refusals: BTreeMap<SocketAddr, String>,
    /// The attempts to connect since this was last reset.
    pub(super) attempts: usize,
    /// Further addresses to try.
    pub(super) found: Vec<SocketAddr>,
}

/// One task [runs](Self::run) it. Other threads may [send](Self::send) on its connection meanwhile.
pub(super) struct Carrier {
    session: Arc<Session>,
    start: Instant,
    /// The model for the engine of direct reads. Without it, the session asks for no permits.
    engine: Option<Engine>,
    line: Mutex<Line>,
    findings: Mutex<Findings>,
    /// The member on this host.
    pub(super) local: watch::Sender<Option<SocketAddr>>,
}

struct Line {
    link: Link,
    writer: Option<Writer>,
    /// When the task's timer fires.
    wakes_at: Option<Duration>,
}

impl Line {
    fn queue(&mut self, requests: &[Request]) {
        if let Some(writer) = &mut self.writer {
            let mut frames = Frames::default();
            requests.iter().for_each(|request| frames.push(request));
            writer.queue(frames);
        }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer.as_mut().map_or(Poll::Ready(Ok(())), |writer| writer.poll_send(context))
    }

    /// The link's deadline, if the timer would miss it. A timer that fires early is cheaper than one that moves with every call.
    fn earlier_deadline(&self) -> Option<Duration> {
        self.link.deadline().filter(|deadline| self.wakes_at.is_none_or(|at| *deadline < at))
    }
}

enum Connection<'a> {
    None,
    Dialing(BoxFuture<'a, Option<(Reader, Writer)>>),
    Open(Reader),
}

impl Carrier {
    pub(super) fn new(session: Arc<Session>, link: Link, engine: Option<Engine>) -> Self {
        let (line, findings, local) =
            (Mutex::new(Line { link, writer: None, wakes_at: None }), Mutex::default(), Default::default());
        Self { session, start: Instant::now(), engine, line, findings, local }
    }

    pub(super) fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock()
    }

    /// Sends the session's new calls from the calling thread. Whatever would wait is left to the task.
    pub(super) fn send(&self) {
        let is_done = self.line.try_lock().is_some_and(|mut line| {
            let requests = line.link.take_requests(self.start.elapsed());
            line.queue(&requests);
            let sent = line.poll_send(&mut Context::from_waker(Waker::noop()));
            matches!(sent, Poll::Ready(Ok(()))) && line.earlier_deadline().is_none()
        });
        if !is_done {
            self.session.submitted.notify_one();
        }
    }

    /// Never ends. The link gives up a connection that takes or says nothing.
    pub(super) async fn run(&self) {
        let (mut connection, mut timer) = (Connection::None, std::pin::pin!(sleep_until(self.start)));
        loop {
            let wakes_at = self.act(&mut connection);
            if let Some(at) = wakes_at.map(|at| self.start + at).filter(|at| *at != timer.deadline()) {
                timer.as_mut().reset(at);
            }
            let send_fails = poll_fn(|context| match self.line.lock().poll_send(context) {
                Poll::Ready(Err(_)) => Poll::Ready(()),
                _ => Poll::Pending,
            });
            let is_broken = tokio::select! {
                biased;
                () = send_fails => true,
                heard = self.hear(&mut connection) => heard.is_none(),
                () = self.session.submitted.notified() => false,
                () = &mut timer, if wakes_at.is_some() => {
                    self.line.lock().wakes_at = None;
                    false
                }
            };
            if is_broken {
                let mut line = self.line.lock();
                (connection, line.writer) = (Connection::None, None);
                line.link.on_closed(self.start.elapsed());
            }
        }
    }

    /// Does what the link wants, and returns when to wake.
    fn act<'a>(&'a self, connection: &mut Connection<'a>) -> Option<Duration> {
        let mut line = self.line.lock();
        while let Some(action) = line.link.poll(self.start.elapsed()) {
            match action {
                Action::Connect(address) => {
                    *connection = Connection::Dialing(Box::pin(self.dial(address)));
                    let mut findings = self.findings();
                    findings.attempts += 1;
                    line.link.learn(std::mem::take(&mut findings.found));
                }
                Action::Close => (*connection, line.writer) = (Connection::None, None),
                Action::Send(requests) => line.queue(&requests),
            }
        }
        line.wakes_at = line.earlier_deadline().or(line.wakes_at);
        line.wakes_at
    }

    /// Tells the link of a new connection, or of all replies that have arrived. `None` if the connection has failed. Dropping the
    /// future loses nothing.
    async fn hear(&self, connection: &mut Connection<'_>) -> Option<()> {
        match connection {
            Connection::None => std::future::pending().await,
            Connection::Dialing(dial) => {
                let (reader, writer) = dial.await?;
                self.on_connected(writer, reader.borrower.is_some() && self.engine.is_some());
                *connection = Connection::Open(reader);
            }
            Connection::Open(reader) => {
                let slowed = reader.borrower.as_ref().map(Borrower::slowed);
                let mut next = tokio::select! {
                    Some(()) = OptionFuture::from(slowed) => return None,
                    first = reader.next(FRAME_BYTES_MAX) => Some(first.ok()?.0),
                };
                let (mut line, now) = (self.line.lock(), self.start.elapsed());
                while let Some(reply) = next {
                    if let Reply::Pool(_, members) = &reply
                        && !self.session.is_local()
                    {
                        let local = members.iter().copied().find(is_on_this_host);
                        self.local.send_if_modified(|known| std::mem::replace(known, local) != local);
                    }
                    if let Reply::OutcomeAt(id, Ok(Answer::Permit(permit)), _) = &reply
                        && let Some(lent) = reader.borrower.as_ref()?.take()
                    {
                        line.link.on_lent(*id, permit, lent);
                    }
                    line.link.on_reply(now, reply);
                    next = reader.arrived(FRAME_BYTES_MAX).ok()?;
                }
            }
        }
        Some(())
    }

    fn on_connected(&self, writer: Writer, lends: bool) {
        let resume = self.session.is_registered().then_some(Call::Resume);
        let calls = resume.into_iter().chain([Call::WantPositions]);
        let mut line = self.line.lock();
        line.writer = Some(writer);
        line.queue(&Vec::from_iter(calls.map(|call| Request { id: 0, call })));
        line.link.on_connected(lends);
    }

    async fn dial(&self, address: SocketAddr) -> Option<(Reader, Writer)> {
        if self.session.is_local()
            && let Ok((mut reader, writer)) =
                wire::connect(address, tls(), Party::LocalClient(self.session.id())).await
        {
            if let Some((borrower, engine)) = reader.borrower.as_mut().zip(self.engine.as_ref()) {
                borrower.engine = Some(engine.apart().await);
            }
            return Some((reader, writer));
        }
        match wire::connect(address, tls(), Party::Client(self.session.id())).await {
            Ok(halves) => Some(halves),
            Err(Unreached::Away(_)) => None,
            Err(Unreached::Refused(why)) => {
                if self.findings().refusals.insert(address, why.clone()).as_ref() != Some(&why) {
                    tracing::warn!("the store at {address}: {why}");
                }
                None
            }
        }
    }
}

/// Only this host's own addresses can be bound. With `ip_nonlocal_bind`, any can, but then no route leads from it.
fn is_on_this_host(member: &SocketAddr) -> bool {
    std::net::UdpSocket::bind((member.ip(), 0)).is_ok_and(|socket| socket.connect(member).is_ok())
}

/// Carries a session of local reads to whichever replica is on this host. Never ends.
pub(super) async fn carry_local_reads(
    session: &Arc<Session>,
    mut address: watch::Receiver<Option<SocketAddr>>,
    engine: Option<Engine>,
) {
    loop {
        let link = address.borrow_and_update().map(|address| Link::new(Arc::clone(session), vec![address]));
        let carry = async {
            match link {
                Some(link) => Carrier::new(Arc::clone(session), link, engine.clone()).run().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = carry => {}
            Ok(()) = address.changed() => session.rewind(),
        }
    }
}
