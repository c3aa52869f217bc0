//! A vhost-user front end with one queue and one request at a time. The numbers are those of the vhost-user and virtio specifications.

use std::fs::File;
use std::io::{IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use super::volumes::json;
use csnap_processes::cluster::{Cluster, wait_until};

pub(crate) const SET_FEATURES: u32 = 2;
pub(crate) const SET_VRING_NUM: u32 = 8;
pub(crate) const SET_VRING_ADDR: u32 = 9;
pub(crate) const SET_VRING_BASE: u32 = 10;
pub(crate) const GET_VRING_BASE: u32 = 11;
pub(crate) const SET_VRING_KICK: u32 = 12;
pub(crate) const SET_VRING_ERR: u32 = 14;
pub(crate) const SET_VRING_ENABLE: u32 = 18;
pub(crate) const SET_CONFIG: u32 = 25;
pub(crate) const ADD_MEM_REG: u32 = 37;
pub(crate) const REM_MEM_REG: u32 = 38;

pub(crate) const READ: u64 = 0;
pub(crate) const WRITE: u64 = 1;
pub(crate) const GET_ID: u64 = 8;
pub(crate) const DISCARD: u64 = 11;
pub(crate) const WRITE_ZEROES: u64 = 13;

/// Flush, the event index, protocol features and version 1.
const FEATURES: u64 = 1 << 9 | 1 << 29 | 1 << 30 | 1 << 32;

/// Addresses in the guest's memory. The descriptors are at 0.
const AVAILABLE: u64 = 0x1000;
const USED: u64 = 0x2000;
const HEADER: u64 = 0x3000;
const STATUS: u64 = 0x3100;
const DATA: u64 = 0x4000;
const MEMORY_BYTES: u64 = 8 << 20;
pub(crate) const REGION: [u64; 5] = [0, 0, MEMORY_BYTES, 0, 0];

pub(crate) struct Frontend {
    socket: UnixStream,
    pub(crate) memory: File,
    pub(crate) kick: File,
    pub(crate) error: File,
}

pub(crate) fn bytes_of(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

impl Frontend {
    /// The ring is neither started nor enabled.
    pub(crate) fn connect(cluster: &Cluster, volume: &str) -> Self {
        let disk = json(cluster, &["qemu", "--vhost-user", volume]);
        let socket =
            UnixStream::connect(disk["socket"].as_str().expect("a path")).expect("the exporter listens");
        socket.set_read_timeout(Some(Duration::from_secs(120))).expect("a socket");
        let memory = File::from(memfd_create("guest", MemfdFlags::CLOEXEC).expect("a file"));
        memory.set_len(MEMORY_BYTES).expect("it is sparse");
        let [kick, error] = [0, 0].map(|count| {
            eventfd(count, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).expect("an eventfd").into()
        });
        let this = Self { socket, memory, kick, error };
        this.ask(SET_FEATURES, &[FEATURES], None);
        this.ask(ADD_MEM_REG, &REGION, Some(&this.memory));
        this.ask(SET_VRING_ERR, &[0], Some(&this.error));
        this.ask(SET_VRING_NUM, &[128 << 32], None);
        this.ask(SET_VRING_ADDR, &[0, 0, USED, AVAILABLE, USED], None);
        this
    }

    pub(crate) fn start(self) -> Self {
        self.ask(SET_VRING_KICK, &[0], Some(&self.kick));
        self.ask(SET_VRING_ENABLE, &[1 << 32], None);
        self
    }

    /// Returns the reply or the acknowledgement.
    pub(crate) fn ask(&self, code: u32, body: &[u64], file: Option<&File>) -> u64 {
        self.send(code, body, file);
        self.reply()
    }

    pub(crate) fn send(&self, code: u32, body: &[u64], file: Option<&File>) {
        const VERSION_AND_NEED_REPLY: u32 = 9;
        let header = [code, VERSION_AND_NEED_REPLY, u32::try_from(8 * body.len()).expect("short")]
            .map(u32::to_le_bytes);
        let (bytes, file) = ([header.as_flattened(), &bytes_of(body)].concat(), file.map(AsFd::as_fd));
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        assert!(ancillary.push(SendAncillaryMessage::ScmRights(file.as_slice())));
        sendmsg(&self.socket, &[IoSlice::new(&bytes)], &mut ancillary, SendFlags::NOSIGNAL)
            .expect("it is connected");
    }

    pub(crate) fn reply(&self) -> u64 {
        let mut reply = [0; 20];
        (&self.socket).read_exact(&mut reply).expect("a reply");
        u64::from_le_bytes(*reply.last_chunk().expect("it is longer"))
    }

    fn load<const N: usize>(&self, at: u64) -> [u8; N] {
        let mut bytes = [0; N];
        self.memory.read_exact_at(&mut bytes, at).expect("it is in the memory");
        bytes
    }

    /// The device overwrites `data` if the request is one that returns data.
    pub(crate) fn submit(&self, kind: u64, offset: u64, data: &[u8]) {
        let store = |at, bytes: &[u8]| self.memory.write_all_at(bytes, at).expect("it is in the memory");
        let flags = if matches!(kind, READ | GET_ID) { 3 } else { 1 };
        let chain = [(HEADER, 16, 1, 1), (DATA, data.len() as u64, flags, 2), (STATUS, 1, 2, 0)];
        store(
            0,
            &bytes_of(
                chain.map(|(at, len, flags, next)| [at, len | flags << 32 | next << 48]).as_flattened(),
            ),
        );
        store(HEADER, &bytes_of(&[kind, offset / 512]));
        store(DATA, data);
        store(AVAILABLE + 2, &(u16::from_le_bytes(self.load(AVAILABLE + 2)) + 1).to_le_bytes());
        (&self.kick).write_all(&bytes_of(&[1])).expect("an eventfd");
    }

    /// The flags and the index of the used ring.
    pub(crate) fn used(&self) -> [u16; 2] {
        [USED, USED + 2].map(|at| u16::from_le_bytes(self.load(at)))
    }

    /// Waits for the `nth` answer, and returns its status.
    pub(crate) fn status_of(&self, nth: u16) -> u8 {
        wait_until("the request is answered", || self.used()[1] >= nth);
        u8::from_le_bytes(self.load(STATUS))
    }

    pub(crate) fn request(&self, kind: u64, offset: u64, data: &[u8]) -> u8 {
        let answered = self.used()[1];
        self.submit(kind, offset, data);
        self.status_of(answered + 1)
    }

    pub(crate) fn data<const N: usize>(&self) -> [u8; N] {
        self.load(DATA)
    }
}
