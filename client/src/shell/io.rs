//! Carrying out an I/O of the core, on a thread that may block.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use csnap_proto::message::volume::Place;

use super::heads::Heads;
use crate::core::{Carry, Content, IoFailure, IoOp};
use crate::head::{BlockRun, HeadFile};

/// Runs that are looked for in one place: as many as an answer over NBD has.
pub(super) const RUNS_MAX: usize = 4096;

/// Longest read that is done without a thread, bytes: others wait for the core meanwhile.
pub(super) const AT_ONCE_BYTES_MAX: u64 = 64 << 10;

/// What a raise carries along from a base, by offset.
pub(super) type Fetched = BTreeMap<u64, Bytes>;

/// What an I/O brought.
#[derive(Debug)]
pub(super) enum Brought {
    Nothing,
    Data(Bytes),
    Runs(Vec<BlockRun>),
}

/// `head` is what is written now.
pub(super) fn perform(
    head: &HeadFile,
    heads: &Heads,
    op: IoOp,
    data: &Bytes,
    fetched: &Fetched,
) -> Result<Brought, IoFailure> {
    let nothing = |()| Brought::Nothing;
    match op {
        IoOp::HeadRead { offset, len, .. } => head.read(offset, as_len(len)).map(Brought::Data),
        IoOp::StoreRead { location, skip, len, .. } => {
            heads.arenas.read(location, skip, as_len(len)).map(Brought::Data)
        }
        IoOp::LayerRead { layer, offset, len, .. } => {
            heads.layers.get(layer)?.read(offset, as_len(len)).map(Brought::Data)
        }
        IoOp::Runs { place, offset, len, .. } => match place {
            Place::Layer(layer) => heads.layers.get(layer)?.runs(offset, len, RUNS_MAX),
            Place::Origin => head.runs_of_unchanged(offset, len, RUNS_MAX),
            Place::Zero | Place::Store(_) | Place::Base(_) => unreachable!("done without a thread"),
        }
        .map(Brought::Runs),
        IoOp::HeadWrite { offset, .. } => head.write(offset, data).map(nothing),
        IoOp::HeadPunch { offset, len, .. } => head.punch(offset, len).map(nothing),
        IoOp::HeadZero { offset, len, may_punch, .. } => head.zero(offset, len, may_punch).map(nothing),
        IoOp::Raise { offset, len, buffer_at, content, before, after, .. } => {
            let (start, end) = (offset - before.len, offset + len);
            match content {
                Content::Data => {
                    let new = &data[as_len(buffer_at)..as_len(buffer_at + len)];
                    let read =
                        |place, at, rest: &mut [u8]| carry(heads, fetched, place, at, rest).map(|()| true);
                    let whole = whole_chunks(new, offset, (before, after), read)?;
                    head.write(start, &whole.expect("it waits for all")).map(nothing)
                }
                Content::Zeros { may_punch } => {
                    for (carried, at) in [(before, start), (after, end)] {
                        let mut rest = vec![0; as_len(carried.len)];
                        carry(heads, fetched, carried.place, at, &mut rest)?;
                        if !rest.is_empty() {
                            head.write(at, &rest)?;
                        }
                    }
                    head.zero(offset, len, may_punch).map(nothing)
                }
            }
        }
        IoOp::HeadSync { in_pieces: false } => head.sync().map(nothing),
        IoOp::HeadSync { in_pieces: true } => head.sync_in_pieces().map(nothing),
        IoOp::Writeback => head.write_back().map(nothing),
        IoOp::ReadZeros { .. } | IoOp::BaseRead { .. } | IoOp::StopFast => {
            unreachable!("done without a thread")
        }
    }
}

/// What a read brings, if it is short and in the page cache, or a block status that is known: that takes less than waking a thread. Whatever is in its way is for
/// [`perform`] to find out.
pub(super) fn read_at_once(head: &HeadFile, heads: &Heads, op: IoOp) -> Option<Brought> {
    if let IoOp::Runs { place: Place::Origin, offset, len, .. } = op {
        return head.known_runs(offset, len, RUNS_MAX).map(Brought::Runs);
    }
    let (IoOp::HeadRead { len, .. } | IoOp::StoreRead { len, .. } | IoOp::LayerRead { len, .. }) = op else {
        return None;
    };
    if len > AT_ONCE_BYTES_MAX {
        return None;
    }
    let mut content = vec![0; as_len(len)];
    let is_there = match op {
        IoOp::StoreRead { location, skip, .. } => heads.arenas.try_read(location, skip, &mut content),
        IoOp::LayerRead { layer, offset, .. } => heads.layers.try_read(layer, offset, &mut content).ok()?,
        IoOp::HeadRead { offset, .. } => head.try_read(offset, &mut content).ok()?,
        _ => false,
    };
    is_there.then(|| Brought::Data(content.into()))
}

/// Raises chunks, and then notes that, if nothing of it has to wait for the disk; `false` if not, and then nothing was changed.
pub(super) fn raise_at_once(
    head: &HeadFile,
    heads: &Heads,
    op: IoOp,
    data: &[u8],
    note: impl FnOnce() -> Result<(), IoFailure>,
) -> Result<bool, IoFailure> {
    let IoOp::Raise { offset, len, buffer_at, content: Content::Data, before, after, .. } = op else {
        return Ok(false);
    };
    let new = &data[as_len(buffer_at)..as_len(buffer_at + len)];
    let read = |place, at, rest: &mut [u8]| try_carry(heads, place, at, rest);
    let whole = whole_chunks(new, offset, (before, after), read)?;
    whole.map_or(Ok(false), |whole| head.try_write_then(offset - before.len, &whole, note))
}

/// What is written at `offset`, with the rest of its chunks before and behind it, which `read` brings, unless it says `false`.
fn whole_chunks(
    new: &[u8],
    offset: u64,
    (before, after): (Carry, Carry),
    read: impl Fn(Place, u64, &mut [u8]) -> Result<bool, IoFailure>,
) -> Result<Option<Cow<'_, [u8]>>, IoFailure> {
    if before.len + after.len == 0 {
        return Ok(Some(Cow::Borrowed(new)));
    }
    let (start, end) = (as_len(before.len), as_len(before.len) + new.len());
    let mut whole = vec![0; end + as_len(after.len)];
    whole[start..end].copy_from_slice(new);
    let is_there = read(before.place, offset - before.len, &mut whole[..start])?
        && read(after.place, offset + new.len() as u64, &mut whole[end..])?;
    Ok(is_there.then_some(Cow::Owned(whole)))
}

/// Fills `rest`, which is zeros, with what lies there at `offset`.
fn carry(
    heads: &Heads,
    fetched: &Fetched,
    place: Place,
    offset: u64,
    rest: &mut [u8],
) -> Result<(), IoFailure> {
    if matches!(place, Place::Base(_)) && !rest.is_empty() {
        rest.copy_from_slice(&fetched[&offset]);
    } else if !try_carry(heads, place, offset, rest)?
        && let Place::Layer(layer) = place
    {
        rest.copy_from_slice(&heads.layers.get(layer)?.read(offset, rest.len())?);
    }
    Ok(())
}

/// The same if it is in the page cache; `false`, and `rest` void, if not.
fn try_carry(heads: &Heads, place: Place, offset: u64, rest: &mut [u8]) -> Result<bool, IoFailure> {
    match place {
        Place::Layer(layer) if !rest.is_empty() => heads.layers.try_read(layer, offset, rest),
        _ => Ok(true),
    }
}

pub(super) fn as_len(bytes: u64) -> usize {
    usize::try_from(bytes).expect("requests have lengths of memory")
}
