//! Guests that give their volume another size, or make a clone need its parent no more: what `csnap volume resize` and
//! `csnap volume flatten` do, in the same steps. The guest goes on with its requests meanwhile, unless the volume shrinks.
//!
//! Two things are left to tests of the commands: that what is cut off is asked for holes, which are not zeroed, and that the parent is
//! attached to be read.

use std::collections::VecDeque;

use csnap_client::core::Op;
use csnap_proto::message::operate::{OperatorRequest, RefusalKind};

use super::World;
use super::content::snapshot_content;
use super::guests::{BLOCK, LOOK_AGAIN};
use super::operators::Errand;
use crate::process::exporter::{Attachment, HeadWork};
use crate::process::operator::Answer;
use crate::sim::{Ask, Event, POOL, ProcId};

/// Volumes get this many blocks of 4 KiB at least and at most.
const BLOCKS: (u64, u64) = (8, 256);

/// A step that does not come to an end within this is given up, microseconds: what a stopped process has in its queue may be
/// dropped.
const PATIENCE: u64 = 20_000_000;

/// One step.
#[derive(Clone, Debug)]
enum Step {
    /// A request of the attachment.
    Io { op: Op, offset: u64, len: u64 },
    /// The head grows to so many bytes, if it has fewer.
    Extend(u64),
    /// The head gets what the parent holds.
    Fill,
    /// The attachment hears that it has so many bytes.
    Grown(u64),
    /// The server is told.
    Tell(OperatorRequest),
}

/// What a guest is at.
#[derive(Debug)]
pub(super) struct Upkeep {
    /// The first one is under way, or next.
    steps: VecDeque<Step>,
    /// Since when it is under way.
    since: Option<u64>,
    /// Works on the head that were done before.
    works: u64,
    answered: bool,
    /// The guest goes on meanwhile, and afterwards.
    pub(super) is_live: bool,
}

impl Upkeep {
    fn new(steps: impl IntoIterator<Item = Step>, is_live: bool) -> Self {
        Self { steps: steps.into_iter().collect(), since: None, works: 0, answered: false, is_live }
    }
}

impl World {
    /// The guest gives its volume, which has `size` bytes, another size.
    pub(super) fn begin_resize(&mut self, guest: usize, size: u64) {
        let volume = self.guests[guest].volume;
        let to = BLOCK * (BLOCKS.0 + self.sim.rng.below(BLOCKS.1 - BLOCKS.0 + 1));
        let model = &mut self.sim.model.volumes[volume];
        if to == size || model.size_bytes.is_none() {
            return;
        }
        model.reach(to);
        model.grows_to = 0;
        // Rollbacks and receives make volumes larger that they have to themselves.
        if let Some(volume) = model.id.filter(|_| to > size && self.sim.rng.chance(0.8)) {
            model.grows_to = to;
            let tell = Step::Tell(OperatorRequest::VolumeGrow { volume, size_bytes: to });
            self.guests[guest].upkeep = Some(Upkeep::new([Step::Extend(to), tell, Step::Grown(to)], true));
            return;
        }
        let mut steps = vec![Step::Extend(to.max(size))];
        if to < size {
            let zeros = Op::WriteZeroes { fua: false, may_punch: true };
            steps.push(Step::Io { op: zeros, offset: to, len: size - to });
            steps.push(Step::Io { op: Op::Flush, offset: 0, len: 0 });
        }
        steps.push(Step::Tell(OperatorRequest::VolumeResize { name: model.name.clone(), size_bytes: to }));
        self.guests[guest].upkeep = Some(Upkeep::new(steps, false));
    }

    /// The guest has a clone that it makes flat.
    pub(super) fn begin_flatten(&mut self, guest: usize) {
        let name = self.sim.model.volumes[self.guests[guest].volume].name.clone();
        let Some(clone) = self.live_state().and_then(|state| state.volume_by_name(&name)) else { return };
        let volume = clone.id;
        let tell = |is_copied| Step::Tell(OperatorRequest::VolumeFlatten { volume, is_copied });
        self.guests[guest].upkeep = Some(Upkeep::new([tell(false), Step::Fill, tell(true)], true));
    }

