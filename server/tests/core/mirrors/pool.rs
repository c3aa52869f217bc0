//! One site of the model: a server's core, and the layers' content. A chunk holds one number, and the server's maps say where it is read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_mirror::core::Site;
use csnap_proto::message::mirror::{Change, MirrorReply, MirrorRequest};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::message::volume::{Attach, FromServer, Identify, Place, ToServer};
use csnap_proto::{Epoch, InstanceId, Layer, Name, PoolId, RequestToken, Secret, SessionId, Term, VolumeId};
use csnap_server::core::canary::Broken;
use csnap_server::core::{Config, ConnId};
use csnap_server::state::State;

use crate::desk::Desk;
use crate::words::{name, newcomer, range};

pub(super) const CHUNKS: u64 = 6;

pub(super) type Content = Vec<u32>;

/// A request was refused, or the runner has died. Either ends its round.
#[derive(Debug)]
pub(super) struct Stopped;

/// A process, named by the connection of its operator's session.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Process(u64);

pub(super) struct Pool {
    pub(super) desk: Desk,
    layers: BTreeMap<(Layer, u64), u32>,
    broken: Broken,
    connections: BTreeSet<u64>,
    last_number: u64,
}

pub(super) fn bytes_of(number: u64) -> [u8; 16] {
    u128::from(number).to_le_bytes()
}

impl Pool {
    pub(super) fn new(id: u8, broken: Broken) -> Self {
        let desk = Desk::over(Term(1), State::new(PoolId([id; 16])));
        let mut pool =
            Self { desk, layers: BTreeMap::new(), broken, connections: BTreeSet::new(), last_number: 0 };
        pool.crash();
        pool
    }

    pub(super) fn state(&self) -> &State {
        self.desk.core.state()
    }

    /// Every process ends, and another server takes over.
    pub(super) fn crash(&mut self) {
        for conn in self.connections.clone().into_iter().rev() {
            self.close(conn);
        }
        let (config, state) =
            (Config { broken: self.broken, ..Config::of(name("n1")) }, self.state().clone());
        self.desk = Desk::at(self.desk.wall, config, Term(state.term().0 + 1), state);
    }

    pub(super) fn pass(&mut self, time: Duration) {
        self.desk.wall.0 += u64::try_from(time.as_millis()).expect("it cannot fail");
        self.desk.pass(time);
        self.desk.sent.clear();
    }

    fn connect(&mut self, process: Option<Process>, attach: Attach) -> Result<u64, Stopped> {
        self.last_number += 1;
        let (conn, own) = (self.last_number, bytes_of(self.last_number));
        let instance = InstanceId(bytes_of(process.map_or(conn, |it| it.0)));
        let identify =
            Identify { session: SessionId(own), secret: Secret(own), instance, ..newcomer(1, attach) };
        let FromServer::IdentifyOk(_) = self.desk.identify(conn, identify) else { return Err(Stopped) };
        self.connections.insert(conn);
        Ok(conn)
    }

    fn close(&mut self, conn: u64) {
        if self.connections.remove(&conn) {
            self.desk.say(ConnId(conn), ToServer::Release);
        }
    }

    pub(super) fn start(&mut self) -> Process {
        Process(self.connect(None, Attach::Operator).expect("it cannot fail"))
    }

    pub(super) fn end(&mut self, process: Process) {
        self.close(process.0);
    }

    pub(super) fn ask(
        &mut self,
        process: Process,
        request: OperatorRequest,
    ) -> Result<OperatorReply, Stopped> {
        self.connections.get(&process.0).ok_or(Stopped)?;
        self.last_number += 1;
        let answer = self.desk.operate(process.0, self.last_number, request.clone());
        if request.is_mutating() && std::env::var_os("CSNAP_TRACE").is_some() {
            println!("site {}: {request:?}: {answer:.80?}", self.state().pool().0[0]);
        }
        let FromServer::Operated(reply) = answer else { return Err(Stopped) };
        Ok(reply)
    }

