//! Operators' orders, from `csnap store`.

use std::collections::BTreeMap;

use csnap_storage::replicated::protocol::{Change, FILES_MAX, FileId};

use super::{Read, Reader, Serving};
use crate::core::consensus::{Consensus, describe_group_change};
use crate::core::{ConnId, Lower, Output, Repair, Turn};
use crate::message::{Entry, EntryState, JournalRow, Order, Response, Upkeep};
use crate::state::{Command, GroupChange, Members, Named, SESSIONS_MAX};

impl Serving {
    pub(crate) fn on_order(&mut self, lower: &mut Lower, repair: &Repair, conn: ConnId, order: Order) {
        let response = match order {
            Order::Show => Response::View(self.view(lower, repair)),
            Order::Journal { count } => Response::Journal(journal(lower, count as usize)),
            Order::Condition => {
                Response::Condition(lower.turn.condition().clone(), lower.turn.state().pool())
            }
            Order::Upkeep => Response::Upkeep(Upkeep {
                files: (lower.turn.state().names.count(), FILES_MAX),
                sessions: (lower.turn.state().registered_sessions(), SESSIONS_MAX),
                scrubbed_at: lower.turn.state().local.scrub.ended_at,
                is_scrubbing: lower.turn.state().local.scrub.next.is_some(),
            }),
            Order::Files if lower.turn.takes_part() && !lower.turn.is_resyncing() => {
                return lower.applying.checkpoint_for_scrub(&mut lower.turn, &mut lower.consensus, conn);
            }
            // The shell counts the data and times the disk.
            Order::Files | Order::DataBytes | Order::Vitals => Response::Again,
            Order::Sums { file, bytes, at_least } => {
                let read = Read::new(Reader::Scrub(conn), file, bytes);
                return self.read_piece(lower, read, at_least);
            }
            Order::Move { node } => lower.consensus.move_lead(&lower.turn, &node),
            _ if !lower.consensus.can_change_group(&lower.turn) => Response::Again,
            Order::Remove { node }
                if node == lower.turn.settings().node
                    && (lower.turn.state().members.voters().count() > 1
                        || lower.consensus.let_standby_vote(&lower.turn)) =>
            {
                lower.consensus.hand_over(&lower.turn, "it is being removed");
                Response::Again
            }
            Order::Add { node, address } => {
                return self.order_change(
                    &mut lower.turn,
                    &mut lower.consensus,
                    conn,
                    GroupChange::Add { node, address },
                );
            }
            Order::Remove { node } => {
                return self.order_change(
                    &mut lower.turn,
                    &mut lower.consensus,
                    conn,
                    GroupChange::Remove { node },
                );
            }
        };
        lower.turn.output(Output::Respond { conn, response });
    }

    fn order_change(
        &mut self,
        turn: &mut Turn,
        consensus: &mut Consensus,
        conn: ConnId,
        change: GroupChange,
    ) {
        let response = match turn.state().members.changed(&change) {
            Ok(members) => consensus.objection_to(turn, &members),
            Err(why) => Some(Response::Refused(why)),
        };
        match response {
            None => {
                consensus.propose(turn, vec![Command::Group(change.clone())]);
                self.operator = Some((conn, change));
            }
            Some(response) => turn.output(Output::Respond { conn, response }),
        }
    }

    pub(crate) fn on_group_changed(
        &mut self,
        turn: &mut Turn,
        change: &GroupChange,
        outcome: Result<(), String>,
    ) {
        if let Some((conn, _)) = self.operator.take_if(|(_, wanted)| wanted == change) {
            let response = outcome.map_or_else(Response::Refused, |()| Response::Done);
            turn.output(Output::Respond { conn, response });
        }
    }
}

pub(crate) fn list_files(turn: &mut Turn, conn: ConnId) {
    let paths = paths(turn);
    let files = turn.state().names.sizes().map(|(file, size)| (file, name_in(&paths, file), size));
    let response = Response::Files(files.collect());
    turn.output(Output::Respond { conn, response });
}

/// One path of each file that has any.
fn paths(turn: &Turn) -> BTreeMap<FileId, &str> {
    turn.state()
        .names
        .paths()
        .filter_map(|(path, named)| if let Named::File(file) = named { Some((file, path)) } else { None })
        .collect()
}

/// The last entries, and those that were last replaced.
fn journal(lower: &Lower, count: usize) -> Vec<JournalRow> {
    let Lower { turn, consensus, applying } = lower;
    let (log, paths) = (consensus.log(), paths(turn));
    let state_of = |index| match index {
        _ if index <= applying.synced() => EntryState::Committed,
        _ if index <= applying.applied() => EntryState::WaitingForSync,
        _ if index <= applying.begun() => EntryState::InProgress,
        _ => EntryState::Uncommitted,
    };
    let valid = log.recent().rev().take(count).map(|entry| (state_of(entry.index), entry));
    let row = |(state, entry): (_, Entry)| {
        let operation = describe(Command::decode(&entry.command), &paths, &turn.state().members);
        JournalRow { index: entry.index, term: entry.term, state, operation }
    };
    let mut rows: Vec<_> =
        valid.chain(log.replaced().map(|entry| (EntryState::Invalid, entry.clone()))).map(row).collect();
    rows.sort_by_key(|row| (row.index, row.term));
    rows.split_off(rows.len().saturating_sub(count))
}

fn name_in(paths: &BTreeMap<FileId, &str>, file: FileId) -> String {
    paths.get(&file).map_or_else(|| format!("file {file}"), |path| (*path).to_owned())
}

fn describe(command: Option<Command>, paths: &BTreeMap<FileId, &str>, members: &Members) -> String {
    let name = |file| name_in(paths, file);
    match command {
        None => "begin a term".to_owned(),
        Some(Command::Mark) => "set a mark for the witness".to_owned(),
        Some(Command::Group(change)) => describe_group_change(&change, members),
        Some(Command::Change { change: None, .. }) => "refuse a write for lack of space".to_owned(),
        Some(Command::Change { change: Some(change), .. }) => match change {
            Change::Create { path } => format!("create {path}"),
            Change::CreateDir { path } => format!("mkdir {path}"),
            Change::Unlink { path } => format!("unlink {path}"),
            Change::RemoveDir { path } => format!("rmdir {path}"),
            Change::Link { from, to } => format!("link {from} to {to}"),
            Change::Rename { from, to } => format!("rename {from} to {to}"),
            Change::Free { file } => format!("free {}", name(file)),
            Change::Write { file, offset, data, .. } => {
                format!("write {} bytes at {offset} of {}", data.len(), name(file))
            }
            Change::Writes { rows, data } => match &rows[..] {
                [row] => format!("write {} bytes at {} of {}", row.len, row.offset, name(row.file)),
                _ => format!("write {} bytes in {} places", data.len(), rows.len()),
            },
            Change::DropNotes { file, ranges } => format!("drop {} notes of {}", ranges.len(), name(file)),
            Change::Punch { file, bytes } => {
                format!("punch {}..{} of {}", bytes.start, bytes.end, name(file))
            }
            Change::SetLen { file, len } => format!("resize {} to {len}", name(file)),
            Change::Extend { file, len } => format!("extend {} to {len}", name(file)),
            Change::Register { .. } => "register a process".to_owned(),
            Change::Fence { fate, .. } => {
                format!("fence a process that is {}", format!("{fate:?}").to_lowercase())
            }
        },
    }
}
