//! The one process of each sort that lives through a history. Everything acknowledged is noted in the ledger, everything begun
//! before it is begun.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::message::volume::{Attach, FromServer, Identify, Place, ToServer};
use csnap_proto::{ChunkRange, InstanceId, Layer, RequestId, Secret, Sequence, SessionId, Term};
use csnap_server::core::{ConnId, Input};
use csnap_server::state::{Attached, Volume};
use csnap_storage::sim::{SimDisk, SimFile, SimNode};
use csnap_storage::{Access, Storage, StorageError};

use crate::content::{all_chunks, open_head, read_extents};
use crate::history::Step;
use crate::model::{Change, Ledger, name};
use crate::server::{Broken, Gone, Server};

/// Bytes left when the disk is full: enough for heads and journal, too little for the store to grow.
const FULL_BUT: u64 = 1 << 20;

/// Ticks while a request is on its way to the disk: enough for all the background work that it may begin.
const TICKS_ON_THE_WAY: u32 = 16;

const OPERATOR: ConnId = ConnId(1);
const WRITER: ConnId = ConnId(2);
const WRITERS_AGENT: ConnId = ConnId(4);
const CLIENT: SimNode = SimNode(1000);

/// The writer, as far as it outlives servers.
struct Writer {
    volume: &'static str,
    number: u8,
    /// What it writes to: the head, or a layer.
    open: Option<(Layer, SimFile)>,
    /// Chunks that it put into a layer, of which the server has not heard.
    raised: Vec<ChunkRange>,
}

struct Life {
    disk: SimDisk,
    ledger: Rc<RefCell<Ledger>>,
    broken: Broken,
    term: Term,
    server: Server,
    writer: Option<Writer>,
    writers: u8,
}

/// Lives through the steps, or until the server is gone.
pub(crate) async fn live(
    disk: SimDisk,
    ledger: Rc<RefCell<Ledger>>,
    broken: Broken,
    steps: Vec<Step>,
) -> Result<(), Gone> {
    ledger.borrow_mut().doing = "takeover";
    let term = Term(1);
    let server = Server::begin(&disk.storage(SimNode(term.0)), term, &broken).await?;
    let mut life = Life { disk, ledger, broken, term, server, writer: None, writers: 0 };
    identify(&mut life.server, OPERATOR, 1, Attach::Operator).await?;
    for step in steps {
        life.ledger.borrow_mut().doing = step.kind();
        life.take(step).await?;
    }
    Ok(())
}

impl Life {
    async fn take(&mut self, step: Step) -> Result<(), Gone> {
        match step {
            Step::Ask(change) => self.change(change).await,
            Step::RollBack { volume, snapshot, keep } => {
                let id = self.volume(volume).id;
                let to = self.server.state().snapshot_by_name(id, &name(snapshot)).expect("it was made");
                self.change(Change::RollBack { volume, snapshot, keep, identity: (id, to.epoch) }).await
            }
            Step::Flatten(clone) => self.flatten(clone).await,
            Step::DeleteWhileWriting { volume, snapshot, chunks } => {
                let id = self.ask(Change::DeleteSnapshot { volume, snapshot });
                self.let_time_pass()?;
                let query = self.server.say(WRITER, ToServer::QueryWrite { ranges: vec![chunks] });
                self.done(id).await?;
                self.granted(query, chunks, true).await
            }
            Step::Attach(volume) => self.attach(volume).await,
            Step::Write(chunks) if self.written().is_layered() => self.raise(chunks).await,
            Step::Write(chunks) => {
                let query = self.server.say(WRITER, ToServer::QueryWrite { ranges: vec![chunks] });
                self.granted(query, chunks, true).await
            }
            Step::Flush => self.flush().await,
            Step::Release => {
                self.flush().await?;
                self.writer = None;
                self.server.ask(WRITER, ToServer::Release).await.map(drop)
            }
            Step::Lose => {
                self.server.give(Input::Closed { conn: WRITER });
                self.redo().await?;
                self.writer = None;
                let writer = InstanceId([self.writers; 16]);
                let id = self.ask(reap(&self.server, writer));
                self.done(id).await
            }
            Step::Settle => self.server.settle().await,
            Step::Checkpoint => {
                let before = self.server.checkpoints;
                self.server.give(Input::CheckpointDue);
                self.server.until(|server| (server.checkpoints > before).then_some(())).await
            }
            Step::FullFor(chunks) => self.full_for(chunks).await,
            Step::Takeover => self.takeover().await,
        }
    }

