//! A group of stores on simulated disks, driven by hand.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::Bytes;
use csnap_storage::Storage;
use csnap_storage::replicated::protocol::{
    Answer, Call, Change, FileId, Outcome, Query, REPLICAS_MAX, Reply, Request,
};
use csnap_storage::sim::{Rng, SimDisk, SimNode, SimStorage, executor};
use csnap_store::core::{Input, Output, Settings, Store};
use csnap_store::disk::{Disk, DiskError, Job, Sizes};
use csnap_store::message::{Body, Replica, Response};

pub(crate) const SIZES: Sizes = Sizes { segment_bytes: 64 << 10, segments: 8, descriptors: 512 };

pub(crate) fn address_of(seat: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], seat))
}

pub(crate) fn name(seat: u16) -> csnap_proto::Name {
    format!("n{seat}").parse().expect("a name")
}

thread_local! {
    pub(crate) static QUORUM: Cell<usize> = const { Cell::new(REPLICAS_MAX) };
    pub(crate) static JOURNAL: Cell<Sizes> = const { Cell::new(SIZES) };
    static RANDOM: RefCell<Rng> = RefCell::new(Rng::new(1));
}

pub(crate) fn open(disk: &SimDisk, seat: u16, count: u16) -> Result<(Disk<SimStorage>, Store), DiskError> {
    disk.set_buffered();
    let sizes = JOURNAL.get();
    let random = || RANDOM.with_borrow_mut(Rng::next_u64);
    let (disk, recovered) =
        executor::run(Disk::open(disk.storage(SimNode(1)), &name(seat), random(), sizes))?;
    let settings = Settings {
        node: name(seat),
        address: address_of(seat),
        replicas: (0..count).map(|seat| (name(seat), address_of(seat))).collect(),
        quorum: QUORUM.get(),
        has_witness: false,
        sizes,
        pid: 1,
        dir: String::new(),
        seed: random(),
    };
    Ok((disk, Store::new(settings, recovered)))
}

/// Everything happens at once, and nothing is lost.
pub(crate) struct Group {
    pub(crate) disks: Vec<SimDisk>,
    pub(crate) stores: Vec<(Disk<SimStorage>, Store)>,
    /// Each with its receiver.
    pub(crate) said: Vec<(usize, Vec<u8>)>,
    pub(crate) outcomes: Vec<Outcome>,
    pub(crate) responses: Vec<Response>,
    /// The seat whose disk never answers, and the jobs for which that holds.
    pub(crate) hung: Option<usize>,
    pub(crate) hangs: fn(&Job) -> bool,
    /// Further seats whose disks hang.
    pub(crate) also_hung: Vec<usize>,
    pub(crate) hung_jobs: Vec<(usize, Job)>,
    /// The seat that misses messages, and the messages that it misses.
    pub(crate) deaf: Option<usize>,
    pub(crate) misses: fn(&Body) -> bool,
    pub(crate) down: Option<usize>,
    /// No message passes between these two sets of seats.
    pub(crate) cut: [Vec<usize>; 2],
    pub(crate) failures: Vec<(usize, String)>,
    /// Of the last change that [`Self::must`] has made.
    number: u64,
}

impl Group {
    pub(crate) fn new(count: u16) -> Self {
        Self::on((0..count).map(|seat| SimDisk::new(seat.into())).collect())
    }

    pub(crate) fn on(disks: Vec<SimDisk>) -> Self {
        let count = u16::try_from(disks.len()).expect("few");
        let stores =
            (0..).zip(&disks).map(|(seat, disk)| open(disk, seat, count).expect("it is sound")).collect();
        let mut group = Self {
            disks,
            stores,
            said: Vec::new(),
            outcomes: Vec::new(),
            responses: Vec::new(),
            hung: None,
            hangs: |_| true,
            also_hung: Vec::new(),
            hung_jobs: Vec::new(),
            deaf: None,
            misses: |body| matches!(body, Body::Raft(_)),
            down: None,
            cut: Default::default(),
            failures: Vec::new(),
            number: 0,
        };
        group.tick(60);
        group
    }

    pub(crate) fn give(&mut self, seat: usize, input: Input) {
        let mut inputs = VecDeque::from([(seat, input)]);
        for _ in 0..10_000 {
            let Some((seat, input)) = inputs.pop_front() else { return };
            let Some((disk, store)) = self.stores.get_mut(seat) else { continue };
            let is_missed = matches!(&input, Input::Peer(envelope) if (self.misses)(&envelope.body));
            if self.down == Some(seat) || self.deaf == Some(seat) && is_missed {
                continue;
            }
            store.set_overfilled(disk.is_overfilled());
            store.set_used_bytes(disk.used_bytes());
            store.take_in(input);
            for output in store.settle() {
                match output {
                    Output::Start(job)
                        if (self.also_hung.contains(&seat) || self.hung == Some(seat))
                            && (self.hangs)(&job) =>
                    {
                        self.hung_jobs.push((seat, job))
                    }
                    Output::Failed(why) => self.failures.push((seat, why)),
                    Output::Start(job) => {
                        inputs.push_back((seat, Input::Done(executor::run(disk.perform(job)))))
                    }
                    Output::Send { to, .. }
                        if self
                            .cut
                            .iter()
                            .all(|side| side.contains(&seat) || side.contains(&to.port().into())) => {}
                    Output::Send { to, envelope } => {
                        self.said.push((
                            to.port().into(),
                            postcard::to_stdvec(&envelope).expect("it has an encoding"),
                        ));
                        inputs.push_back((to.port().into(), Input::Peer(envelope)));
                    }
                    Output::Reply { reply: Reply::Outcome(_, outcome), .. } => self.outcomes.push(outcome),
                    Output::Respond { response, .. } => self.responses.push(response),
                    _ => {}
                }
            }
        }
    }

