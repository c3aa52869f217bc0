//! Connections to this store: who may say what, and how much memory all of it may take.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use csnap_proto::{Caller, Role};
use csnap_storage::posix::PosixFile;
use csnap_storage::replicated::frame::Frames;
use csnap_storage::replicated::protocol::{
    Call, Hello, PIECE_BYTES, Party, ROWS_MAX, Refusal, Reply, Request, Row, VERSION,
};
use csnap_storage::replicated::wire::{self, FRAME_BYTES_MAX, Reader, Writer};
use csnap_storage::replicated::{Lender, SharedBoard};
use csnap_transport::users::LocalPeer;
use csnap_transport::{Complaints, Hall, Stream, Tls, tcp};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::spawn_local;
use tokio::time::timeout;
use tracing::warn;

use crate::core::{ConnId, Input};
use crate::message::{Envelope, Order, Response};

const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);

/// The store never writes to another store's connection. Only keepalives show that its host is gone.
const DEAD_AFTER: Duration = Duration::from_secs(90);

/// A client that takes no reply for this long is dropped, so that its share of the memory returns.
const WRITE_WITHIN: Duration = Duration::from_secs(2);

/// The memory of all requests from their arrival until their replies are sent, and that of other stores' messages until the core has them.
const CLIENT_BYTES: usize = 32 << 20;
const PEER_BYTES: usize = 8 << 20;

/// The same for local reads. An exporter has a connection for each core, and must not hold up other hosts' writes.
const LOCAL_READ_BYTES: usize = 16 << 20;

/// What a request counts for besides its data. It also bounds the frames without data.
const REQUEST_BYTES: usize = 1024;

pub(super) type Memory = Option<OwnedSemaphorePermit>;

/// Replies, with the memory of their requests.
type Unsent = (Frames, Vec<Memory>);

pub(super) enum Event {
    Opened(ConnId, Connection),
    Input(Input, Memory),
}

/// The sending side of a client's or an operator's connection.
pub(super) struct Connection {
    queue: mpsc::UnboundedSender<Unsent>,
    /// By request.
    unanswered: BTreeMap<u64, Memory>,
    unsent: Unsent,
    /// The peer is a client over TCP, so it gets [`Reply::Pool`].
    wants_pool: bool,
    /// Takes the files that go with permits.
    lender: Option<Lender>,
}

impl Connection {
    pub(super) fn hold(&mut self, request: u64, memory: Memory) {
        self.unanswered.insert(request, memory);
    }

    pub(super) fn push(&mut self, request: Option<u64>, message: &impl serde::Serialize) {
        self.unsent.0.push(message);
        self.unsent.1.extend(request.and_then(|request| self.unanswered.remove(&request)));
    }

    /// Sends the files of a permit, and queues the reply. Without the files, it refuses the permit.
    pub(super) fn lend(&mut self, reply: Reply, files: Option<[PosixFile; 2]>) {
        let Reply::OutcomeAt(id, permit, position) = reply else { unreachable!("a permit has a position") };
        let is_lent =
            self.lender.as_ref().zip(files).is_some_and(|(lender, files)| lender.lend(&files).is_ok());
        self.push(
            Some(id),
            &Reply::OutcomeAt(id, if is_lent { permit } else { Err(Refusal::Invalid) }, position),
        );
    }

    pub(super) fn tell_pool(&mut self, pool: &Reply) {
        if self.wants_pool {
            self.push(None, pool);
        }
    }

    pub(super) fn flush(&mut self) {
        if !self.unsent.0.is_empty() {
            let _ = self.queue.send(std::mem::take(&mut self.unsent));
        }
    }
}

#[derive(Clone)]
struct Door {
    tls: Option<Tls>,
    board: Rc<SharedBoard>,
    events: mpsc::Sender<Event>,
    client_memory: Arc<Semaphore>,
    local_read_memory: Arc<Semaphore>,
    peer_memory: Arc<Semaphore>,
}