    fn volume(&self, called: &str) -> &Volume {
        self.server.state().volume_by_name(&name(called)).expect("the history has made it")
    }

    /// The writer's volume.
    fn written(&self) -> &Volume {
        self.volume(self.writer.as_ref().expect("the history has attached one").volume)
    }

    async fn change(&mut self, change: Change) -> Result<(), Gone> {
        let id = self.ask(change);
        self.let_time_pass()?;
        self.done(id).await
    }

    /// Asks for a change; nothing is waited for.
    fn ask(&mut self, change: Change) -> RequestId {
        let mut ledger = self.ledger.borrow_mut();
        ledger.ask(change);
        self.server.say(OPERATOR, operate(&ledger))
    }

    /// Ticks, while the disk does nothing: what is in hand is on its way to it.
    fn let_time_pass(&mut self) -> Result<(), Gone> {
        for _ in 0..TICKS_ON_THE_WAY {
            self.server.pass(Duration::from_millis(50));
            self.server.turn()?;
        }
        Ok(())
    }

    /// Waits for the answer, with the writer doing its part.
    async fn done(&mut self, id: RequestId) -> Result<(), Gone> {
        loop {
            let is_advice = |message: &FromServer| {
                matches!(message, FromServer::SnapshotAdvice { .. } | FromServer::RollbackAdvice { .. })
            };
            let next = |server: &mut Server| server.take(|frame| frame.id == id || is_advice(&frame.message));
            let frame = self.server.until(next).await?;
            match frame.message {
                FromServer::SnapshotAdvice { advice } | FromServer::RollbackAdvice { advice } => {
                    self.flush().await?;
                    self.server.reply(WRITER, frame.id, ToServer::SnapshotAdviceOk { advice });
                }
                FromServer::Operated(_) => {
                    let done = self.ledger.borrow_mut().acknowledged();
                    if let (Change::Rename { volume, to }, Some(writer)) = (done, &mut self.writer)
                        && writer.volume == volume
                    {
                        writer.volume = to;
                    }
                    return Ok(());
                }
                other => return Err(Gone::Failed(format!("{:?}: {other:?}", self.ledger.borrow().in_hand))),
            }
        }
    }

    async fn attach(&mut self, volume: &'static str) -> Result<(), Gone> {
        self.writers += 1;
        let number = self.writers;
        identify(&mut self.server, WRITER, number, Attach::Writer(name(volume))).await?;
        self.writer = Some(Writer { volume, number, open: None, raised: Vec::new() });
        Ok(())
    }

    /// The file that the writer writes in this epoch. It makes a layer that is not there, with a durable name.
    async fn current_file(&mut self) -> Result<SimFile, Gone> {
        let (storage, volume) = (self.disk.storage(CLIENT), self.written().clone());
        let (layer, writer) = (volume.current_layer(), self.writer.as_mut().expect("it has a volume"));
        if let Some((_, file)) = writer.open.as_ref().filter(|(open, _)| *open == layer) {
            return Ok(file.clone());
        }
        let file = if volume.is_layered() {
            let file = match storage.create(&layer.path()).await {
                Err(StorageError::Exists { .. }) => storage.open(&layer.path(), Access::ReadWrite).await?,
                file => file?,
            };
            storage.sync_dir(&storage.open_dir("head").await?).await?;
            file
        } else {
            open_head(&storage, &volume, Access::ReadWrite).await?
        };
        writer.open = Some((layer, file.clone()));
        Ok(file)
    }

    async fn write(&mut self, chunks: ChunkRange) -> Result<(), Gone> {
        let (file, storage) = (self.current_file().await?, self.disk.storage(CLIENT));
        let volume = self.writer.as_ref().expect("it has a file").volume;
        for chunk in chunks.chunks() {
            let (offset, bytes) = self.ledger.borrow_mut().write(volume, chunk);
            storage.write(&file, offset, bytes.into()).await?;
        }
        Ok(())
    }

