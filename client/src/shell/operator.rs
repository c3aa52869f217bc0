//! An operator's requests to the server: one at a time, each sent again after a failover with the same sequence, so that it
//! is done once and answered once.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Refusal, RefusalKind};
use csnap_proto::message::owner::{Consent, Obstacle, OwnerRequest};
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::message::volume::{Attach, FromServer, Identify, ToServer};
use csnap_proto::{
    Epoch, Frame, FrameDecoder, FreeBatchId, InstanceId, Name, RequestId, Secret, Sequence, SessionId, Term,
};
use csnap_transport::frames;
use csnap_transport::os::draw;
use tokio::sync::watch;

use super::config::ClientConfig;
use super::link::{Connected, ServerSource};
use crate::core::{Backoff, RequestError};

/// Pause before a server is asked for again.
const PAUSE: Duration = Duration::from_millis(20);

/// A server that does not answer an Identify for this long is taken for dead.
const IDENTIFY_PATIENCE: Duration = Duration::from_millis(2_000);

/// Why a request is not done.
#[derive(Debug, thiserror::Error)]
pub enum OperatorError {
    /// The server says no, and why.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// This process cannot ask.
    #[error(transparent)]
    Local(#[from] RequestError),
}

/// A session of an operator. Opened with the first request; given back by [`Self::close`].
#[derive(Debug)]
pub struct Operator {
    source: ServerSource,
    identity: Identify,
    sequence: Sequence,
    line: Option<Line>,
    /// Newest term identified with; answers of older ones do not count.
    term: Term,
    /// Newest term that serves, as far as this process was told.
    serves: watch::Receiver<Term>,
    user: Option<String>,
    consent: Option<Consent>,
}

/// What another process of the node needs to go on with an [`Operator`]'s session: its id, its secret, and its last request's number.
pub type SessionTicket = (SessionId, Secret, Sequence);

/// An identified connection.
#[derive(Debug)]
struct Line {
    connected: Connected,
    decoder: FrameDecoder,
    last_id: RequestId,
    term: Term,
    lease: Duration,
    is_introduced: bool,
    /// What the server was last told on this connection.
    consent: Option<Consent>,
    /// Of the last request.
    obstacle: Option<Obstacle>,
}

impl Operator {
    /// A session that is not open yet.
    ///
    /// # Errors
    /// The kernel gives no random numbers.
    pub fn new(source: ServerSource, node: Name, instance: InstanceId) -> Result<Self, OperatorError> {
        let identity = Identify {
            session: SessionId(draw()),
            secret: Secret(draw()),
            instance,
            node,
            pid: std::process::id(),
            attach: Attach::Operator,
            cached_epoch: None,
        };
        let (_, untold) = watch::channel(Term(0));
        Ok(Self {
            source,
            identity,
            sequence: Sequence(0),
            line: None,
            term: Term(0),
            serves: untold,
            user: None,
            consent: None,
        })
    }

    /// Takes over the session of another process, which must have stopped using it. The session then ends with this process instead.
    ///
    /// # Errors
    /// The session has ended.
    pub async fn inherit(
        config: &ClientConfig,
        (session, secret, sequence): SessionTicket,
    ) -> Result<Self, OperatorError> {
        let mut this = Self::new(config.source.clone(), config.node.clone(), config.instance)?
            .told_by(config.serves.clone());
        this.identity = Identify { session, secret, cached_epoch: Some(Epoch::BEFORE_ALL), ..this.identity };
        this.sequence = sequence;
        this.connect().await.map(|()| this)
    }

    /// For [`Self::inherit`].
    #[must_use]
    pub fn ticket(&self) -> SessionTicket {
        (self.identity.session, self.identity.secret, self.sequence)
    }

    /// Names the user that the history shows for this session's changes.
    pub fn introduce(&mut self, user: String) {
        self.user = Some(user);
    }

    /// States the consent for later snapshots and rollbacks.
    pub fn set_consent(&mut self, consent: Consent) {
        self.consent = Some(consent);
    }

    /// What caused the refusal of the last request.
    #[must_use]
    pub fn obstacle(&self) -> Option<Obstacle> {
        self.line.as_ref()?.obstacle
    }

    /// For a session that attaches something, and asks nothing.
    pub(super) fn attaching(mut self, attach: Attach) -> Self {
        self.identity.attach = attach;
        self
    }