    /// Lets the hung disks do the jobs that they have so far.
    pub(crate) fn end_hung_jobs(&mut self) {
        for (seat, job) in std::mem::take(&mut self.hung_jobs) {
            let done = executor::run(self.stores[seat].0.perform(job));
            self.give(seat, Input::Done(done));
        }
    }

    /// Leaves each disk so much free space, and lets the stores measure it.
    pub(crate) fn leave_free(&mut self, bytes: u64) {
        self.leave_free_on(0..self.disks.len(), bytes);
    }

    pub(crate) fn leave_free_on(&mut self, seats: impl IntoIterator<Item = usize>, bytes: u64) {
        for disk in seats.into_iter().map(|seat| &self.disks[seat]) {
            disk.set_capacity(Some(1 << 40));
            let free = executor::run(disk.storage(SimNode(1)).free_bytes()).expect("it has no fault");
            disk.set_capacity(Some((1 << 40) - free + bytes));
        }
        self.tick(30);
    }

    pub(crate) fn tick(&mut self, count: usize) {
        (0..count * self.stores.len()).for_each(|turn| self.give(turn % self.stores.len(), Input::Tick));
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        self.stores.iter().position(|(_, store)| store.leads())
    }

    /// On a new connection of the one session.
    pub(crate) fn call(&mut self, call: Call) -> Option<Outcome> {
        let (leader, conn) = (self.leader()?, self.said.len() as u64);
        self.give(leader, Input::Client { conn, session: 1 });
        self.give(leader, Input::Request { conn, request: Request { id: 1, call } });
        self.outcomes.pop()
    }

    pub(crate) fn change(&mut self, number: u64, change: Change) -> Option<Outcome> {
        self.call(Call::Change { number, answered: 0, change })
    }

    pub(crate) fn create(&mut self, number: u64, path: &str) -> Option<Outcome> {
        self.change(number, Change::Create { path: path.to_owned() })
    }

    /// Makes the next change, which must succeed.
    pub(crate) fn must(&mut self, change: Change) -> Answer {
        self.number += 1;
        let conn = self.said.len() as u64;
        let outcome = self.call(Call::Change { number: self.number, answered: self.number - 1, change });
        self.give(self.leader().expect("there is a leader"), Input::Closed { conn });
        outcome.expect("it is answered").expect("it succeeds")
    }

    pub(crate) fn new_file(&mut self) -> FileId {
        let created = self.must(Change::Create { path: format!("file-{}", self.number) });
        let Answer::File(file) = created else { panic!("it is not created") };
        file
    }

    pub(crate) fn write_block(&mut self, file: FileId, offset: u64, byte: u8) {
        self.must(Change::Write { file, offset, is_urgent: false, data: vec![byte; 4096].into() });
    }

    /// In a seat's data file.
    pub(crate) fn byte_at(&self, seat: usize, file: FileId, offset: u64) -> Option<u8> {
        self.disks[seat].peek_at(&format!(".replica/files/{file}"), offset, 1)?.first().copied()
    }

    pub(crate) fn report_of(&self, seat: usize) -> Replica {
        self.stores[seat].1.view().members.swap_remove(seat).replica.expect("it knows itself")
    }

    /// Starts a seat's store again after a power loss.
    pub(crate) fn power_cycle(&mut self, seat: usize, seed: u64) {
        let disk = self.disks[seat].fork();
        disk.power_loss(seed);
        self.hung_jobs.retain(|(hung, _)| *hung != seat);
        self.restart(seat.try_into().expect("few"), disk);
    }

    pub(crate) fn write_a_file(&mut self) {
        let Some(Ok(Answer::File(file))) = self.create(1, "f") else { panic!("it is not created") };
        for number in 2..6 {
            let write = Change::Write {
                file,
                offset: number << 12,
                is_urgent: false,
                data: Bytes::from_static(b"data"),
            };
            assert_eq!(self.change(number, write), Some(Ok(Answer::Done)));
        }
    }

    pub(crate) fn read_first_write(&mut self) -> Option<Outcome> {
        let Some(Ok(Answer::File(file))) = self.call(Call::Query(Query::Look { path: "f".to_owned() }))
        else {
            return None;
        };
        self.call(Call::Query(Query::Read { file, offset: 2 << 12, len: 4 }))
    }

    /// Starts a seat's store on another disk.
    pub(crate) fn restart(&mut self, seat: u16, disk: SimDisk) {
        let count = u16::try_from(self.disks.len()).expect("few");
        self.stores[usize::from(seat)] = open(&disk, seat, count).expect("it opens");
        self.disks[usize::from(seat)] = disk;
    }

    pub(crate) fn follower(&self) -> usize {
        (self.leader().expect("there is a leader") + 1) % self.stores.len()
    }

    /// The disk of a single store after a power loss.
    pub(crate) fn crash(self) -> SimDisk {
        self.disks[0].power_loss(1);
        self.disks[0].fork()
    }
}
