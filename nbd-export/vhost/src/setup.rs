//! What the hypervisor has configured, message by message.
//!
//! Invariant: the messages that are kept, applied in their order, lead to the same setup. That is how a successor gets it.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use vhost::vhost_user::message::{
    BackendReq, FrontendReq as Req, VhostUserConfig, VhostUserHeaderFlag, VhostUserLog,
    VhostUserMemoryRegion, VhostUserVringAddr,
};
use vhost::vhost_user::{VhostUserProtocolFeatures as Protocol, VhostUserVirtioFeatures as Transport};
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;

use crate::block::{self, QUEUES_MAX};
use crate::disk::{Error, Properties, Result, require};
use crate::inflight::InflightArea;
use crate::mapping::{Mapping, shared_file};
use crate::memory::{Memory, REGIONS_MAX, Region};
use crate::message::Message;
use crate::ring::{Layout, Ring, SIZE_MAX, Start};

const PROTOCOL: Protocol = Protocol::MQ
    .union(Protocol::LOG_SHMFD)
    .union(Protocol::REPLY_ACK)
    .union(Protocol::BACKEND_REQ)
    .union(Protocol::CONFIG)
    .union(Protocol::INFLIGHT_SHMFD);

/// In `SET_VRING_KICK`: there is no descriptor, so the ring must be polled.
const NO_DESCRIPTOR: u64 = 1 << 8;

/// The flags of a `SET_CONFIG` that restores a migrated device.
const CONFIG_OF_MIGRATION: u32 = 1;

/// Of one guest. All guests share the exporter's address space.
const MEMORY_BYTES_MAX: u64 = 16 << 40;

/// A virtqueue. It runs from `SET_VRING_KICK` until the hypervisor asks for its position.
#[derive(Default)]
pub(crate) struct Queue {
    size: u16,
    /// Of the descriptors, the available ring and the used ring, in the hypervisor's address space.
    addresses: [u64; 3],
    position: u16,
    start: Start,
    is_started: bool,
    pub(crate) kick: Option<AsyncFd<OwnedFd>>,
    call: Option<OwnedFd>,
    error: Option<OwnedFd>,
    /// `None` until the hypervisor says.
    pub(crate) is_enabled: Option<bool>,
    /// The rule that the guest or the hypervisor has broken. Nothing more is taken from the queue until it is restarted.
    pub(crate) failure: Option<String>,
    pub(crate) ring: Option<Ring>,
}

impl Queue {
    pub(crate) fn interrupt(&self) {
        signal(self.call.as_ref());
    }

    pub(crate) fn fail(&mut self, why: &Error) {
        if self.failure.is_none() {
            self.failure = Some(why.to_string());
            signal(self.error.as_ref());
            tracing::warn!("a queue is stopped until the guest resets its disk: {why}");
        }
    }
}

fn signal(eventfd: Option<&OwnedFd>) {
    // If the counter is full, a signal is pending anyway.
    let _ = eventfd.map(|eventfd| rustix::io::write(eventfd, &1_u64.to_ne_bytes()));
}

pub(crate) struct Setup {
    pub(crate) disk: Properties,
    features: u64,
    protocol: Protocol,
    pub(crate) memory: Memory,
    pub(crate) queues: Vec<Queue>,
    inflight: Option<InflightArea>,
    /// This process made the in-flight area, because the hypervisor keeps none.
    owns_inflight: bool,
    /// By request, and by the queue or the address that each is about.
    kept: BTreeMap<(Req, u64), Message>,
    /// The size that the guest is known to have been told.
    told_bytes: Option<u64>,
}

impl Setup {
    pub(crate) fn new(disk: Properties, offers_memory_slots: bool) -> Self {
        let (memory, queues, kept) = Default::default();
        let protocol = if offers_memory_slots { PROTOCOL | Protocol::CONFIGURE_MEM_SLOTS } else { PROTOCOL };
        Self {
            disk,
            features: 0,
            protocol,
            memory,
            queues,
            inflight: None,
            owns_inflight: false,
            kept,
            told_bytes: None,
        }
    }

    pub(crate) fn into_messages(self) -> Vec<Message> {
        let gaps = self.memory.gaps.into_iter().map(|gap| Message {
            code: Req::REM_MEM_REG.into(),
            body: [0, gap.start, gap.end - gap.start, 0, 0].map(u64::to_ne_bytes).concat(),
            files: Vec::new(),
        });
        self.kept.into_values().chain(gaps).collect()
    }

    /// Applies the result of [`Self::into_messages`].
    pub(crate) fn restore(&mut self, messages: Vec<Message>) -> Result<()> {
        messages.into_iter().try_for_each(|message| self.apply(message, 0).map(drop))?;
        for queue in self.queues.iter_mut().filter(|queue| queue.is_started) {
            // The ring has moved on since its base was set. An earlier release also served rings that were never enabled.
            queue.start.base = None;
            queue.is_enabled.get_or_insert(true);
        }
        Ok(())
    }