    /// A request of a process that ends after it.
    pub(super) fn command(&mut self, request: OperatorRequest) -> Result<OperatorReply, Stopped> {
        let process = self.start();
        let reply = self.ask(process, request);
        self.end(process);
        reply
    }

    pub(super) fn order(&mut self, request: MirrorRequest) -> Result<OperatorReply, Stopped> {
        self.command(OperatorRequest::Mirror(request))
    }

    pub(super) fn refusal(&mut self, request: MirrorRequest) -> String {
        let process = self.start();
        self.last_number += 1;
        let answer = self.desk.operate(process.0, self.last_number, OperatorRequest::Mirror(request));
        self.end(process);
        let FromServer::Refused(refusal) = answer else { panic!("{answer:?}") };
        refusal.to_string()
    }

    pub(super) fn change(&mut self, changes: Vec<(VolumeId, Change)>) -> Result<OperatorReply, Stopped> {
        self.order(MirrorRequest::Change { mirror: name("dr"), changes })
    }

    pub(super) fn list(&mut self) -> Site {
        let (mut site, mut after) = (Site::default(), None);
        loop {
            let rows = self.order(MirrorRequest::Rows { mirror: name("dr"), with_snapshots: true, after });
            let Ok(OperatorReply::Mirror(MirrorReply::Rows(rows))) = rows else { panic!("{rows:?}") };
            after = site.add(rows);
            if after.is_none() {
                return site;
            }
        }
    }

    pub(super) fn has_source(&self, id: RequestToken) -> bool {
        let (state, policies) = (self.state(), self.state().policies());
        let is_live = |volume| {
            state.volume(volume).is_some_and(|it| !it.is_doomed()) && !policies.trash().contains_key(&volume)
        };
        policies.mirrored().iter().any(|(volume, it)| it.id == id && it.role.is_source() && is_live(*volume))
    }

    pub(super) fn names(&self) -> BTreeSet<Name> {
        self.state().volumes().map(|it| it.name.clone()).collect()
    }

    fn place(&self, volume: VolumeId, snapshot: Option<Epoch>, chunk: u64) -> Place {
        let extents = match snapshot {
            Some(epoch) => self.state().locate(volume, epoch, range(chunk, 1)),
            None => self.state().head_map(volume, range(chunk, 1)),
        };
        // Before its first snapshot, a volume has no map.
        extents.first().map_or(Place::Layer(Layer::head(volume)), |extent| extent.place)
    }

    pub(super) fn read(&self, volume: VolumeId, snapshot: Option<Epoch>) -> Content {
        let read = |chunk| match self.place(volume, snapshot, chunk) {
            Place::Layer(layer) => self.layers.get(&(layer, chunk)).copied().unwrap_or(0),
            Place::Zero => 0,
            other => panic!("a thin volume has no {other:?}"),
        };
        (0..CHUNKS).map(read).collect()
    }

    /// Without a process, a guest writes.
    pub(super) fn write(
        &mut self,
        process: Option<Process>,
        volume: VolumeId,
        chunk: u64,
        value: u32,
    ) -> Result<(), Stopped> {
        if let Some(process) = process {
            self.connections.get(&process.0).ok_or(Stopped)?;
        }
        let of = self.state().volume(volume).ok_or(Stopped)?;
        let (name, epoch, is_layered) = (of.name.clone(), of.epoch, of.is_layered());
        let conn = self.connect(process, Attach::Writer(name))?;
        if is_layered {
            let commit = ToServer::Commit { epoch, raised: vec![range(chunk, 1)] };
            assert_eq!(self.desk.ask(ConnId(conn), commit), FromServer::Committed);
        }
        let Place::Layer(layer) = self.place(volume, None, chunk) else { panic!("it was written") };
        self.layers.insert((layer, chunk), value);
        self.close(conn);
        Ok(())
    }

    pub(super) fn changed(&self, volume: VolumeId, one: Epoch, other: Epoch) -> BTreeSet<u64> {
        let (ranges, rest) = self.state().changes(volume, (one.min(other), one.max(other)), None);
        assert_eq!(rest, None);
        ranges.into_iter().flat_map(|it| it.first.0..it.first.0 + it.count).collect()
    }
}