    /// Goes on with it. Whatever fails, the volume is as it was, and the guest leaves it.
    pub(super) fn keep_up(&mut self, guest: usize, exporter: ProcId, number: u64) -> u64 {
        let now = self.sim.now();
        let Some(attachment) = self.attachment(exporter, number) else { return LOOK_AGAIN };
        let (works, depth, size) = (attachment.head_works(), attachment.depth(), attachment.size_bytes());
        let (failed, last) = (attachment.has_failed(), attachment.last_done());
        let upkeep = self.guests[guest].upkeep.as_mut().expect("the caller looked");
        let told = matches!(upkeep.steps.front(), Some(Step::Tell(_)));
        let lost = upkeep.since.is_some_and(|since| now > since + PATIENCE) && !told;
        if failed && !(told && upkeep.since.is_some()) || lost {
            return self.leave(guest, exporter, number);
        }
        if upkeep.since.is_some() {
            let done = match upkeep.steps.front() {
                None => true,
                Some(Step::Io { op, offset, len }) => depth == 0 && last == Some((*op, *offset, *len)),
                Some(Step::Extend(_) | Step::Fill) => works > upkeep.works,
                Some(Step::Grown(to)) => size >= *to,
                Some(Step::Tell(_)) => upkeep.answered,
            };
            if !done {
                return LOOK_AGAIN;
            }
            upkeep.steps.pop_front();
        }
        let step = upkeep.steps.front().cloned();
        (upkeep.since, upkeep.works, upkeep.answered) = (Some(now), works, false);
        let ask = match step {
            None if upkeep.is_live => {
                self.guests[guest].upkeep = None;
                return LOOK_AGAIN;
            }
            Some(Step::Grown(_)) => return LOOK_AGAIN,
            None => return self.leave(guest, exporter, number),
            Some(Step::Io { op, offset, len }) => {
                Ask::Io { attachment: number, op, offset, len, fast: false }
            }
            Some(Step::Extend(size)) => Ask::Head { attachment: number, work: HeadWork::Extend(size) },
            Some(Step::Fill) => match self.content_of_parent(guest) {
                Some(content) => Ask::Head { attachment: number, work: HeadWork::Fill(content) },
                None => return self.leave(guest, exporter, number),
            },
            Some(Step::Tell(request)) => {
                self.tell_server(guest, (exporter, number), request);
                return LOOK_AGAIN;
            }
        };
        self.sim.tell(0, exporter, Event::Ask(ask));
        LOOK_AGAIN
    }

    /// What the parent of a guest's clone holds: snapshots may need what the clone has overwritten, or cut off.
    fn content_of_parent(&mut self, guest: usize) -> Option<Vec<u8>> {
        let state = self.live_state()?;
        let clone = state.volume_by_name(&self.sim.model.volumes[self.guests[guest].volume].name)?;
        let (parent, epoch) = clone.parent()?;
        match snapshot_content(&self.sim.disks[POOL], state, parent, epoch) {
            Ok(content) => Some(content),
            Err(what) => {
                self.sim.violation(format!("the parent of a clone: {what}"));
                None
            }
        }
    }

    fn tell_server(&mut self, guest: usize, held: (ProcId, u64), request: OperatorRequest) {
        let volume = self.guests[guest].volume;
        let Some(instance) = self.instance_of(held.0) else { return };
        if let OperatorRequest::VolumeResize { .. } | OperatorRequest::VolumeGrow { .. } = request {
            self.sim.model.volumes[volume].size_bytes = None;
        }
        let host = self.guests[guest].host;
        let errand = Errand::Keep { guest, held, asked: request.clone() };
        self.send_from(host, errand, Ask::OperateAs(instance, Box::new(request)));
    }

    /// The server's answer to what a guest told it.
    pub(super) fn on_kept(
        &mut self,
        guest: usize,
        held: (ProcId, u64),
        asked: &OperatorRequest,
        answer: &Answer,
    ) {
        let volume = self.guests[guest].volume;
        match (answer, asked) {
            (
                Ok(_),
                OperatorRequest::VolumeResize { size_bytes, .. }
                | OperatorRequest::VolumeGrow { size_bytes, .. },
            ) => {
                // Once nobody has it, it may be rolled back to what had another size.
                self.sim.model.volumes[volume].size_bytes =
                    Some(*size_bytes).filter(|_| self.holds(guest, held));
                self.sim.tally.reached("a volume got another size");
            }
            (Ok(_), OperatorRequest::VolumeFlatten { is_copied: true, .. }) => {
                self.sim.tally.reached("a clone was made flat");
                self.guests[guest].has_clone = false;
            }
            (Ok(_), _) => {}
            (Err(refusal), _) => match refusal.kind {
                RefusalKind::Busy | RefusalKind::TimedOut => {}
                // Whoever had it is gone, or was taken for dead.
                RefusalKind::Invalid if !self.holds(guest, held) => {}
                // It is flat, and nobody heard of it.
                RefusalKind::Invalid if matches!(asked, OperatorRequest::VolumeFlatten { .. }) => {
                    self.guests[guest].has_clone = false;
                }
                RefusalKind::Media | RefusalKind::NoSpace if self.may_fail() => {}
                _ => self.refused("what a volume's holder does with it", refusal),
            },
        }
        if !self.holds(guest, held) {
            return;
        }
        if answer.is_err() {
            // As it was: nobody else can have changed it.
            let size = self.attachment(held.0, held.1).map(Attachment::size_bytes);
            self.sim.model.volumes[volume].size_bytes = size;
        }
        match self.guests[guest].upkeep.as_mut() {
            Some(upkeep) if answer.is_ok() => upkeep.answered = true,
            _ => {
                self.leave(guest, held.0, held.1);
            }
        }
    }

    /// A volume has the size that it got last.
    pub(super) fn check_size(&mut self, volume: usize, size: u64) {
        let changes = self.operators.is_being_changed(volume, &self.guests);
        let model = &mut self.sim.model.volumes[volume];
        match model.size_bytes {
            _ if changes || model.is_rolled_back => {}
            None => model.size_bytes = Some(size),
            Some(known) if known < size && size == model.grows_to => model.size_bytes = Some(size),
            Some(known) if known != size => {
                let name = model.name.clone();
                self.sim.violation(format!("{name} has {size} bytes, and should have {known}"));
            }
            _ => {}
        }
    }
}