    pub(crate) fn rings_start_enabled(&self) -> bool {
        self.features & Transport::PROTOCOL_FEATURES.bits() == 0
    }

    /// Whether a running ring gets no kicks.
    pub(crate) fn needs_polling(&self) -> bool {
        self.queues
            .iter()
            .any(|queue| queue.ring.as_ref().is_some_and(|ring| ring.keeps_stop_mark || queue.kick.is_none()))
    }

    /// Whether the message's acknowledgement reports a failure. The whole configuration is read-only.
    pub(crate) fn refuses(message: &Message) -> bool {
        message.code == u32::from(Req::SET_CONFIG)
            && !message.field(0).is_ok_and(|VhostUserConfig { flags, .. }| flags == CONFIG_OF_MIGRATION)
    }

    pub(crate) fn has_feature(&self, bit: u32) -> bool {
        self.features & 1 << bit != 0
    }

    fn is_migrating(&self) -> bool {
        self.features & Transport::LOG_ALL.bits() != 0
    }

    /// Whether every request must have been answered before this message is applied.
    pub(crate) fn needs_rest(code: u32) -> bool {
        matches!(Req::try_from(code), Ok(Req::GET_VRING_BASE | Req::RESET_OWNER))
    }

    /// Returns the reply, if the message has one.
    pub(crate) fn apply(&mut self, message: Message, size_bytes: u64) -> Result<Option<Message>> {
        let (code, mut files) = (message.code, Vec::new());
        let request = Req::try_from(code).map_err(|_| Error::Violation("a request is unknown"))?;
        let number = |value: u64| value.to_ne_bytes().to_vec();
        let body = match request {
            Req::GET_FEATURES => number(block::features(&self.disk) | Transport::all().bits()),
            Req::GET_PROTOCOL_FEATURES => number(self.protocol.bits()),
            Req::GET_QUEUE_NUM => number(QUEUES_MAX.into()),
            Req::GET_MAX_MEM_SLOTS => number(REGIONS_MAX as u64),
            Req::GET_CONFIG => {
                let (VhostUserConfig { offset, size, .. }, all) =
                    (message.field(0)?, block::configuration(&self.disk, size_bytes));
                let part = all.get(offset as usize..).and_then(|rest| rest.get(..size as usize));
                part.map(|part| [&message.body[..size_of::<VhostUserConfig>()], part].concat())
                    .unwrap_or_default()
            }
            Req::GET_INFLIGHT_FD => {
                // QEMU 10.0.13 announces 128 entries here, and then gives the guest rings of 1024.
                let len = InflightArea::bytes(message.field(16)?, SIZE_MAX);
                files.push(shared_file(len)?);
                [&number(len), &number(0), &message.body[16..]].concat()
            }
            Req::GET_VRING_BASE => {
                let index = message.field(0)?;
                [index, self.stop(index)?.into()].map(u32::to_ne_bytes).concat()
            }
            _ => {
                if let Some(subject) = self.configure(request, &message)? {
                    self.kept.insert((request, subject), message);
                }
                return Ok((request == Req::SET_LOG_BASE).then(|| Message { code, body: number(0), files }));
            }
        };
        Ok(Some(Message { code, body, files }))
    }