    /// Waits until a server has the session, durably. A request does that by itself.
    ///
    /// # Errors
    /// The server does not take the session.
    pub async fn connect(&mut self) -> Result<(), OperatorError> {
        while self.line.is_none() {
            self.line = self.take_line().await?;
        }
        Ok(())
    }

    /// The same; from then on it is resumed, never opened anew.
    pub(super) async fn open(&mut self) -> Result<(), OperatorError> {
        self.connect().await?;
        self.identity.cached_epoch = Some(Epoch::BEFORE_ALL);
        Ok(())
    }

    /// Waits until a server has ended the session, or no longer knows it. Unlike [`Self::close`], this waits through a failover.
    pub async fn end(mut self) {
        while !matches!(self.ask(&ToServer::Release).await, Ok(Some(FromServer::Released)) | Err(_)) {
            self.line = None;
        }
    }

    /// Which session it is.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.identity.session
    }

    /// Learns from `serves` of the newest term that serves, and waits for no answer of an older one. Who has no such news
    /// waits for a frozen server until it has left a Renew unanswered.
    #[must_use]
    pub fn told_by(mut self, serves: watch::Receiver<Term>) -> Self {
        self.serves = serves;
        self
    }

    /// Asks, over as many servers as it takes; waits as long as none serves. Safe to give up by dropping the future: the
    /// request may or may not be done then.
    ///
    /// # Errors
    /// The server refused it.
    pub async fn request(&mut self, request: OperatorRequest) -> Result<OperatorReply, OperatorError> {
        self.sequence = self.sequence.next();
        let sequence = self.sequence;
        let message = ToServer::Operate { sequence, lowest_unanswered: sequence, request };
        let mut backoff = Backoff::default();
        loop {
            match self.ask(&message).await? {
                Some(FromServer::Operated(reply)) => return Ok(reply),
                Some(FromServer::Refused(refusal)) if refusal.kind == RefusalKind::Later => {
                    tokio::time::sleep(super::attach::RETRY_PAUSE).await;
                    continue;
                }
                Some(FromServer::Refused(refusal)) => return Err(refusal.into()),
                Some(_) | None => self.line = None,
            }
            if let Some(wait) = backoff.on_lost(self.term, self.identity.session) {
                tokio::time::sleep(wait).await;
            }
        }
    }

    /// Keeps the session open, and never returns: for whoever does something else meanwhile that must end with it. A server
    /// ends operators' sessions that it does not hear of for minutes. Safe to drop at any time.
    ///
    /// # Errors
    /// A server does not take the session any more.
    pub async fn stay(&mut self) -> Result<Infallible, OperatorError> {
        loop {
            let lease = self.line.as_ref().map_or(IDENTIFY_PATIENCE, |line| line.lease);
            tokio::time::sleep(lease / 3).await;
            let renewed = self.ask(&ToServer::Renew { forgotten: FreeBatchId(0) }).await?;
            if !matches!(renewed, Some(FromServer::Renewed { .. })) {
                self.line = None;
            }
        }
    }

    /// Gives the session back. Best effort: a server that is not there now keeps its record until this process is reaped.
    pub async fn close(mut self) {
        if let Some(line) = &mut self.line {
            let _ = tokio::time::timeout(IDENTIFY_PATIENCE, line.exchange(&ToServer::Release)).await;
        }
    }

    /// One attempt on one connection; `None` when it broke.
    async fn ask(&mut self, message: &ToServer) -> Result<Option<FromServer>, OperatorError> {
        let Some(mut line) = self.take_line().await? else { return Ok(None) };
        let term = line.term;
        let answer = tokio::select! {
            biased;
            answer = line.introduce_and_exchange(self.user.as_deref(), self.consent, message) => answer,
            error = superseded(&mut self.serves, term) => Err(error),
        };
        match answer {
            Ok(answer) => {
                self.line = Some(line);
                Ok(Some(answer))
            }
            Err(error) => {
                tracing::debug!(%error, "the connection to the server broke; asking the next");
                Ok(None)
            }
        }
    }

