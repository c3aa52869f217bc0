//! Copying ahead of a log.

use super::*;

const BELOW: Place = Place::Layer(Layer { volume: VolumeId(7), epoch: Epoch(1) });

/// The writer of a thin volume that knows its first 2048 chunks to lie in an older layer.
fn thin() -> Rig {
    let mut rig = Rig::new(CoreConfig { writeback_bytes: 0, ..writer_config() });
    let mut ok = identify_ok(2, false, false);
    ok.geometry.as_mut().expect("is there").head = Head::Thin { from: Epoch(1), clone_of: None };
    rig.attach(ok);
    let (id, _) = one_sent(&rig.request(Op::Read, 0, 2048));
    let extents = (0..4).map(|page| extent(page * 512, 512, BELOW)).collect();
    let (read, _) = one_io(&rig.frame(id, FromServer::Map { extents }));
    rig.done(read);
    rig
}

fn flush(rig: &mut Rig) {
    let (sync, _) = one_io(&rig.request(Op::Flush, 0, 0));
    for (id, _) in sent(&rig.done(sync)) {
        rig.frame(id, FromServer::Committed);
    }
}

/// Starts the one I/O of a step, as a shell does. Returns it with the chunks that it copies up.
fn start(rig: &mut Rig, out: &[Output]) -> (IoId, Option<ChunkRange>) {
    let (io, op) = one_io(out);
    let IoOp::Raise { range, .. } = op else { return (io, None) };
    (io, Some(ChunkRange { count: range.count + rig.core.take_chunks_ahead(io).count, ..range }))
}

/// Returns the chunks that were copied up.
fn write(rig: &mut Rig, first: u64, count: u64) -> Option<ChunkRange> {
    let out = rig.write(first, count);
    let (io, raised) = start(rig, &out);
    rig.done(io);
    raised
}

fn commit(rig: &mut Rig, first: u64, count: u64) -> Option<ChunkRange> {
    let copied = write(rig, first, count);
    flush(rig);
    copied
}

/// The next commit, to chunk 4, copies ahead.
fn with_a_log() -> Rig {
    let mut rig = thin();
    assert_eq!([0, 2].map(|first| commit(&mut rig, first, 2)), [Some(range(0, 2)), Some(range(2, 2))]);
    rig
}

#[test]
fn a_log_among_random_writes_copies_as_much_as_it_has_had_up_to_a_mebibyte() {
    let (mut rig, mut copies) = (thin(), Vec::new());
    for nth in 0..400 {
        copies.extend(commit(&mut rig, 2 * nth, 2).map(|copied| copied.count - 2));
        assert_eq!(write(&mut rig, 2047 - 2 * nth, 1), Some(range(2047 - 2 * nth, 1)));
    }
    assert_eq!(copies, [0, 0, 6, 14, 30, 62, 126, 254, 256, 256]);
}

#[test]
fn streams_copy_nothing_ahead() {
    let mut rig = thin();
    assert!((0..50).all(|nth| write(&mut rig, 2 * nth, 2) == Some(range(2 * nth, 2))));
    assert!((10..50).all(|nth| commit(&mut rig, 32 * nth, 32) == Some(range(32 * nth, 32))));
}

#[test]
fn a_copy_ahead_stops_before_chunks_that_are_written_or_being_written() {
    for is_done in [false, true] {
        let mut rig = with_a_log();
        let (io, _) = one_io(&rig.write(9, 1));
        if is_done {
            rig.done(io);
        }
        assert_eq!(write(&mut rig, 4, 2), Some(range(4, 5)));
    }
}

#[test]
fn a_write_that_ends_within_a_written_chunk_copies_nothing_ahead() {
    let mut rig = with_a_log();
    write(&mut rig, 5, 1);
    let request =
        Request { key: RequestKey(99), op: Op::Write { fua: false }, offset: 4 * CHUNK, len: CHUNK + 512 };
    let out = rig.step(Input::Request(request));
    assert_eq!(start(&mut rig, &out).1, Some(range(4, 2)));
}

#[test]
fn a_write_waits_for_the_copy_of_its_chunk_which_counts_only_if_the_shell_took_it() {
    for is_taken in [false, true] {
        let mut rig = with_a_log();
        let (copy, _) = one_io(&rig.write(4, 2));
        if is_taken {
            assert_eq!(rig.core.take_chunks_ahead(copy).runs, [Carry { place: BELOW, len: 6 * CHUNK }]);
        }
        assert_eq!(ios(&rig.write(8, 1)), []);
        assert_eq!(matches!(one_io(&rig.done(copy)).1, IoOp::HeadWrite { .. }), is_taken);
    }
}

#[test]
fn a_write_whose_copy_ahead_fails_is_repeated_without_it() {
    let mut rig = with_a_log();
    let out = rig.write(4, 2);
    let (io, raised) = start(&mut rig, &out);
    assert_eq!(raised, Some(range(4, 8)));
    let out = rig.step(Input::IoDone { io, result: Err(IoFailure::NoSpace) });
    let (io, raised) = start(&mut rig, &out);
    assert_eq!((completed(&out), raised), (vec![], Some(range(4, 2))));
    let out = rig.step(Input::IoDone { io, result: Err(IoFailure::NoSpace) });
    assert_eq!(completed(&out), [(rig.keys, Err(RequestError::NoSpace))]);
}

/// Returns the query of the third commit to an in-place volume.
fn ask_ahead() -> (Rig, RequestId) {
    let mut rig = writer(false);
    for chunk in 0..2 {
        let (id, _) = one_sent(&rig.write(chunk, 1));
        let (io, _) = one_io(&rig.grant(id, 1, &[chunk]));
        rig.done(io);
        flush(&mut rig);
    }
    let (id, message) = one_sent(&rig.write(2, 1));
    assert_eq!(message, ToServer::QueryWrite { ranges: vec![range(2, 4)] });
    (rig, id)
}

#[test]
fn a_log_on_an_in_place_volume_asks_ahead() {
    let (mut rig, id) = ask_ahead();
    let (io, _) = one_io(&rig.grant(id, 1, &[2, 3, 4, 5]));
    rig.done(io);
    assert!(matches!(one_io(&rig.write(5, 1)).1, IoOp::HeadWrite { .. }));
}

#[test]
fn chunks_ahead_that_cannot_be_copied_out_fail_no_write() {
    let (mut rig, id) = ask_ahead();
    let (no_space, pages) = (vec![range(3, 3)], pages(&[2]));
    let out = rig.frame(id, FromServer::WriteOk { epoch: Epoch(1), no_space, all_unique: false, pages });
    assert!(matches!(one_io(&out).1, IoOp::HeadWrite { .. }));

    let full = FromServer::WriteOk {
        epoch: Epoch(1),
        no_space: vec![range(2, 4)],
        all_unique: false,
        pages: vec![],
    };
    for refusal in [full, FromServer::Refused(Refusal::new(RefusalKind::Media, "unreadable"))] {
        let (mut rig, id) = ask_ahead();
        let (id, again) = one_sent(&rig.frame(id, refusal.clone()));
        assert_eq!(again, ToServer::QueryWrite { ranges: vec![range(2, 1)] });
        assert!(matches!(completed(&rig.frame(id, refusal))[..], [(_, Err(_))]));
    }
}
