//! Reads, writes and flushes, with simple replies. Each turn submits all requests that have arrived, and sends all replies that are ready.

use std::fs::File;
use std::io::{IoSlice, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;

use anyhow::{Context, bail, ensure};
use csnap_storage::posix::AlignedBuffer;
use io_uring::{IoUring, opcode, squeue, types};

/// Requests in flight, and the most bytes of each.
const SLOTS: usize = 64;
const PAYLOAD_BYTES_MAX: usize = 1 << 20;

const INPUT_BYTES: usize = 4 << 20;
const REQUEST_BYTES: usize = 28;
const SIMPLE_REPLY: [u8; 8] = *b"\x67\x44\x66\x98\0\0\0\0";

const READ: u16 = 0;
const WRITE: u16 = 1;
const DISCONNECT: u16 = 2;
const FLUSH: u16 = 3;

/// Marks the completion of a receive. That of a request has the number of its slot.
const RECEIVED: u64 = u64::MAX;

struct Slot {
    reply: [[u8; 8]; 2],
    data: AlignedBuffer,
    /// Bytes that the request transfers, and those of them that follow its reply.
    len: usize,
    reply_len: usize,
}

pub(crate) struct Server {
    file: File,
    is_direct: bool,
    ring: IoUring,
    slots: Vec<Slot>,
    free: Vec<usize>,
    done: Vec<usize>,
    input: Vec<u8>,
    filled: usize,
}

impl Server {
    pub(crate) fn new(file: File, is_direct: bool) -> anyhow::Result<Self> {
        let ring = IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(128);
        let slot = |_| Slot {
            reply: [SIMPLE_REPLY; 2],
            data: AlignedBuffer::new(PAYLOAD_BYTES_MAX),
            len: 0,
            reply_len: 0,
        };
        Ok(Self {
            file,
            is_direct,
            ring: ring.context("this needs io_uring, of Linux 6.1 or later")?,
            slots: (0..SLOTS).map(slot).collect(),
            free: (0..SLOTS).collect(),
            done: Vec::new(),
            input: vec![0; INPUT_BYTES],
            filled: 0,
        })
    }

    /// Returns when the client has left, and nothing is in flight.
    pub(crate) fn serve(&mut self, client: &UnixStream) -> anyhow::Result<()> {
        let (mut is_open, mut is_receiving) = (true, false);
        self.filled = 0;
        while is_open || self.free.len() < SLOTS {
            if is_open && !is_receiving {
                let room = &mut self.input[self.filled..];
                let receive = opcode::Recv::new(
                    types::Fd(client.as_raw_fd()),
                    room.as_mut_ptr(),
                    room.len().try_into()?,
                );
                self.submit(&receive.build().user_data(RECEIVED));
                is_receiving = true;
            }
            self.ring.submit_and_wait(1)?;
            for completion in self.ring.completion() {
                let count = usize::try_from(completion.result());
                if completion.user_data() == RECEIVED {
                    let count = count.unwrap_or(0);
                    (is_open, is_receiving, self.filled) = (count > 0, false, self.filled + count);
                } else {
                    let slot = usize::try_from(completion.user_data())?;
                    ensure!(count == Ok(self.slots[slot].len), "I/O failed with {}", completion.result());
                    self.done.push(slot);
                }
            }
            if is_open && !is_receiving {
                is_open = self.start_requests()?;
            }
            self.send_replies(client);
        }
        Ok(())
    }

    /// Starts every request that has arrived whole. Returns whether the client stays.
    fn start_requests(&mut self) -> anyhow::Result<bool> {
        let mut at = 0;
        while let Some(header) = self.input[at..self.filled].first_chunk::<REQUEST_BYTES>() {
            let command = u16::from_be_bytes(header[6..8].try_into()?);
            let (cookie, offset) =
                (header[8..16].try_into()?, u64::from_be_bytes(header[16..24].try_into()?));
            let len = usize::try_from(u32::from_be_bytes(header[24..].try_into()?))?;
            ensure!(len <= PAYLOAD_BYTES_MAX, "a request of {len} bytes is too long");
            let payload = at + REQUEST_BYTES..at + REQUEST_BYTES + if command == WRITE { len } else { 0 };
            if command == DISCONNECT {
                return Ok(false);
            }
            if payload.end > self.filled {
                break;
            }
            at = payload.end;
            let number = self.free.pop().context("too many requests are in flight")?;
            let slot = &mut self.slots[number];
            (slot.reply[1], slot.len, slot.reply_len) = (cookie, len, if command == READ { len } else { 0 });
            slot.data.as_mut_slice()[..payload.len()].copy_from_slice(&self.input[payload]);
            self.start(number, command, offset)?;
        }
        self.input.copy_within(at..self.filled, 0);
        self.filled -= at;
        Ok(true)
    }

    fn start(&mut self, number: usize, command: u16, offset: u64) -> anyhow::Result<()> {
        let slot = &mut self.slots[number];
        let (data, file) = (&mut slot.data.as_mut_slice()[..slot.len], types::Fd(self.file.as_raw_fd()));
        let entry = match command {
            READ | WRITE if !self.is_direct => {
                self.done.push(number);
                return Ok(if command == READ {
                    self.file.read_exact_at(data, offset)
                } else {
                    self.file.write_all_at(data, offset)
                }?);
            }
            READ => opcode::Read::new(file, data.as_mut_ptr(), data.len().try_into()?).offset(offset).build(),
            WRITE => opcode::Write::new(file, data.as_ptr(), data.len().try_into()?).offset(offset).build(),
            FLUSH => opcode::Fsync::new(file).flags(types::FsyncFlags::DATASYNC).build(),
            other => bail!("command {other} is not supported"),
        };
        self.submit(&entry.user_data(number as u64));
        Ok(())
    }

    #[expect(unsafe_code, reason = "the kernel uses the buffers until the completion")]
    fn submit(&mut self, entry: &squeue::Entry) {
        // SAFETY: the buffers never move. A slot is not touched from here to its completion, nor the input during a receive. After
        // an error the process exits, and the ring is dropped before the buffers.
        unsafe { self.ring.submission().push(entry) }
            .expect("the queue has room for every slot and a receive");
    }

    fn send_replies(&mut self, mut client: &UnixStream) {
        let ready = self.slots.iter_mut().enumerate().filter(|(number, _)| self.done.contains(number));
        let parts = ready
            .flat_map(|(_, slot)| [slot.reply.as_flattened(), &slot.data.as_mut_slice()[..slot.reply_len]]);
        let mut parts: Vec<_> = parts.map(IoSlice::new).collect();
        let mut left = &mut parts[..];
        // A client that has left is noticed by the receive.
        while !left.is_empty()
            && let Ok(count) = client.write_vectored(left)
        {
            IoSlice::advance_slices(&mut left, count);
        }
        self.free.append(&mut self.done);
    }
}
