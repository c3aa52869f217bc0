//! Stores driven by hand, for what the simulation does not do to them: damaged files, and malformed messages.

#![allow(missing_docs, reason = "test functions are named for what they show")]

use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::Bytes;
use csnap_storage::replicated::protocol::{
    Answer, Call, Change, FILE_BYTES_MAX, Outcome, Query, REPLICAS_MAX, Refusal, Reply, Request,
};
use csnap_storage::sim::{Fault, FaultError, OperationKind, Rng, SimDisk, SimNode, SimStorage, executor};
use csnap_store::core::{Input, Output, Settings, Store};
use csnap_store::disk::{Disk, DiskError, Done, Job, Sizes};
use csnap_store::message::{Envelope, Order};
use csnap_store::state::Effect;

const SIZES: Sizes = Sizes { segment_bytes: 64 << 10, segments: 8 };

fn address_of(seat: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], seat))
}

fn open(disk: &SimDisk, seat: u16, count: u16) -> Result<(Disk<SimStorage>, Store), DiskError> {
    disk.set_buffered();
    let name = |seat| format!("n{seat}").parse().expect("a name");
    let (disk, recovered) =
        executor::run(Disk::open(disk.storage(SimNode(1)), &name(seat), u64::from(seat) + 1, SIZES))?;
    let settings = Settings {
        node: name(seat),
        address: address_of(seat),
        replicas: (0..count).map(|seat| (name(seat), address_of(seat))).collect(),
        quorum: REPLICAS_MAX,
        sizes: SIZES,
        pid: 1,
        dir: String::new(),
        seed: 1,
        #[cfg(feature = "canary")]
        canary: None,
    };
    Ok((disk, Store::new(settings, recovered)))
}

/// Everything happens at once, and nothing is lost.
struct Group {
    disks: Vec<SimDisk>,
    stores: Vec<(Disk<SimStorage>, Store)>,
    /// Each with its receiver.
    said: Vec<(usize, Vec<u8>)>,
    outcomes: Vec<Outcome>,
    /// The seat whose disk never answers.
    hung: Option<usize>,
}

impl Group {
    fn new(count: u16) -> Self {
        Self::on((0..count).map(|seat| SimDisk::new(seat.into())).collect())
    }

    fn on(disks: Vec<SimDisk>) -> Self {
        let count = u16::try_from(disks.len()).expect("few");
        let stores =
            (0..).zip(&disks).map(|(seat, disk)| open(disk, seat, count).expect("it is sound")).collect();
        let mut group = Self { disks, stores, said: Vec::new(), outcomes: Vec::new(), hung: None };
        group.tick(60);
        group
    }

    fn give(&mut self, seat: usize, input: Input) {
        let mut inputs = VecDeque::from([(seat, input)]);
        for _ in 0..10_000 {
            let Some((seat, input)) = inputs.pop_front() else { return };
            let Some((disk, store)) = self.stores.get_mut(seat) else { continue };
            store.take_in(input);
            for output in store.settle() {
                match output {
                    Output::Start(_) if self.hung == Some(seat) => {}
                    Output::Start(job) => {
                        inputs.push_back((seat, Input::Done(executor::run(disk.perform(job)))))
                    }
                    Output::Send { to, envelope } => {
                        self.said.push((
                            to.port().into(),
                            postcard::to_stdvec(&envelope).expect("it has an encoding"),
                        ));
                        inputs.push_back((to.port().into(), Input::Peer(envelope)));
                    }
                    Output::Reply { reply: Reply::Outcome(_, outcome), .. } => self.outcomes.push(outcome),
                    _ => {}
                }
            }
        }
    }

    fn tick(&mut self, count: usize) {
        (0..count * self.stores.len()).for_each(|turn| self.give(turn % self.stores.len(), Input::Tick));
    }

    fn leader(&self) -> Option<usize> {
        self.stores.iter().position(|(_, store)| store.leads())
    }

    /// On a new connection of the one session.
    fn call(&mut self, call: Call) -> Option<Outcome> {
        let (leader, conn) = (self.leader()?, self.said.len() as u64);
        self.give(leader, Input::Client { conn, session: 1 });
        self.give(leader, Input::Request { conn, request: Request { id: 1, call } });
        self.outcomes.pop()
    }

