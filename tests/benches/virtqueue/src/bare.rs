//! The least that a vhost-user-blk server can do: one queue, one buffer for each request, and direct I/O into the client's memory.
//! It trusts the client.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, anyhow};
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{IoUring, opcode};
use vhost::vhost_user::{Listener, VhostUserProtocolFeatures as Protocol, VhostUserVirtioFeatures};
use vhost_user_backend::{VhostUserBackendMut, VhostUserDaemon, VringRwLock, VringState, VringT};
use virtio_bindings::virtio_blk::{VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;
use virtio_queue::QueueT;
use vm_memory::{
    Address, Bytes, GuestAddress, GuestAddressSpace, GuestMemoryAtomic, GuestMemoryBackend, GuestMemoryMmap,
};
use vmm_sys_util::epoll::EventSet;
use vmm_sys_util::event::{EventConsumer, EventFlag, EventNotifier, new_event_consumer_and_notifier};

const QUEUE_SIZE: u16 = 256;
const SECTOR: u64 = 512;

type Memory = GuestMemoryAtomic<GuestMemoryMmap>;

struct Disk {
    file: File,
    sectors: u64,
    memory: Memory,
    ring: IoUring,
}

/// Serves one client after the other.
pub(crate) fn serve(socket: &str, path: &str) -> Result<()> {
    let mut listener = Listener::new(socket, true)?;
    loop {
        let file = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(path)?;
        let (sectors, memory) = (file.metadata()?.len() / SECTOR, Memory::new(GuestMemoryMmap::new()));
        let disk = Disk { file, sectors, memory: memory.clone(), ring: IoUring::new(QUEUE_SIZE.into())? };
        let mut daemon = VhostUserDaemon::new("bare".into(), Arc::new(Mutex::new(disk)), memory)
            .map_err(|error| anyhow!("{error}"))?;
        daemon.start(&mut listener).map_err(|error| anyhow!("{error}"))?;
        // A client that leaves counts as an error.
        let _ = daemon.wait();
    }
}

impl Disk {
    fn serve_until_idle(&mut self, queue: &mut VringState) -> Result<()> {
        let (memory, fd) = (self.memory.memory(), Fd(self.file.as_raw_fd()));
        let (mut status_at, mut in_flight) = ([GuestAddress(0); QUEUE_SIZE as usize], 0);
        queue.disable_notification()?;
        loop {
            while let Some(mut chain) = queue.get_queue_mut().pop_descriptor_chain(&*memory) {
                let head = chain.head_index();
                let (header, data) = chain.next().zip(chain.next()).context("a request is too short")?;
                status_at[usize::from(head)] = chain.next().unwrap_or(data).addr();
                let offset = memory.read_obj::<u64>(header.addr().unchecked_add(8))? * SECTOR;
                let buffer = memory.get_host_address(data.addr())?;
                let entry = match memory.read_obj(header.addr())? {
                    VIRTIO_BLK_T_IN => opcode::Read::new(fd, buffer, data.len()).offset(offset).build(),
                    VIRTIO_BLK_T_OUT => opcode::Write::new(fd, buffer, data.len()).offset(offset).build(),
                    _ => opcode::Fsync::new(fd).flags(FsyncFlags::DATASYNC).build(),
                };
                // SAFETY: `memory` keeps the buffer mapped until nothing is in flight.
                unsafe { self.ring.submission().push(&entry.user_data(head.into()))? };
                in_flight += 1;
            }
            if in_flight == 0 {
                if queue.enable_notification()? {
                    continue;
                }
                return Ok(());
            }
            self.ring.submit_and_wait(1)?;
            for done in self.ring.completion() {
                let head = u16::try_from(done.user_data())?;
                memory.write_obj(u8::from(done.result() < 0), status_at[usize::from(head)])?;
                queue.add_used(head, u32::try_from(done.result()).unwrap_or(0) + 1)?;
                in_flight -= 1;
            }
            if queue.needs_notification()? {
                queue.signal_used_queue()?;
            }
        }
    }
}

impl VhostUserBackendMut for Disk {
    type Bitmap = ();
    type Vring = VringRwLock;

    fn num_queues(&self) -> usize {
        1
    }

    fn max_queue_size(&self) -> usize {
        QUEUE_SIZE.into()
    }

    fn features(&self) -> u64 {
        let of_virtio = 1 << VIRTIO_F_VERSION_1 | 1 << VIRTIO_RING_F_EVENT_IDX | 1 << VIRTIO_BLK_F_FLUSH;
        of_virtio | VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits()
    }

    fn protocol_features(&self) -> Protocol {
        Protocol::CONFIG | Protocol::REPLY_ACK | Protocol::CONFIGURE_MEM_SLOTS | Protocol::MQ
    }

    fn set_event_idx(&mut self, _: bool) {}

    fn get_config(&self, offset: u32, size: u32) -> Vec<u8> {
        let config = self.sectors.to_le_bytes().into_iter().chain(std::iter::repeat(0));
        config.skip(offset as usize).take(size as usize).collect()
    }

    fn update_memory(&mut self, memory: Memory) -> io::Result<()> {
        self.memory = memory;
        Ok(())
    }

    fn exit_event(&self, _: usize) -> Option<(EventConsumer, EventNotifier)> {
        new_event_consumer_and_notifier(EventFlag::NONBLOCK).ok()
    }

    fn handle_event(&mut self, _: u16, _: EventSet, queues: &[VringRwLock], _: usize) -> io::Result<()> {
        self.serve_until_idle(&mut queues[0].get_mut()).map_err(io::Error::other)
    }
}