    /// Returns what the message is about, if it is to be kept.
    fn configure(&mut self, request: Req, message: &Message) -> Result<Option<u64>> {
        match request {
            Req::SET_OWNER | Req::SET_PROTOCOL_FEATURES | Req::SET_CONFIG | Req::SET_LOG_FD => {
                return Ok(None);
            }
            Req::RESET_OWNER => {
                return (0..)
                    .take(self.queues.len())
                    .try_for_each(|index| self.stop(index).map(drop))
                    .map(|()| None);
            }
            Req::SET_FEATURES => {
                let was_migrating = self.is_migrating();
                self.features = message.field(0)?;
                if was_migrating && !self.is_migrating() {
                    self.drop_log();
                }
            }
            Req::SET_LOG_BASE => {
                let VhostUserLog { mmap_size, mmap_offset } = message.field(0)?;
                let log = Mapping::new(message.file(0)?, mmap_offset, mmap_size.min(MEMORY_BYTES_MAX >> 8))?;
                let is_first = self.memory.log.replace(log).is_none();
                // The device starts in the middle of a migration. If that follows a crash, QEMU has dropped the last log unread.
                // A successor gets the log before the kicks, so a handover does not come here.
                if is_first && self.is_migrating() && self.queues.iter().any(|queue| queue.is_started) {
                    self.memory.mark_all_dirty()?;
                }
            }
            Req::SET_INFLIGHT_FD => {
                let (offset, len) = (message.field(8)?, InflightArea::bytes(message.field(16)?, SIZE_MAX));
                self.inflight =
                    Some(InflightArea::open(message.file(0)?, offset, len, SIZE_MAX, &self.disk.serial)?);
                self.owns_inflight = false;
            }
            Req::SET_BACKEND_REQ_FD => drop(message.file(0)?),
            Req::SET_MEM_TABLE => {
                self.memory.regions.clear();
                self.memory.gaps.clear();
                self.kept.retain(|(request, _), _| *request != Req::ADD_MEM_REG);
                for nth in 0..message.field::<u32>(0)? as usize {
                    self.add_region(
                        message.field(8 + nth * size_of::<VhostUserMemoryRegion>())?,
                        message.file(nth)?,
                    )?;
                }
                return Ok(None);
            }
            Req::ADD_MEM_REG => return self.add_region(message.field(8)?, message.file(0)?).map(|()| None),
            Req::REM_MEM_REG => {
                let VhostUserMemoryRegion { guest_phys_addr, memory_size, .. } = message.field(8)?;
                self.memory.remove(guest_phys_addr..guest_phys_addr.saturating_add(memory_size));
                self.kept.remove(&(Req::ADD_MEM_REG, guest_phys_addr));
                return Ok(None);
            }
            _ => return self.configure_queue(request, message).map(|index| Some(index.into())),
        }
        Ok(Some(0))
    }

    #[expect(deprecated, reason = "the descriptor is owned, and never replaced")]
    fn configure_queue(&mut self, request: Req, message: &Message) -> Result<u32> {
        let index = match request {
            Req::SET_VRING_KICK | Req::SET_VRING_CALL | Req::SET_VRING_ERR => {
                message.field::<u64>(0)?.to_le_bytes()[0].into()
            }
            _ => message.field(0)?,
        };
        let queue = self.queue(index)?;
        let number =
            || u16::try_from(message.field::<u32>(4)?).map_err(|_| Error::Violation("a ring is too large"));
        match request {
            Req::SET_VRING_NUM => queue.size = number()?,
            Req::SET_VRING_BASE => (queue.position, queue.start.base) = (number()?, Some(number()?)),
            Req::SET_VRING_ENABLE => queue.is_enabled = Some(number()? != 0),
            Req::SET_VRING_ADDR => {
                let VhostUserVringAddr { descriptor, available, used, .. } = message.field(0)?;
                queue.addresses = [descriptor, available, used];
            }
            Req::SET_VRING_KICK => {
                queue.kick = match message.field::<u64>(0)? & NO_DESCRIPTOR {
                    0 => Some(AsyncFd::with_interest(message.file(0)?.try_clone()?, Interest::READABLE)?),
                    _ => None,
                };
                queue.is_started = true;
            }
            Req::SET_VRING_ERR => queue.error = message.files.first().map(OwnedFd::try_clone).transpose()?,
            Req::SET_VRING_CALL => {
                queue.call = message.files.first().map(OwnedFd::try_clone).transpose()?;
                // The last interrupt may have gone to the old descriptor.
                if queue.ring.is_some() {
                    queue.interrupt();
                }
            }
            _ => return Err(Error::Violation("a request is not supported")),
        }
        Ok(index)
    }

    fn queue(&mut self, index: u32) -> Result<&mut Queue> {
        require(index < QUEUES_MAX.into(), "a queue's number is too high")?;
        self.queues.resize_with(self.queues.len().max(index as usize + 1), Queue::default);
        Ok(&mut self.queues[index as usize])
    }

    fn add_region(&mut self, region: VhostUserMemoryRegion, file: &OwnedFd) -> Result<()> {
        let VhostUserMemoryRegion { guest_phys_addr: guest_address, memory_size, user_addr, mmap_offset } =
            region;
        let regions = &mut self.memory.regions;
        regions.retain(|region| region.guest_address != guest_address);
        let total = regions.iter().map(|region| region.mapping.len).fold(memory_size, u64::saturating_add);
        require(
            regions.len() < REGIONS_MAX && total <= MEMORY_BYTES_MAX && guest_address < 1 << 62,
            "the guest has too much memory",
        )?;
        regions.push(Region {
            guest_address,
            user_address: user_addr,
            mapping: Mapping::new(file, mmap_offset, memory_size)?,
        });
        self.memory.close_gaps(&(guest_address..guest_address + memory_size));
        // A ring that could not start may lie in this region.
        self.queues.iter_mut().filter(|queue| queue.ring.is_none()).for_each(|queue| queue.failure = None);
        let body = [0, guest_address, memory_size, user_addr, mmap_offset].map(u64::to_ne_bytes).concat();
        let message = Message { code: Req::ADD_MEM_REG.into(), body, files: vec![file.try_clone()?] };
        self.kept.insert((Req::ADD_MEM_REG, guest_address), message);
        Ok(())
    }

