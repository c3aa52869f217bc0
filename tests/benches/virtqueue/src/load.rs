//! Requests as a guest's driver makes them. Prints their count, their rate and their latency as JSON.

use std::hash::{BuildHasher, RandomState};
use std::mem::MaybeUninit;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkio::{Blkio, Blkioq, Completion, ReqFlags};

const BLOCK: usize = 4096;

/// A server that answers nothing for this long has failed.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

pub(crate) struct Load {
    pub(crate) writes: bool,
    /// A flush follows every so many writes, and counts as a part of the last one.
    pub(crate) flush_every: Option<usize>,
    /// Requests of 1 MiB in order, instead of 4 KiB at random.
    pub(crate) is_sequential: bool,
    pub(crate) depth: usize,
    pub(crate) duration: Duration,
    /// It ends early rather than repeat a block.
    pub(crate) is_once: bool,
}

impl Load {
    pub(crate) fn run(&self, socket: &str) -> Result<()> {
        let (mut disk, mut queue) = connect(socket)?;
        let len = if self.is_sequential { 1 << 20 } else { BLOCK };
        let memory = disk.alloc_mem_region(self.depth * len)?;
        disk.map_mem_region(&memory)?;
        let buffer = |slot: usize| (memory.addr + slot * len) as *mut u8;
        // SAFETY: the region is mapped, and no request uses it yet.
        unsafe { buffer(0).write_bytes(0x5a, memory.len) };
        check_round_trip(&mut queue, buffer(0))?;

        let (mut offsets, random) =
            (Vec::from_iter((0..disk.get_u64("capacity")?).step_by(len)), RandomState::new());
        if !self.is_sequential {
            offsets.sort_by_cached_key(|offset| random.hash_one(offset));
        }
        let mut offsets =
            offsets.iter().cycle().take(if self.is_once { offsets.len() } else { usize::MAX }).zip(1_usize..);
        let start = Instant::now();
        let (mut free, mut slots) = (Vec::from_iter(0..self.depth), vec![(start, false); self.depth]);
        let (mut now, mut latencies) = (start, Vec::new());
        loop {
            while now - start < self.duration
                && let Some(&slot) = free.last()
                && let Some((&offset, number)) = offsets.next()
            {
                free.pop();
                slots[slot] = (now, self.flush_every.is_some_and(|every| number.is_multiple_of(every)));
                if self.writes {
                    queue.write(offset, buffer(slot), len, slot, ReqFlags::empty());
                } else {
                    queue.read(offset, buffer(slot), len, slot, ReqFlags::empty());
                }
            }
            if free.len() == self.depth {
                break;
            }
            let done = wait(&mut queue)?;
            now = Instant::now();
            for slot in done {
                let (began, must_flush) = &mut slots[slot];
                if std::mem::take(must_flush) {
                    queue.flush(slot, ReqFlags::empty());
                } else {
                    latencies.push(now - *began);
                    free.push(slot);
                }
            }
        }
        if self.is_sequential {
            queue.flush(0, ReqFlags::empty());
            wait(&mut queue)?;
            now = Instant::now();
        }
        latencies.sort_unstable();
        let (requests, seconds) = (latencies.len(), (now - start).as_secs_f64());
        let tail_us = latencies.get(requests * 999 / 1000).context("no request was made")?.as_micros();
        println!(r#"{{"requests": {requests}, "seconds": {seconds}, "p999_us": {tail_us}}}"#);
        Ok(())
    }
}

fn connect(socket: &str) -> Result<(Blkio, Blkioq)> {
    let mut disk = Blkio::new("virtio-blk-vhost-user")?;
    disk.set_str("path", socket)?;
    disk.connect()?;
    let queue = disk.start()?.queues.pop().context("the device has no queue")?;
    Ok((disk, queue))
}

/// Trims or zeroes the whole disk, in the largest requests that the device takes, and flushes.
pub(crate) fn discard_all(socket: &str, zeroes: bool) -> Result<()> {
    let (disk, mut queue) = connect(socket)?;
    let limit = if zeroes { "max-write-zeroes-len" } else { "max-discard-len" };
    let (size, step) = (disk.get_u64("capacity")?, disk.get_u64(limit)?);
    for offset in (0..size).step_by(usize::try_from(step)?) {
        let send = if zeroes { Blkioq::write_zeroes } else { Blkioq::discard };
        send(&mut queue, offset, step.min(size - offset), 0, ReqFlags::empty());
        wait(&mut queue)?;
    }
    queue.flush(0, ReqFlags::empty());
    wait(&mut queue).map(drop)
}

/// Notices a server that moves no data, and lets a lazy one open its disk.
fn check_round_trip(queue: &mut Blkioq, block: *mut u8) -> Result<()> {
    queue.write(0, block, BLOCK, 0, ReqFlags::empty());
    wait(queue)?;
    // SAFETY: the block is mapped, and its request has ended.
    let written = unsafe { block.replace(0) };
    queue.read(0, block, BLOCK, 0, ReqFlags::empty());
    wait(queue)?;
    // SAFETY: as above.
    ensure!(unsafe { block.read_volatile() } == written, "a read does not return what was written");
    Ok(())
}

/// The slots of at least one request that has ended.
fn wait(queue: &mut Blkioq) -> Result<Vec<usize>> {
    let (mut done, mut timeout) = ([const { MaybeUninit::<Completion>::uninit() }; 64], ANSWER_WITHIN);
    let count = queue.do_io(&mut done, 1, Some(&mut timeout), None)?;
    let slot_of = |completion: &MaybeUninit<Completion>| {
        // SAFETY: `do_io` has filled in so many.
        let completion = unsafe { completion.assume_init_ref() };
        ensure!(completion.ret == 0, "a request failed with {}", completion.ret);
        Ok(completion.user_data)
    };
    done[..count].iter().map(slot_of).collect()
}