pub(super) async fn accept(
    listener: TcpListener,
    tls: Option<Tls>,
    board: Rc<SharedBoard>,
    events: mpsc::Sender<Event>,
) {
    let door = Door {
        tls,
        board,
        events,
        client_memory: Semaphore::new(CLIENT_BYTES).into(),
        local_read_memory: Semaphore::new(LOCAL_READ_BYTES).into(),
        peer_memory: Semaphore::new(PEER_BYTES).into(),
    };
    let (hall, complaints) = (Hall::default(), Rc::new(std::cell::RefCell::new(Complaints::default())));
    for conn in 0.. {
        let Ok((stream, from)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let (door, complaints, (mut place, _)) =
            (door.clone(), complaints.clone(), hall.enter(from.ip().into()));
        spawn_local(async move {
            let admitted = tokio::select! {
                admitted = timeout(HANDSHAKE_WITHIN, door.admit(stream)) => admitted,
                () = place.lost() => return,
            };
            drop(place);
            match admitted {
                Ok(Ok(Some((party, caller, reader, writer)))) => {
                    door.serve(conn, party, caller, reader, writer).await
                }
                Ok(Err(why)) if complaints.borrow_mut().next().1 => warn!("refused {from}: {why}"),
                _ => {}
            }
        });
    }
}

impl Door {
    /// `None` if the other side went away. Without TLS there is no caller, and the user may do everything.
    async fn admit(
        &self,
        stream: TcpStream,
    ) -> Result<Option<(Party, Option<Caller>, Reader, Writer)>, String> {
        if tcp::tune(&stream, DEAD_AFTER).is_err() || !matches!(stream.peek(&mut [0]).await, Ok(1)) {
            return Ok(None);
        }
        let (stream, caller, is_trusted) = match &self.tls {
            Some(tls) => tls.accept(stream).await.map(|(stream, caller)| (stream, Some(caller), true))?,
            None => match LocalPeer::of(&stream).await {
                Ok(peer) => (Stream::Tcp(stream), None, peer.is_root_or_us()),
                Err(_) => return Ok(None),
            },
        };
        let judge = |Hello { version, party }| match caller.as_ref().map(|caller| caller.role) {
            _ if !is_trusted => Err("only root and the store's own user may connect".to_owned()),
            _ if version != VERSION => Err(format!(
                "it speaks version {VERSION} of the protocol, not {version}; run the same csnap everywhere"
            )),
            None | Some(Role::Node) => Ok(()),
            Some(Role::Operator) if party != Party::Peer => Ok(()),
            Some(role) => Err(format!("a certificate with the role {role} has no access")),
        };
        let Ok(greeted) = wire::accept(stream, &self.board, judge).await else { return Ok(None) };
        greeted.map(|(party, reader, writer)| Some((party, caller, reader, writer)))
    }

    async fn serve(
        &self,
        conn: ConnId,
        party: Party,
        caller: Option<Caller>,
        reader: Reader,
        mut writer: Writer,
    ) {
        if party == Party::Peer {
            let _ = self.read_peer(reader, caller).await;
            return drop(writer);
        }
        let (queue, unsent) = mpsc::unbounded_channel();
        let refusals = queue.downgrade();
        let wants_pool = matches!(party, Party::Client(_));
        let _ = self
            .events
            .send(Event::Opened(
                conn,
                Connection {
                    queue,
                    unanswered: BTreeMap::new(),
                    unsent: Unsent::default(),
                    wants_pool,
                    lender: writer.lender.take(),
                },
            ))
            .await;
        let read = async {
            match party {
                Party::Client(session) | Party::LocalClient(session) => {
                    self.tell(Input::Client { conn, session }, None).await;
                    self.read_client(conn, reader).await
                }
                _ => self.read_operator(conn, reader, caller, refusals).await,
            }
        };
        tokio::select! {
            _ = read => {}
            () = write(writer, unsent) => {}
        }
        self.tell(Input::Closed { conn }, None).await;
    }

    async fn tell(&self, input: Input, memory: Memory) {
        let _ = self.events.send(Event::Input(input, memory)).await;
    }

    async fn read_client(&self, conn: ConnId, mut reader: Reader) -> io::Result<()> {
        loop {
            let (request, len): (Request, _) =
                reader.next(PIECE_BYTES + REQUEST_BYTES + ROWS_MAX * size_of::<Row>()).await?;
            let is_local = matches!(request.call, Call::LocalRead { .. } | Call::AskPermit { .. });
            let budget = if is_local { &self.local_read_memory } else { &self.client_memory };
            let memory = take(budget, request.call.bytes().max(len).min(PIECE_BYTES) + REQUEST_BYTES).await;
            self.tell(Input::Request { conn, request }, memory).await;
        }
    }

    async fn read_peer(&self, mut reader: Reader, caller: Option<Caller>) -> io::Result<()> {
        loop {
            let (envelope, len): (Envelope, _) = reader.next(FRAME_BYTES_MAX).await?;
            // A report is what gives a disk a node's place in the group.
            if matches!((envelope.body.report(), &caller), (Some(report), Some(caller)) if report.replica.node != caller.name)
            {
                return Ok(());
            }
            self.tell(Input::Peer(envelope), take(&self.peer_memory, len.min(PEER_BYTES)).await).await;
        }
    }

    async fn read_operator(
        &self,
        conn: ConnId,
        mut reader: Reader,
        caller: Option<Caller>,
        refusals: mpsc::WeakUnboundedSender<Unsent>,
    ) -> io::Result<()> {
        loop {
            let (order, _) = reader.next(REQUEST_BYTES).await?;
            let changes_group =
                matches!(order, Order::Add { .. } | Order::Remove { .. } | Order::Move { .. });
            if changes_group && caller.as_ref().is_some_and(|caller| caller.role != Role::Operator) {
                let mut frame = Frames::default();
                frame.push(&Response::Refused("this needs an operator's certificate".to_owned()));
                let _ = refusals.upgrade().map(|queue| queue.send((frame, Vec::new())));
            } else {
                self.tell(Input::Order { conn, order }, None).await;
            }
        }
    }
}

async fn take(memory: &Arc<Semaphore>, bytes: usize) -> Memory {
    Arc::clone(memory).acquire_many_owned(u32::try_from(bytes).expect("it is bounded")).await.ok()
}

async fn write(mut writer: Writer, mut unsent: mpsc::UnboundedReceiver<Unsent>) {
    while let Some((frames, _memory)) = unsent.recv().await {
        if writer.write_frames(frames, WRITE_WITHIN).await.is_err() {
            return;
        }
    }
}
