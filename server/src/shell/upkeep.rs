//! What a serving term does for its journal in the background: checkpoints, the next segment, and the end of files that nobody reads
//! any more. Guests come first on the disk, unless they wait for this.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use csnap_proto::Time;
use csnap_storage::Storage;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Duration, sleep};

use super::answers::Answers;
use super::now;
use crate::state::State;
use crate::term::{Fatal, Journal, Position, Prepared, ballast};
use crate::work::{Done, Rest, Workbench};

/// How long after a takeover the first checkpoint is written: out of the way of the clients that come back, and soon
/// enough that servers which die again and again do not fill the pool with their journals.
const FIRST_CHECKPOINT_AFTER: Duration = Duration::from_millis(500);

/// How soon a full pool is asked again for a journal segment, or a checkpoint.
const RETRY_SEGMENT: Duration = Duration::from_millis(500);

/// How long after a takeover the next segment is begun, if the first one has room: out of the way of the clients that come
/// back, like the first checkpoint.
const NEXT_SEGMENT_AFTER: Duration = Duration::from_millis(150);

/// Pause between pieces of a segment that is made ahead, or given back: guests have most of the disk meanwhile.
pub(super) const PIECE_PAUSE: Duration = Duration::from_millis(2);

/// How long files stay that a checkpoint made superfluous: standbys, which look more often, read them to their ends, and load the
/// checkpoint only if large maps have pages that go.
const RECLAIM_AFTER: Duration = Duration::from_millis(200);

/// Standbys are told of news at most this often.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(50);

const COLLECT_EVERY: Duration = Duration::from_secs(5);

/// Tells standbys that the journal has grown.
pub(super) async fn announce<S: Storage>(storage: S, has_news: Rc<Notify>) {
    loop {
        has_news.notified().await;
        storage.announce();
        sleep(ANNOUNCE_EVERY).await;
    }
}

pub(super) async fn collect_garbage<S: Storage>(storage: S) {
    loop {
        sleep(COLLECT_EVERY).await;
        if let Err(error) = storage.collect_garbage().await {
            tracing::warn!(%error, "cannot free the space of deleted files; will try again");
        }
    }
}

/// The rests of work that begins now: each piece took from the end of the last one.
pub(super) fn rest() -> Rest {
    let since = Rc::new(Cell::new(now()));
    Rc::new(move |piece| {
        let since = Rc::clone(&since);
        Box::pin(async move {
            let took = now().since(since.get());
            sleep(piece.rest_after(took).max(PIECE_PAUSE)).await;
            since.set(now());
        })
    })
}

/// When the first checkpoint is due, after the takeover.
pub(super) fn first_checkpoint_after<S: Storage>(journal: &Journal<S>) -> Duration {
    if journal.hurries() { Duration::ZERO } else { FIRST_CHECKPOINT_AFTER }
}

/// Writes a checkpoint; a failure of storage ends the process, a lack of space does not.
pub(super) async fn write_checkpoint<S: Storage>(
    bench: Workbench<S>,
    position: Position,
    state: Box<State>,
    checkpointing: Rc<Cell<bool>>,
    due: Rc<Cell<Option<Time>>>,
    done: mpsc::UnboundedSender<Result<Done, Fatal>>,
) {
    match bench.checkpoint(position, &state).await {
        Ok(true) => {
            tracing::debug!(?position, "checkpoint written");
            drop(state);
            if let Err(fatal) = reclaim(bench.journal()).await {
                drop(done.send(Err(fatal)));
            }
        }
        Ok(false) => {
            tracing::warn!("no space for a checkpoint; continuing with the journal alone");
            // It would give back what earlier terms left, however short the journal is.
            sleep(RETRY_SEGMENT).await;
            due.set(Some(now()));
        }
        Err(fatal) => drop(done.send(Err(fatal))),
    }
    checkpointing.set(false);
}

/// Deletes what a checkpoint made superfluous: soon, or at once where servers die too young for that.
async fn reclaim<S: Storage>(journal: &Journal<S>) -> Result<(), Fatal> {
    if !journal.hurries() && !journal.is_running_out() {
        sleep(RECLAIM_AFTER).await;
    }
    journal.reclaim(async || give_way(journal).await).await
}

/// Leaves the disk to guests for a moment, unless they wait for the journal.
async fn give_way<S: Storage>(journal: &Journal<S>) {
    if !journal.is_running_out() {
        sleep(PIECE_PAUSE).await;
    }
}

/// Keeps the next segment ready, and some aside for the next terms: at once if the term after this one would find none, else when
/// the clients are back.
pub(super) async fn keep_segments<S: Storage>(
    storage: S,
    journal: Journal<S>,
    answers: Rc<RefCell<Answers>>,
    has_ballast: bool,
) -> Result<(), Fatal> {
    let begin = now().after(NEXT_SEGMENT_AFTER);
    let in_no_hurry = !journal.hurries() && journal.has_successors_segment().await?;
    while in_no_hurry && now() < begin && !journal.is_running_out() {
        sleep(PIECE_PAUSE).await;
    }
    loop {
        let next = journal.prepare_segment(async || give_way(&journal).await).await?;
        if next == Prepared::NoSpace {
            // An append may wait for this segment: for space, not for a pool that does not answer.
            answers.borrow_mut().note(now());
        }
        if next == Prepared::NoSpace || journal.set_aside().await? == Prepared::NoSpace {
            sleep(RETRY_SEGMENT).await;
            continue;
        }
        if has_ballast && let Err(error) = ballast::keep(&storage).await {
            tracing::warn!(%error, "cannot create the emergency ballast file for a full pool");
        }
        journal.segment_taken().await;
    }
}