    /// Writes to the current layer, without a word.
    async fn raise(&mut self, chunks: ChunkRange) -> Result<(), Gone> {
        self.ledger.borrow_mut().untold = Some(self.written().current_layer());
        self.writer.as_mut().expect("it has a volume").raised.push(chunks);
        self.write(chunks).await
    }

    /// The agent of a dead writer makes durable what that raised, and tells the server.
    async fn redo(&mut self) -> Result<(), Gone> {
        let Some(Writer { number, open: Some((layer, file)), raised, .. }) =
            self.writer.take_if(|writer| !writer.raised.is_empty())
        else {
            return Ok(());
        };
        self.disk.storage(CLIENT).sync(&file).await?;
        let writer = InstanceId([number; 16]);
        let request = OperatorRequest::Redo { writer, volume: layer.volume, epoch: layer.epoch, raised };
        identify(&mut self.server, WRITERS_AGENT, 3, Attach::Operator).await?;
        let (sequence, lowest_unanswered) = (Sequence(1), Sequence(1));
        operated(
            self.server
                .ask(WRITERS_AGENT, ToServer::Operate { sequence, lowest_unanswered, request })
                .await?,
        )?;
        self.ledger.borrow_mut().untold = None;
        Ok(())
    }

    /// An operator copies to the clone's head what it has of others, and says so when that is durable.
    async fn flatten(&mut self, clone: &'static str) -> Result<(), Gone> {
        let (storage, clone) = (self.disk.storage(CLIENT), self.volume(clone).clone());
        self.ledger.borrow_mut().untold = Some(Layer::head(clone.id));
        let head = open_head(&storage, &clone, Access::ReadWrite).await?;
        for extent in self.server.state().head_map(clone.id, all_chunks(&clone)) {
            if matches!(extent.place, Place::Layer(layer) if layer.volume != clone.id) {
                let content = read_extents(&storage, &clone, &[extent]).await?;
                storage.write(&head, clone.chunk.offset_of(extent.range.first), content.into()).await?;
            }
        }
        storage.sync(&head).await?;
        self.change(Change::Flatten { volume: clone.id }).await?;
        self.ledger.borrow_mut().untold = None;
        Ok(())
    }

    /// Waits for a grant and overwrites what is granted, all of it or, on a full disk, none.
    async fn granted(&mut self, query: RequestId, chunks: ChunkRange, all: bool) -> Result<(), Gone> {
        let answer = self.server.answer(query).await?;
        let refused = if all { Vec::new() } else { vec![chunks] };
        match answer {
            FromServer::WriteOk { no_space, .. } if no_space == refused => {}
            other => return Err(Gone::Failed(format!("a write to {chunks:?}: {other:?}"))),
        }
        if all { self.write(chunks).await } else { Ok(()) }
    }

    /// First the data, then the word of what was raised.
    async fn flush(&mut self) -> Result<(), Gone> {
        let Some(Writer { volume, open: Some((layer, file)), raised, .. }) = &mut self.writer else {
            return Ok(());
        };
        self.disk.storage(CLIENT).sync(file).await?;
        if !raised.is_empty() {
            let commit = ToServer::Commit { epoch: layer.epoch, raised: std::mem::take(raised) };
            match self.server.ask(WRITER, commit).await? {
                FromServer::Committed => self.ledger.borrow_mut().untold = None,
                other => return Err(Gone::Failed(format!("a commit: {other:?}"))),
            }
        }
        self.ledger.borrow_mut().flushed(volume);
        Ok(())
    }

    async fn full_for(&mut self, chunks: ChunkRange) -> Result<(), Gone> {
        const ROOMY: u64 = 1 << 40;
        self.disk.set_capacity(Some(ROOMY));
        let used = ROOMY - self.disk.storage(CLIENT).free_bytes().await?;
        self.disk.set_capacity(Some(used + FULL_BUT));
        let query = self.server.say(WRITER, ToServer::QueryWrite { ranges: vec![chunks] });
        self.granted(query, chunks, false).await?;
        self.disk.set_capacity(None);
        // The server looks again after a while.
        self.server.pass(Duration::from_secs(2));
        Ok(())
    }

