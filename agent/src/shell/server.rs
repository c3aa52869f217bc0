//! Connections to the server: for clients, who get the socket, and our own as an operator.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use csnap_lockd::client::Identity;
use csnap_proto::frame::FrameDecoder;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Refusal};
use csnap_proto::message::volume::{Attach, FromServer, Identify, ToServer};
use csnap_proto::{Frame, InstanceId, Name, RequestId, Sequence, Term};
use csnap_transport::{Stream, Tls, frames, relay};
use tokio::net::TcpStream;

use super::dialer::Dialer;
use super::{Event, Events};
use crate::core::{Input, Ticket};

/// A suspected server must have answered a probe by then.
const PROBE_WITHIN: Duration = Duration::from_millis(250);

/// Data that a peer leaves unacknowledged this long breaks the connection: its node is gone.
const USER_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects with the options that every stream of csnap has.
pub(super) async fn connect(address: SocketAddr, tls: Option<&Tls>) -> io::Result<TcpStream> {
    let stream = relay::connect(address, tls).await?;
    csnap_transport::tcp::tune(&stream, USER_TIMEOUT)?;
    Ok(stream)
}

/// Connects on behalf of a client of this node.
pub(super) fn connect_for(dialer: Arc<Dialer>, ticket: Ticket, tcp: String, events: Events) {
    tokio::spawn(async move {
        let event = match dialer.for_client(&tcp).await {
            Ok(stream) => Event::Connected { ticket, stream },
            Err(_) => Event::Input(Input::ServerConnect { ticket, made: false }),
        };
        let _ = events.send(event).await;
    });
}

/// One operator session of the agent.
pub(super) struct Caller {
    dialer: Arc<Dialer>,
    node: Name,
    instance: InstanceId,
    identity: Identity,
    sequence: Sequence,
}

/// A connection on which the session is identified.
pub(super) struct Call {
    stream: Stream,
    decoder: FrameDecoder,
    next_id: RequestId,
    /// Term in whose name the server answered.
    pub(super) term: Term,
}

impl Caller {
    pub(super) fn new(dialer: Arc<Dialer>, node: Name, instance: InstanceId, identity: Identity) -> Self {
        Self { dialer, node, instance, identity, sequence: Sequence(0) }
    }

    fn identify(&self) -> ToServer {
        ToServer::Identify(Identify {
            session: self.identity.session,
            secret: self.identity.secret,
            instance: self.instance,
            node: self.node.clone(),
            pid: std::process::id(),
            attach: Attach::Operator,
            cached_epoch: None,
        })
    }

    /// Connects and identifies.
    pub(super) async fn call(&self, tcp: &str) -> anyhow::Result<Call> {
        let stream = Box::pin(self.dialer.authenticated(tcp)).await?;
        let mut call =
            Call { stream, decoder: FrameDecoder::default(), next_id: RequestId(1), term: Term(0) };
        let answer = call.ask(self.identify()).await?;
        call.term = answer.term;
        match answer.message {
            FromServer::IdentifyOk(_) => Ok(call),
            FromServer::Refused(refusal) => bail!("the server refused the agent: {refusal}"),
            _ => bail!("the server did not answer the agent's handshake"),
        }
    }

    /// One request. The outer error is the connection's, the inner one the server's answer.
    pub(super) async fn operate(
        &mut self,
        call: &mut Call,
        request: OperatorRequest,
    ) -> anyhow::Result<Result<OperatorReply, Refusal>> {
        self.sequence = self.sequence.next();
        let sequence = self.sequence;
        let ask = ToServer::Operate { sequence, lowest_unanswered: sequence, request };
        match call.ask(ask).await?.message {
            FromServer::Operated(reply) => Ok(Ok(reply)),
            FromServer::Refused(refusal) => Ok(Err(refusal)),
            _ => bail!("unexpected reply from the server"),
        }
    }
}

impl Call {
    async fn ask(&mut self, message: ToServer) -> anyhow::Result<Frame<FromServer>> {
        let id = self.next_id;
        self.next_id = id.next();
        frames::send(&mut self.stream, &Frame { id, term: Term(0), message }).await?;
        frames::answer(&mut self.stream, &mut self.decoder, id).await.context("the server did not answer")
    }
}

/// Asks suspected servers for an answer.
pub(super) struct Prober {
    caller: Arc<Caller>,
    events: Events,
}

impl Prober {
    pub(super) fn new(caller: Caller, events: Events) -> Self {
        Self { caller: Arc::new(caller), events }
    }

    pub(super) fn probe(&self, tcp: String, term: Term) {
        let (caller, events) = (self.caller.clone(), self.events.clone());
        tokio::spawn(async move {
            let answer = tokio::time::timeout(PROBE_WITHIN, caller.call(&tcp)).await;
            let alive = matches!(answer, Ok(Ok(call)) if call.term == term);
            let _ = events.send(Event::Input(Input::Probed { term, alive })).await;
        });
    }
}
