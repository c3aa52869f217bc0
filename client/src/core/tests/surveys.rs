//! Block status of long unwritten ranges.

use super::*;

const HEAD: Place = Place::Layer(Layer { volume: VolumeId(7), epoch: Epoch(0) });

/// The writer of a thin volume that has a snapshot.
fn thin_writer(canaries: Canaries) -> Rig {
    let (mut rig, mut ok) =
        (Rig::new(CoreConfig { canaries, ..writer_config() }), identify_ok(2, false, false));
    ok.geometry.as_mut().expect("it has one").head = Head::Thin { from: Epoch(2), clone_of: None };
    rig.attach(ok);
    rig
}

fn unmapped(count: u64) -> FromServer {
    FromServer::Map { extents: vec![extent(0, count, HEAD)] }
}

/// Surveys the whole volume, of which the server names 9,000 chunks, and then `second`.
fn survey(rig: &mut Rig, second: u64) -> Result<(), RequestError> {
    let (id, _) = one_sent(&rig.request(Op::Survey, 0, CHUNKS));
    let (io, op) = one_io(&rig.frame(id, unmapped(9000)));
    assert!(matches!(op, IoOp::Runs { place: HEAD, offset: 0, len, .. } if len == 9000 * CHUNK));
    let mut out = rig.done(io);
    if let Some((id, _)) = sent(&out).pop() {
        out = rig.frame(id, unmapped(second));
    }
    completed(&out).pop().expect("it is over").1
}

fn check_second_answer(canaries: Canaries) {
    let mut rig = thin_writer(canaries);
    assert_eq!(survey(&mut rig, 9000), Ok(()));
    assert!(survey(&mut rig, 17).is_err(), "chunk 17 may have been punched during the search");
}

#[test]
fn a_survey_counts_only_if_no_chunk_has_moved_meanwhile() {
    check_second_answer(Canaries::default());
}

#[cfg(feature = "canary")]
#[test]
#[should_panic(expected = "may have been punched")]
fn canary_survey_once() {
    check_second_answer(Canaries::rule(Canary::SurveyOnce));
}

fn check_uncommitted(canaries: Canaries) {
    let mut rig = thin_writer(canaries);
    let (id, _) = one_sent(&rig.write(600, 1));
    let (io, _) = one_io(&rig.frame(id, FromServer::Map { extents: vec![extent(512, 512, HEAD)] }));
    assert_eq!(completed(&rig.done(io)), [(1, Ok(()))]);
    let (_, asked) = one_sent(&rig.request(Op::Survey, 0, CHUNKS));
    assert_eq!(
        asked,
        ToServer::QueryUnmapped { range: range(0, 600) },
        "the server does not know of chunk 600"
    );
}

#[test]
fn a_survey_ends_before_a_write_that_was_not_flushed() {
    check_uncommitted(Canaries::default());
}

#[cfg(feature = "canary")]
#[test]
#[should_panic(expected = "does not know of chunk 600")]
fn canary_survey_over_uncommitted() {
    check_uncommitted(Canaries::rule(Canary::SurveyOverUncommitted));
}

#[test]
fn a_survey_fails_with_its_connection() {
    let mut rig = thin_writer(Canaries::default());
    rig.request(Op::Survey, 0, CHUNKS);
    assert!(matches!(completed(&rig.step(Input::Disconnected { conn: ConnId(1) }))[..], [(1, Err(_))]));
}