    /// Returns the queue's position.
    fn stop(&mut self, index: u32) -> Result<u16> {
        let reached = self.queue(index)?.ring.take().map(|ring| ring.stop(&self.memory));
        let queue = self.queue(index)?;
        let position = reached.unwrap_or(queue.position);
        (queue.position, queue.kick, queue.is_started, queue.failure) = (position, None, false, None);
        queue.start = Start { base: reached, is_restart: true };
        self.kept.remove(&(Req::SET_VRING_KICK, index.into()));
        if self.queues.iter().all(|queue| !queue.is_started) {
            // QEMU makes a new log when it starts the device again.
            self.drop_log();
            self.told_bytes = None;
        }
        Ok(position)
    }

    fn drop_log(&mut self) {
        self.memory.log = None;
        self.kept.remove(&(Req::SET_LOG_BASE, 0));
    }

    /// Makes an in-flight area for a hypervisor that keeps none, so that a successor still learns of unanswered requests.
    fn make_inflight_area(&mut self) -> Result<()> {
        let len = InflightArea::bytes(QUEUES_MAX, SIZE_MAX);
        let body = [&len.to_ne_bytes()[..], &[0; 8], &QUEUES_MAX.to_ne_bytes()].concat();
        self.apply(Message { code: Req::SET_INFLIGHT_FD.into(), body, files: vec![shared_file(len)?] }, 0)?;
        self.owns_inflight = true;
        Ok(())
    }

    /// Starts the rings that have all they need. During a migration, QEMU sends the dirty log only after it has started them.
    pub(crate) fn start_rings(&mut self) -> Result<()> {
        if self.inflight.is_none() && self.queues.iter().any(|queue| queue.is_started) {
            self.make_inflight_area()?;
        }
        let Some(area) = &self.inflight else { return Ok(()) };
        let awaits_log = self.is_migrating() && self.memory.log.is_none();
        let has_event_index = self.has_feature(VIRTIO_RING_F_EVENT_IDX);
        for (index, queue) in (0..).zip(&mut self.queues) {
            if awaits_log
                || !queue.is_started
                || queue.ring.is_some()
                || queue.failure.is_some()
                || queue.addresses == [0; 3]
            {
                continue;
            }
            let start = || {
                let ([descriptors, available, used], size) =
                    (queue.addresses.map(|at| self.memory.guest_address(at)), queue.size);
                let layout = Layout {
                    size,
                    descriptors: descriptors?,
                    available: available?,
                    used: used?,
                    has_event_index,
                };
                let inflight = area.queue(index, size)?;
                if self.owns_inflight {
                    // Such an area is new after a reconnect too, so it is no sign of a migration.
                    inflight.on_stopped()?;
                }
                Ring::start(&self.memory, layout, inflight, &self.disk.serial, queue.start)
            };
            match start() {
                Ok(ring) => queue.ring = Some(ring),
                Err(why) => queue.fail(&why),
            }
        }
        Ok(())
    }

    /// Has the hypervisor read the configuration again, unless the guest knows this size. QEMU can do that only for a running device.
    pub(crate) fn announce(&mut self, size_bytes: u64) {
        if self.told_bytes != Some(size_bytes)
            && self.queues.iter().any(|queue| queue.ring.is_some())
            && let Some(channel) = self.kept.get(&(Req::SET_BACKEND_REQ_FD, 0))
        {
            let change =
                Message { code: BackendReq::CONFIG_CHANGE_MSG.into(), body: Vec::new(), files: Vec::new() };
            self.told_bytes =
                change.send(&channel.files[0], VhostUserHeaderFlag::empty()).ok().map(|()| size_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ring_may_be_larger_than_the_hypervisor_announced() {
        let mut setup = Setup::new(crate::testing::DISK, true);
        let body = [&[0; 16][..], &2_u16.to_ne_bytes(), &128_u16.to_ne_bytes(), &[0; 4]].concat();
        let asked = Message { code: Req::GET_INFLIGHT_FD.into(), body, files: Vec::new() };
        let area = setup.apply(asked, 0).unwrap().unwrap();
        setup.apply(Message { code: Req::SET_INFLIGHT_FD.into(), ..area }, 0).unwrap();
        let queue = || setup.inflight.as_ref().unwrap().queue(1, 1024).unwrap();
        queue().on_taken(1023).unwrap();
        assert_eq!(queue().recover(0, 0).unwrap(), [1023]);
    }
}
