//! The task that owns the connection of one attachment: gets a socket when the core wants a server, moves frames, and ticks
//! the clock. Ends when the core wants no connection any more.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use csnap_proto::message::volume::FromServer;
use csnap_proto::{FrameDecoder, Term};
use csnap_transport::{Stream, WriteHalf, frames, os};
use futures_util::FutureExt;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;

use super::link::{Connected, ServerSource};
use super::shared::{Shared, State};
use crate::core::{ConnId, Input};

/// Sleep when the core has no deadline; it is woken when that changes.
const IDLE: Duration = Duration::from_secs(3600);

/// Runs until the attachment is over.
pub(super) async fn run(shared: Arc<Shared>, source: ServerSource, serves: watch::Receiver<Term>) {
    tokio::select! {
        () = keep_connected(&shared, &source, &serves) => {}
        never = pass_news_on(&shared, serves.clone()) => match never {},
    }
}

/// A connection to an older server than the one that serves is given up at once.
async fn pass_news_on(shared: &Arc<Shared>, mut serves: watch::Receiver<Term>) -> Infallible {
    while serves.changed().await.is_ok() {
        let term = *serves.borrow_and_update();
        shared.drive(Input::ServerServes { term });
    }
    std::future::pending().await
}

async fn keep_connected(shared: &Arc<Shared>, source: &ServerSource, serves: &watch::Receiver<Term>) {
    shared.drive(Input::Tick);
    while !shared.lock().is_over() {
        let wanted = shared.lock().wanted;
        match wanted {
            None => wait(shared).await,
            Some(suspect) => {
                if let Some(connected) = connect(shared, source, suspect, serves).await {
                    serve(shared, connected).await;
                }
            }
        }
    }
}

/// Sleeps until the core's deadline or until something changes.
async fn wait(shared: &Arc<Shared>) {
    tokio::select! {
        () = shared.wake.notified() => {}
        () = deadline(shared) => shared.drive(Input::Tick),
    }
}

async fn deadline(shared: &Arc<Shared>) {
    let at = {
        let mut state = shared.lock();
        state.deadline = state.next_wake();
        state.deadline
    };
    tokio::time::sleep(at.map_or(IDLE, |at| at.since(os::now()))).await;
}

/// Gets a socket; `None` when something else happened first that may have changed the wish.
async fn connect(
    shared: &Arc<Shared>,
    source: &ServerSource,
    suspect: Term,
    serves: &watch::Receiver<Term>,
) -> Option<Connected> {
    let note = |error: &_| tracing::debug!(target = %shared.target, %error, "no server yet");
    let connecting = source.connect(suspect, serves, note);
    tokio::pin!(connecting);
    loop {
        tokio::select! {
            connected = &mut connecting => return Some(connected),
            () = wait(shared) => {
                let state = shared.lock();
                if state.is_over() || state.wanted != Some(suspect) {
                    return None;
                }
            }
        }
    }
}

/// Moves frames until the connection breaks or the core leaves it.
async fn serve(shared: &Arc<Shared>, connected: Connected) {
    let Connected { stream, node, term } = connected;
    let conn = shared.lock().add_conn();
    if shared.lock().attached.is_some() {
        tracing::info!(target = %shared.target, %node, %term, "reconnected to the server");
    }
    shared.drive(Input::Connected { conn, node, term });
    let result = exchange(shared, conn, stream).await;
    // Who refuses a session hangs up, and so does who ended it.
    let is_needed = |state: &State| state.attached.is_some() && !state.core.needs_no_server();
    if let Err(error) = result
        && is_needed(&shared.lock())
    {
        tracing::info!(target = %shared.target, %error, "lost the connection to the server");
    }
    shared.lock().conn.take_if(|(mine, _)| *mine == conn);
    shared.drive(Input::Disconnected { conn });
}

async fn exchange(shared: &Arc<Shared>, conn: ConnId, stream: Stream) -> io::Result<()> {
    let (mut read, mut write) = stream.into_split();
    let mut decoder = FrameDecoder::default();
    let (mut unsent, mut is_flushed) = (BytesMut::new(), true);
    loop {
        if !shared.lock().take_unsent(conn, &mut unsent) {
            return Ok(());
        }
        if !unsent.is_empty() {
            is_flushed = send(&mut write, &mut unsent).now_or_never().transpose()?.is_some();
        }
        tokio::select! {
            frame = frames::expect(&mut read, &mut decoder) => {
                shared.drive(Input::Frame { conn, frame: frame? });
                while let Some(frame) = decoder.next::<FromServer>().map_err(io::Error::other)? {
                    shared.drive(Input::Frame { conn, frame });
                }
            }
            sent = send(&mut write, &mut unsent), if !is_flushed => is_flushed = sent.map(|()| true)?,
            () = wait(shared) => {}
        }
    }
}

/// Loses nothing when it is dropped half-way: what was not taken stays in `unsent`.
async fn send(write: &mut WriteHalf, unsent: &mut BytesMut) -> io::Result<()> {
    write.write_all_buf(unsent).await?;
    write.flush().await
}