    fn change(&mut self, number: u64, change: Change) -> Option<Outcome> {
        self.call(Call::Change { number, answered: 0, change })
    }

    fn create(&mut self, number: u64, path: &str) -> Option<Outcome> {
        self.change(number, Change::Create { path: path.to_owned() })
    }

    fn write_a_file(&mut self) {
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

    /// The disk of a single store after a power loss.
    fn crash(self) -> SimDisk {
        self.disks[0].power_loss(1);
        self.disks[0].fork()
    }
}

#[test]
fn a_change_that_is_sent_again_gets_its_first_outcome_also_after_a_restart() {
    let mut group = Group::new(1);
    let first = group.create(1, "a");
    assert!(matches!(first, Some(Ok(Answer::File(_)))));
    assert_eq!(group.create(3, "early"), None);
    let mut group = Group::on(vec![group.crash()]);
    assert_eq!(group.create(1, "a"), first);
    assert_eq!(group.create(2, "a"), Some(Err(Refusal::Exists)));
    assert!(matches!(group.create(3, "early"), Some(Ok(Answer::File(_)))));
}

#[test]
fn no_name_leaves_the_pool_or_hides_the_replica() {
    let mut group = Group::new(1);
    for (number, path) in (1..).zip(["", "/a", "../a", ".replica", "a\0", &"a".repeat(300)]) {
        assert_eq!(group.create(number, path), Some(Err(Refusal::Invalid)), "{path:?}");
    }
}

#[test]
fn damage_is_refused_and_not_taken_for_a_torn_write() {
    let mut group = Group::new(1);
    group.write_a_file();
    let crashed = group.crash();
    for (path, offset, error) in [
        (".replica/journal/0", 3 * 4096 + 40, DiskError::Damaged("the journal")),
        (".replica/journal/0", 3 * 4096, DiskError::Damaged("the journal")),
        (".replica/checkpoint", 20, DiskError::Damaged("the checkpoint")),
        (".replica/checkpoint", 11, DiskError::Newer),
    ] {
        let disk = crashed.fork();
        disk.poke(path, offset, &[0xee]).unwrap();
        assert_eq!(open(&disk, 0, 1).err(), Some(error), "{path} at {offset}");
    }
    let foreign = SimDisk::new(1);
    foreign.put_file("pool.toml", b"").unwrap();
    assert_eq!(open(&foreign, 0, 1).err(), Some(DiskError::Foreign("pool.toml".to_owned())));
}

#[test]
fn no_malformed_message_ends_a_store() {
    let (mut rng, mut delivered) = (Rng::new(1), 0);
    for _ in 0..100 {
        let mut group = Group::new(3);
        group.write_a_file();
        for _ in 0..100 {
            let (seat, mut bytes) = group.said[rng.index(group.said.len())].clone();
            for _ in 0..=rng.below(2) {
                let at = rng.index(bytes.len());
                bytes[at] = [0, 1, 0x7f, bytes[at] ^ 1, bytes[at].wrapping_add(3)][rng.index(5)];
            }
            if let Ok(envelope) = postcard::from_bytes::<Envelope>(&bytes) {
                group.give(seat, Input::Peer(envelope));
                group.tick(1);
                delivered += 1;
            }
        }
    }
    assert!(delivered > 5000, "only {delivered} messages decoded");
}

#[test]
fn every_request_is_answered_whatever_its_range() {
    let edges = [0, 1, 4096, 4097, FILE_BYTES_MAX - 1, FILE_BYTES_MAX, FILE_BYTES_MAX + 1, u64::MAX];
    for (start, end) in edges.into_iter().flat_map(|start| edges.map(|end| (start, end))) {
        let mut group = Group::new(1);
        let Some(Ok(Answer::File(file))) = group.create(1, "f") else { panic!("it is not created") };
        let write = |offset| Change::Write { file, offset, is_urgent: false, data: Bytes::from_static(b"x") };
        let changes = [
            write(5000),
            write(start),
            Change::Punch { file, bytes: start..end },
            Change::Extend { file, len: end },
            Change::SetLen { file, len: start },
        ];
        for (number, change) in (2..).zip(changes) {
            assert!(group.change(number, change.clone()).is_some(), "{change:?}");
            for query in [
                Query::Read { file, offset: start, len: u32::try_from(end).unwrap_or(u32::MAX) },
                Query::Extents { file, bytes: start..end, most: u32::try_from(start).unwrap_or(u32::MAX) },
            ] {
                assert!(group.call(Call::Query(query.clone())).is_some(), "{query:?} after {change:?}");
            }
            let order = Order::Sums { file, bytes: start..end, at_least: 0 };
            group.give(0, Input::Order { conn: u64::MAX, order });
        }
        group.tick(100);
        assert!(matches!(group.create(7, "g"), Some(Ok(_))), "{start}..{end}");
    }
}

#[test]
fn a_quorum_of_all_does_not_wait_for_the_first_copy_of_a_new_replica() {
    let mut group = Group::new(3);
    group.stores.push(open(&SimDisk::new(3), 3, 4).unwrap());
    group.hung = Some(3);
    let leader = group.leader().unwrap();
    let order = Order::Add { node: "n3".parse().unwrap(), address: address_of(3) };
    group.give(leader, Input::Order { conn: u64::MAX, order });
    group.tick(60);
    let members = &group.stores[leader].1.state().members;
    assert_eq!((members.ids().count(), members.voters().count()), (4, 3));
    assert!(matches!(group.create(1, "a"), Some(Ok(_))));
    group.hung = Some((leader + 1) % 3);
    assert_eq!(group.create(2, "b"), None);
}

#[test]
fn a_block_that_rots_while_part_of_it_is_written_gets_no_matching_checksum() {
    let apply = |effects: Vec<Effect>| Job::Apply {
        effects: effects.into_iter().map(|effect| (9, effect)).collect(),
        is_replay: false,
    };
    for operations in 0.. {
        let medium = SimDisk::new(1);
        let (disk, _) = open(&medium, 0, 1).unwrap();
        executor::run(
            disk.perform(apply(vec![
                Effect::Create,
                Effect::Write { offset: 0, data: vec![1; 4096].into() },
            ])),
        );
        medium.set_stepped(true);
        let mut write = executor::Task::new(
            disk.perform(apply(vec![Effect::Write { offset: 0, data: vec![2; 100].into() }])),
        );
        let has_ended = write.run_operations(&medium, operations);
        medium.poke(".replica/files/9", 2000, b"rot").unwrap();
        assert!(write.run_operations(&medium, u64::MAX));
        medium.set_stepped(false);
        let read = executor::run(disk.perform(Job::Read { id: 1, file: 9, bytes: 0..4096 }));
        let Done::Read { blocks: Some(blocks), .. } = read else { panic!("{read:?}") };
        assert_eq!(blocks.damaged, [0], "after {operations} operations");
        if has_ended {
            break;
        }
    }
}

#[test]
fn a_replayed_truncation_zeroes_what_a_failed_sync_has_brought_back() {
    let apply = |effect: Effect, is_replay| Job::Apply { effects: vec![(9, effect)], is_replay };
    let write = |offset| Effect::Write { offset, data: vec![1; 8192].into() };
    let medium = SimDisk::new(1);
    let (disk, _) = open(&medium, 0, 1).unwrap();
    let sync = || Job::Checkpoint(medium.peek(".replica/checkpoint").unwrap());
    for job in
        [apply(Effect::Create, false), apply(write(0), false), sync(), apply(Effect::Resize(100), false)]
    {
        executor::run(disk.perform(job));
    }
    medium.fail(Fault { persistent: true, ..Fault::once(OperationKind::Sync, 1, FaultError::Io) });
    assert!(matches!(executor::run(disk.perform(sync())), Done::Failed(_)));
    medium.heal();
    for job in [apply(Effect::Resize(100), true), apply(write(8192), false)] {
        executor::run(disk.perform(job));
    }
    assert_eq!(medium.peek_at(".replica/files/9", 100, 8092).unwrap(), vec![0; 8092]);
}
