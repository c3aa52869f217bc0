//! One connection until it has its export: drives the negotiation, asks the exports, keeps the time.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::Stopped;
use super::client::{Client, REFUSED_FOR_GOOD};
use super::dead_disk::DeadDisk;
use super::listen::Stream;
use crate::core::context::Context;
use crate::core::handshake::{Answer, Ask, Close, Handshake, Progress};
use crate::core::limits::{HANDSHAKE_TIME_MAX, TIME_PER_LISTED};
use crate::core::request::Terms;
use crate::core::window::Window;
use crate::core::{option_reply, wire};
use crate::export::{ExportInfo, Exports};
use crate::peer::FrontEnd;

/// Why a connection has no export.
#[derive(Debug, thiserror::Error)]
pub enum NegotiateError {
    /// Decided by the protocol.
    #[error(transparent)]
    Closed(#[from] Close),
    /// The client was too slow.
    #[error("the client took longer than {HANDSHAKE_TIME_MAX:?} for its handshake")]
    TimedOut,
    /// The exporter ends.
    #[error("shut down during the handshake")]
    ShutDown,
    /// The client went away.
    #[error("the client disconnected during the handshake: {0}")]
    Gone(#[from] io::Error),
}

/// How a negotiation ended well.
pub enum Negotiated<E> {
    /// With an export.
    Attached(Attached<E>),
    /// The stream is to be encrypted; then the machine goes on.
    StartTls(Handshake),
}

/// An attached connection.
pub struct Attached<E> {
    /// What was negotiated.
    pub terms: Terms,
    /// What BLOCK_STATUS is to tell.
    pub contexts: Vec<Context>,
    /// What the export is.
    pub info: ExportInfo,
    /// The export; to be released by the caller.
    pub export: Arc<E>,
}

/// Negotiates on `stream`, until `shutdown` says so. `greeting` is sent first. What arrives beyond the negotiation stays in
/// `input`.
pub async fn negotiate<X: Exports>(
    stream: &mut dyn Stream,
    input: &mut Window,
    (machine, greeting): (Handshake, Vec<u8>),
    exports: &X,
    shutdown: &mut Stopped,
) -> Result<Negotiated<X::Export>, NegotiateError> {
    let mut opened = None;
    let result = tokio::select! {
        result = converse(stream, input, (machine, greeting), exports, &mut opened) => result,
        _ = shutdown.wait_for(Option::is_some) => Err(NegotiateError::ShutDown),
    };
    match (result, opened) {
        (Ok(Over::Attached(terms, contexts)), Some((info, export))) => {
            Ok(Negotiated::Attached(Attached { terms, contexts, info, export }))
        }
        (Ok(Over::StartTls(machine)), None) => Ok(Negotiated::StartTls(*machine)),
        (Ok(_), _) => unreachable!("attached without an export, or with one before TLS"),
        (Err(why), opened) => {
            if let Some((_, export)) = opened {
                exports.release(export).await;
            }
            Err(why)
        }
    }
}

/// What the machine came to.
enum Over {
    Attached(Terms, Vec<Context>),
    StartTls(Box<Handshake>),
}

async fn converse<X: Exports>(
    stream: &mut dyn Stream,
    input: &mut Window,
    (mut machine, mut out): (Handshake, Vec<u8>),
    exports: &X,
    opened: &mut Option<(ExportInfo, Arc<X::Export>)>,
) -> Result<Over, NegotiateError> {
    let mut patience = Patience(HANDSHAKE_TIME_MAX);
    let mut progress = Progress::NeedInput;
    let mut dead_disk: Option<DeadDisk> = None;
    loop {
        patience.wait_for(send(stream, &out)).await?;
        out.clear();
        progress = match progress {
            Progress::NeedInput => {
                patience.wait_for(arrival(stream, input)).await?;
                advance(&mut machine, input, &mut out)
            }
            Progress::Ask(ask) => {
                let answer = tokio::select! {
                    biased;
                    answer = answer(exports, ask, opened) => answer,
                    gone = hang_up(stream, input) => return Err(gone.into()),
                };
                let client = Client::current();
                if let Answer::Export(Err(why)) = &answer
                    && client.peer.front_end == FrontEnd::KernelDevice
                    && client.state().is_refused_for_good
                {
                    option_reply::error(&mut out, wire::option::GO, REFUSED_FOR_GOOD, &why.to_string());
                    patience.wait_for(send(stream, &out)).await?;
                    return Err(io::Error::other(why.clone()).into());
                }
                dead_disk = client.state().dead_disk.take();
                let answer = dead_disk.as_ref().map_or(answer, |disk| Answer::Export(Ok(disk.info.clone())));
                let listed = machine.listed();
                let progress = machine.answer(answer, &mut out);
                patience.0 += TIME_PER_LISTED * (machine.listed() - listed);
                match progress {
                    Progress::NeedInput => advance(&mut machine, input, &mut out),
                    progress => progress,
                }
            }
            Progress::Attached(terms, contexts) => {
                let Some(disk) = dead_disk else { return Ok(Over::Attached(terms, contexts)) };
                disk.serve(stream, input.filled(), terms.form).await?;
                return Err(io::Error::other("its disk was lost").into());
            }
            Progress::StartTls => return Ok(Over::StartTls(Box::new(machine))),
            Progress::Close(why) => return Err(why.into()),
        };
    }
}

async fn send(stream: &mut dyn Stream, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// How long the client may still keep us waiting.
struct Patience(Duration);

impl Patience {
    async fn wait_for(&mut self, what: impl Future<Output = io::Result<()>>) -> Result<(), NegotiateError> {
        let begun = Instant::now();
        let done = timeout(self.0, what).await.map_err(|_| NegotiateError::TimedOut)?;
        self.0 = self.0.saturating_sub(begun.elapsed());
        Ok(done?)
    }
}

fn advance(machine: &mut Handshake, input: &mut Window, out: &mut Vec<u8>) -> Progress {
    let mut rest = input.filled();
    let before = rest.len();
    let progress = machine.advance(&mut rest, out);
    let taken = before - rest.len();
    input.consume(taken);
    progress
}

async fn answer<X: Exports>(
    exports: &X,
    ask: Ask,
    opened: &mut Option<(ExportInfo, Arc<X::Export>)>,
) -> Answer {
    match ask {
        Ask::List => Answer::List(exports.list().await),
        Ask::Info(name) => Answer::Export(exports.info(&name).await),
        Ask::Bitmaps(name, wanted) => Answer::Bitmaps(exports.bitmaps(&name, &wanted).await),
        Ask::Open(name) => Answer::Export(exports.open(&name).await.map(|(info, export)| {
            *opened = Some((info.clone(), export));
            info
        })),
    }
}

/// Waits until something arrives.
async fn arrival(stream: &mut dyn Stream, input: &mut Window) -> io::Result<()> {
    // What waits for more is one incomplete option, so there is always room.
    let count = stream.read(input.free(input.room())).await?;
    input.commit(count);
    if count == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
}

/// Ends when the client is gone; what it sends meanwhile is kept. Cannot tell once the input is full.
async fn hang_up(stream: &mut dyn Stream, input: &mut Window) -> io::Error {
    while input.room() > 0 {
        match stream.read(input.free(1)).await {
            Ok(0) => return io::ErrorKind::UnexpectedEof.into(),
            Ok(count) => input.commit(count),
            Err(error) => return error,
        }
    }
    std::future::pending().await
}