    /// The server is killed and another one takes over. The writer comes back to it, with what it has open.
    async fn takeover(&mut self) -> Result<(), Gone> {
        self.disk.crash_node(SimNode(self.term.0));
        self.term = self.term.next();
        self.server =
            Server::begin(&self.disk.storage(SimNode(self.term.0)), self.term, &self.broken).await?;
        identify(&mut self.server, OPERATOR, 1, Attach::Operator).await?;
        if let Some(Writer { volume, number, .. }) = self.writer {
            identify(&mut self.server, WRITER, number, Attach::Writer(name(volume))).await?;
        }
        Ok(())
    }
}

/// The request in hand, as it is sent and sent again.
fn operate(ledger: &Ledger) -> ToServer {
    let change = ledger.in_hand.expect("a request is in hand");
    let sequence = Sequence(ledger.sequence);
    ToServer::Operate { sequence, lowest_unanswered: sequence, request: change.request(ledger.token()) }
}

async fn identify(server: &mut Server, conn: ConnId, who: u8, attach: Attach) -> Result<(), Gone> {
    server.give(Input::Accepted { conn });
    let operator = u8::from(attach == Attach::Operator) << 7;
    let identify = Identify {
        session: SessionId([who | operator; 16]),
        secret: Secret([who; 16]),
        instance: InstanceId([who | operator; 16]),
        node: name("n1"),
        pid: u32::from(who),
        attach,
        cached_epoch: None,
    };
    match server.ask(conn, ToServer::Identify(identify)).await? {
        FromServer::IdentifyOk(_) => Ok(()),
        other => Err(Gone::Failed(format!("identifying: {other:?}"))),
    }
}

/// After a crash: every writer is lost and was seen dead, the operator sends what it has in hand again, and the server
/// works off what deletes left.
pub(crate) async fn recover(server: &mut Server, ledger: &Ledger) -> Result<(), Gone> {
    const AGENT: ConnId = ConnId(3);
    identify(server, AGENT, 2, Attach::Operator).await?;
    let writers: Vec<InstanceId> = server
        .state()
        .sessions()
        .filter(|session| session.attached != Attached::Operator)
        .map(|session| session.instance)
        .collect();
    for instance in writers {
        let request = reap(server, instance).request(ledger.token());
        let sequence = Sequence(instance.0[0].into());
        let lowest_unanswered = sequence;
        operated(server.ask(AGENT, ToServer::Operate { sequence, lowest_unanswered, request }).await?)?;
    }
    send_again(server, ledger).await?;
    server.settle().await
}

/// The operator comes to another server, and asks again for what it has in hand.
pub(crate) async fn send_again(server: &mut Server, ledger: &Ledger) -> Result<(), Gone> {
    identify(server, OPERATOR, 1, Attach::Operator).await?;
    if ledger.in_hand.is_some() {
        operated(server.ask(OPERATOR, operate(ledger)).await?)?;
    }
    Ok(())
}

/// The same, followed by further changes that need no writer.
pub(crate) async fn make_changes(
    server: &mut Server,
    ledger: &mut Ledger,
    changes: &[Change],
) -> Result<(), Gone> {
    send_again(server, ledger).await?;
    if ledger.in_hand.is_some() {
        ledger.acknowledged();
    }
    for change in changes {
        ledger.ask(*change);
        operated(server.ask(OPERATOR, operate(ledger)).await?)?;
        ledger.acknowledged();
    }
    Ok(())
}

/// What an agent says of a writer that it saw dead.
fn reap(server: &Server, writer: InstanceId) -> Change {
    let of_writer = server.state().sessions().filter(|session| session.instance == writer);
    let wrote = of_writer.filter_map(|session| session.attached.writes());
    Change::Reap { writer, wrote: wrote.last() }
}

fn operated(answer: FromServer) -> Result<OperatorReply, Gone> {
    match answer {
        FromServer::Operated(reply) => Ok(reply),
        other => Err(Gone::Failed(format!("sent again, and refused: {other:?}"))),
    }
}
