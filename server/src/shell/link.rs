//! The connection to the agent: orders come in, news goes out. When it closes, the agent is gone, and so is the server.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::Path;
use std::rc::Rc;

use anyhow::Context;
use csnap_proto::frame::FrameDecoder;
use csnap_proto::message::local::{FromAgent, ToAgent};
use csnap_proto::message::volume::NO_TERM;
use csnap_proto::{Frame, RequestId, Term};
use csnap_transport::frames;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

use super::answers::Answers;
use super::failure::Reporter;
use super::now;

/// What the agent wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// Take over and serve.
    Serve(Term),
    /// Finish and go.
    Drain,
}

/// The way back to the agent. Clones share the socket.
#[derive(Clone)]
pub(super) struct Link {
    news: mpsc::UnboundedSender<ToAgent>,
    /// What the pool owes us: without it we are of no use, and say so by silence.
    pub(super) answers: Rc<RefCell<Answers>>,
}

impl Link {
    /// Tells the agent; silently nothing once it is gone, for then the process ends anyway.
    pub(super) fn tell(&self, news: ToAgent) {
        let _ = self.news.send(news);
    }

    /// Answers a ping, unless the pool is out of reach from here: then the agent is to end us.
    fn pong(&self) {
        let mut answers = self.answers.borrow_mut();
        if answers.are_news(now()) {
            tracing::error!(
                "pool I/O is hung; no longer answering pings, so that another server can take over"
            );
        }
        if !answers.are_missing(now()) {
            self.tell(ToAgent::Pong);
        }
    }
}

/// Says hello. The receiver of orders is closed when the agent goes. Pings are answered here, on the thread that does
/// all the work: a server that is stuck does not answer.
pub(super) async fn connect(
    socket: &Path,
    address: SocketAddr,
) -> anyhow::Result<(Link, mpsc::UnboundedReceiver<Order>, Reporter)> {
    let mut stream = UnixStream::connect(socket).await.with_context(|| {
        format!("cannot reach the agent at {}; servers are started by agents", socket.display())
    })?;
    // Before anything else, also before the report of a failure.
    let message = ToAgent::ServerHello { tcp: address.to_string() };
    frames::send(&mut stream, &Frame { id: RequestId(0), term: NO_TERM, message }).await?;
    let reporter = Reporter::new(stream.as_fd().try_clone_to_owned()?.into());
    let (read, write) = stream.into_split();
    let (news, news_out) = mpsc::unbounded_channel();
    let (orders, orders_in) = mpsc::unbounded_channel();
    let link = Link { news, answers: Rc::default() };
    tokio::task::spawn_local(speak(write, news_out));
    tokio::task::spawn_local(listen(read, link.clone(), orders));
    Ok((link, orders_in, reporter))
}

async fn speak(mut socket: OwnedWriteHalf, mut news: mpsc::UnboundedReceiver<ToAgent>) {
    while let Some(message) = news.recv().await {
        if frames::send(&mut socket, &Frame { id: RequestId(0), term: NO_TERM, message }).await.is_err() {
            return;
        }
    }
}

async fn listen(mut socket: OwnedReadHalf, link: Link, orders: mpsc::UnboundedSender<Order>) {
    let mut decoder = FrameDecoder::default();
    loop {
        let message = match frames::expect(&mut socket, &mut decoder).await {
            Ok(frame) => frame.message,
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                return tracing::error!(%error, "protocol error on the connection to the agent");
            }
            Err(_) => return,
        };
        let order = match message {
            FromAgent::Ping => {
                link.pong();
                continue;
            }
            FromAgent::Serve { term } => Order::Serve(term),
            FromAgent::Drain => Order::Drain,
            other => {
                tracing::warn!("ignoring an unexpected message from the agent");
                tracing::debug!(?other, "the unexpected message");
                continue;
            }
        };
        if orders.send(order).is_err() {
            return;
        }
    }
}
