//! The file operations that parts have asked for. They are not effects of a batch, because nothing refers to what they touch.

use std::collections::{BTreeMap, VecDeque};

use super::Turn;
use crate::core::{BatchId, Output, Task, TaskId};

/// The most file operations that run at once. Each has a file open, and sessions may ask for many.
pub const TASKS_AT_ONCE: usize = 16;

/// The most syncs for snapshots that run at once. When a disk hangs, the sync of each of its volumes hangs.
const SYNCS_AT_ONCE: usize = TASKS_AT_ONCE / 2;

/// A fence that looks into volumes keeps many reads in flight, which hang if that volume does. The rest of the I/O is for other volumes.
const VOLUME_FENCES_AT_ONCE: usize = 4;

/// Tells the root which part gets the result of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Fence,
    WatchSpace,
    FindHoles,
    Operation,
}

/// Tasks that can hang with one volume have a limit of their own, so that they cannot starve the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Sync,
    VolumeFence,
    Other,
}

impl Class {
    fn of(task: &Task) -> Self {
        match task {
            Task::SyncHead { .. } => Self::Sync,
            Task::Fence { layers, noted, .. } if !layers.is_empty() || !noted.is_empty() => Self::VolumeFence,
            _ => Self::Other,
        }
    }

    fn limit(self) -> usize {
        match self {
            Self::Sync => SYNCS_AT_ONCE,
            Self::VolumeFence => VOLUME_FENCES_AT_ONCE,
            Self::Other => TASKS_AT_ONCE,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Tasks {
    last: u64,
    queued: VecDeque<(TaskId, Purpose, Task)>,
    /// The queued tasks that wait until a batch is settled.
    held: BTreeMap<TaskId, BatchId>,
    running: BTreeMap<TaskId, (Purpose, Class)>,
}

impl Turn {
    /// Queues a task. It starts at the end of a turn in which fewer than [`TASKS_AT_ONCE`] run.
    pub(crate) fn start_task(&mut self, purpose: Purpose, what: Task) -> TaskId {
        self.tasks.last += 1;
        let task = TaskId(self.tasks.last);
        self.tasks.queued.push_back((task, purpose, what));
        task
    }

    /// The same for a task that destroys something. It also waits until the records so far are durable, and the gate was read as open.
    pub(crate) fn start_task_after_commit(&mut self, purpose: Purpose, what: Task) -> TaskId {
        let (task, batch) = (self.start_task(purpose, what), self.mark_batch());
        self.tasks.held.insert(task, batch);
        task
    }

    pub(crate) fn start_queued_tasks(&mut self, out: &mut Vec<Output>) {
        let mut held = std::mem::take(&mut self.tasks.held);
        held.retain(|_, batch| !self.is_settled(*batch));
        self.tasks.held = held;
        let Tasks { queued, held, running, .. } = &mut self.tasks;
        while running.len() < TASKS_AT_ONCE && !queued.is_empty() {
            let is_full =
                |class: Class| running.values().filter(|(_, other)| *other == class).count() >= class.limit();
            let full = [Class::Sync, Class::VolumeFence].map(|class| is_full(class).then_some(class));
            let next = queued.iter().position(|(task, _, what)| {
                !held.contains_key(task) && !full.contains(&Some(Class::of(what)))
            });
            let Some((task, purpose, what)) = next.and_then(|at| queued.remove(at)) else { return };
            assert!(running.insert(task, (purpose, Class::of(&what))).is_none(), "a task starts once");
            out.push(Output::Start { task, what });
        }
    }

    pub(crate) fn purpose_of(&self, task: TaskId) -> Purpose {
        self.tasks.running.get(&task).expect("only a task that was started can end").0
    }

    pub(crate) fn end_task(&mut self, task: TaskId) -> Purpose {
        self.tasks.running.remove(&task).expect("only a task that was started can end").0
    }

    pub(crate) fn has_tasks(&self) -> bool {
        !self.tasks.queued.is_empty() || !self.tasks.running.is_empty()
    }
}
