//! Fencing on the simulated disk, as RADOS does it, and the late writes that make it necessary.
//!
//! Fences are numbered. Each node and each file knows them up to some number, as clients and OSDs have OSD maps of some age. A file
//! learns from the nodes that touch it, and refuses a node only once it knows of that node's fence.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::SimNode;
use super::dir::Inode;
use super::operation::Operation;
use super::rng::Rng;
use super::state::State;
use crate::Run;

/// With these probabilities a late write arrives right after an operation on its file, and after any other.
const ARRIVES_AFTER_SAME_FILE: f64 = 0.05;
const ARRIVES_AFTER_ANY: f64 = 0.0002;

/// A write that was in flight when its node was killed.
pub(super) struct LateWrite {
    pub(super) node: SimNode,
    pub(super) file: Inode,
    pub(super) offset: u64,
    pub(super) data: Bytes,
    pub(super) is_noted: bool,
}

#[derive(Default)]
pub(super) struct Fences {
    pub(super) registered: BTreeMap<Run, SimNode>,
    /// Each with the number of its fence.
    pub(super) fenced: BTreeMap<SimNode, usize>,
    known_to_nodes: BTreeMap<SimNode, usize>,
    known_to_files: BTreeMap<Inode, usize>,
    pub(super) late: Vec<LateWrite>,
    /// Late writes that were refused.
    pub(super) refused: u64,
    /// As on RADOS, dropping a note does nothing, and zeroing a range removes the notes that it touches.
    pub(super) notes: BTreeMap<Inode, Vec<Range<u64>>>,
}

impl Fences {
    pub(super) fn fence(&mut self, run: Run) {
        let number = self.fenced.len() + 1;
        self.registered.get(&run).into_iter().for_each(|node| _ = self.fenced.entry(*node).or_insert(number));
    }

    pub(super) fn learn(&mut self, node: SimNode) {
        self.known_to_nodes.insert(node, self.fenced.len());
    }

    /// Whether the file takes an operation of this node.
    pub(super) fn admit(&mut self, node: SimNode, file: Inode) -> bool {
        let known = self.known_to_files.entry(file).or_default();
        *known = self.known_to_nodes.get(&node).copied().unwrap_or(0).max(*known);
        self.fenced.get(&node).is_none_or(|fence| *fence > *known)
    }

    fn note(&mut self, file: Inode, offset: u64, data: &[u8]) {
        self.notes.entry(file).or_default().push(offset..offset + data.len() as u64);
    }

    pub(super) fn keep_notes_after(&mut self, done: &Operation) {
        match done {
            Operation::Write { file, offset, data, is_noted: true } => self.note(file.inode(), *offset, data),
            Operation::Punch { file, offset, len } if let Some(notes) = self.notes.get_mut(&file.inode()) => {
                let rests = |note: &Range<u64>| {
                    [note.start..note.end.min(*offset), note.start.max(offset + len)..note.end]
                };
                *notes = notes.iter().flat_map(rests).filter(|rest| !rest.is_empty()).collect();
            }
            _ => {}
        }
    }

    /// Lets some late writes arrive, after an operation that `touched` a file or not.
    pub(super) fn deliver_some(&mut self, state: &mut State, touched: Option<Inode>, rng: &mut Rng) {
        let arrives = |write: &mut LateWrite| {
            rng.chance(if touched == Some(write.file) { ARRIVES_AFTER_SAME_FILE } else { ARRIVES_AFTER_ANY })
        };
        for write in self.late.extract_if(.., arrives).collect::<Vec<_>>() {
            if !self.admit(write.node, write.file) {
                self.refused += 1;
            } else if state.has_file(write.file) {
                let seq = state.next_seq();
                state.file_mut(write.file).write(seq, write.offset, &write.data, || true);
                if write.is_noted {
                    self.note(write.file, write.offset, &write.data);
                }
            }
        }
    }
}