    /// The identified connection, or a new one; `None` when that broke before it was identified.
    async fn take_line(&mut self) -> Result<Option<Line>, OperatorError> {
        if let Some(line) = self.line.take() {
            return Ok(Some(line));
        }
        let connected = self
            .source
            .connect(self.term, &self.serves, |error| tracing::debug!(%error, "no server yet"))
            .await;
        let mut line = Line {
            term: connected.term,
            connected,
            decoder: FrameDecoder::default(),
            last_id: RequestId(0),
            lease: IDENTIFY_PATIENCE,
            is_introduced: false,
            consent: None,
            obstacle: None,
        };
        let message = ToServer::Identify(self.identity.clone());
        let term = line.term;
        let identified = tokio::select! {
            biased;
            identified = tokio::time::timeout(IDENTIFY_PATIENCE, line.identify(&message, self.term)) => identified,
            error = superseded(&mut self.serves, term) => Ok(Err(error)),
        };
        match identified {
            Ok(Ok(FromServer::IdentifyOk(ok))) => {
                line.lease = Duration::from_millis(ok.lease_ms).max(Duration::from_millis(100));
                self.term = line.term;
                return Ok(Some(line));
            }
            Ok(Ok(FromServer::Refused(refusal))) => return Err(refusal.into()),
            Ok(Ok(_)) | Err(_) => {}
            Ok(Err(error)) => tracing::debug!(%error, "the server did not take the session"),
        }
        tokio::time::sleep(PAUSE).await;
        Ok(None)
    }
}

/// Returns once a newer term than this one serves.
pub(super) async fn superseded(serves: &mut watch::Receiver<Term>, term: Term) -> io::Error {
    if serves.wait_for(|newest| *newest > term).await.is_err() {
        // Nobody tells any more.
        std::future::pending::<()>().await;
    }
    io::Error::other("a newer server has taken over")
}

impl Line {
    async fn identify(&mut self, message: &ToServer, newest: Term) -> io::Result<FromServer> {
        let id = self.send(message).await?;
        let frame = frames::answer(&mut self.connected.stream, &mut self.decoder, id).await?;
        if frame.term < newest {
            return Err(io::Error::other("a server of an older term"));
        }
        self.term = frame.term;
        Ok(frame.message)
    }

    async fn introduce_and_exchange(
        &mut self,
        user: Option<&str>,
        consent: Option<Consent>,
        message: &ToServer,
    ) -> io::Result<FromServer> {
        let is_first = !std::mem::replace(&mut self.is_introduced, true);
        let introduction = user
            .filter(|_| is_first)
            .map(|user| OperatorRequest::Policy(PolicyRequest::Introduce { user: user.to_owned() }));
        let obstacles = is_first.then_some(OperatorRequest::Owner(OwnerRequest::WantObstacles));
        let consent = consent
            .filter(|consent| self.consent.replace(*consent) != Some(*consent))
            .map(|consent| OperatorRequest::Owner(OwnerRequest::Consent(consent)));
        for request in [introduction, obstacles, consent].into_iter().flatten() {
            // The server takes a connection's requests in order, so this answer need not be waited for.
            self.send(&ToServer::Operate { sequence: Sequence(0), lowest_unanswered: Sequence(0), request })
                .await?;
        }
        self.obstacle = None;
        self.exchange(message).await
    }

    /// Sends and waits for the answer, renewing meanwhile; a server that leaves a Renew unanswered for half a lease is dead.
    async fn exchange(&mut self, message: &ToServer) -> io::Result<FromServer> {
        let id = self.send(message).await?;
        let mut renew: Option<RequestId> = None;
        loop {
            let patience = if renew.is_some() { self.lease / 2 } else { self.lease / 5 };
            match tokio::time::timeout(
                patience,
                frames::expect(&mut self.connected.stream, &mut self.decoder),
            )
            .await
            {
                Ok(frame) => {
                    let frame = frame?;
                    if frame.term != self.term {
                        continue;
                    }
                    if frame.id == id {
                        return Ok(frame.message);
                    }
                    if let FromServer::Obstacle(obstacle) = frame.message {
                        self.obstacle = Some(obstacle);
                    }
                    renew = renew.filter(|renew| *renew != frame.id);
                }
                Err(_) if renew.is_some() => return Err(io::ErrorKind::TimedOut.into()),
                Err(_) => renew = Some(self.send(&ToServer::Renew { forgotten: FreeBatchId(0) }).await?),
            }
        }
    }

    async fn send(&mut self, message: &ToServer) -> io::Result<RequestId> {
        self.last_id = self.last_id.next();
        let frame = Frame { id: self.last_id, term: Term(0), message: message.clone() };
        frames::send(&mut self.connected.stream, &frame).await?;
        Ok(self.last_id)
    }
}
