//! Runs one connection from its export on, until it ends or is parked for a handover.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use csnap_proto::RECONNECT;
use csnap_proto::binding::Parting;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{Instrument, debug, info, warn};

use super::Stopped;
use super::client::Client;
pub use super::connection::Buffered;
use super::connection::{Connection, End};
use super::listen::Stream;
use super::negotiate::{NegotiateError, Negotiated};
use super::space::SpaceWait;
use crate::core::context::Context;
use crate::core::handshake::Close;
use crate::core::request::Terms;
use crate::core::window::Window;
use crate::export::{Export, Exports};

/// A volume stays attached for this long after its client was made to reconnect, so that no other node takes it in between.
const RECONNECTS_WITHIN: Duration = Duration::from_secs(2);

/// What a connection has negotiated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Agreed {
    /// The export's name.
    pub(super) name: String,
    terms: Terms,
    contexts: Vec<Context>,
    /// The size in the handshake, if the client reconnects.
    #[serde(default)]
    reconnects_beyond_bytes: Option<u64>,
}

/// A connection between two requests: every earlier one is answered.
#[derive(Debug)]
pub struct Parked {
    /// The client's socket.
    pub socket: OwnedFd,
    /// The result of the handshake.
    pub agreed: Agreed,
    /// Bytes that were received but not handled, or not yet sent.
    pub buffered: Buffered,
}

/// A connection that is ready for requests, less its socket.
pub(super) struct Opened<E> {
    pub(super) agreed: Agreed,
    pub(super) buffered: Buffered,
    pub(super) export: Arc<E>,
}

impl<E> Opened<E> {
    /// Logs how the negotiation ended.
    pub(super) fn after(negotiated: Result<Negotiated<E>, NegotiateError>, input: Window) -> Option<Self> {
        match negotiated {
            Ok(Negotiated::Attached(attached)) => {
                info!(export = attached.info.name, form = ?attached.terms.form, "attached");
                let agreed = Agreed {
                    reconnects_beyond_bytes: attached
                        .info
                        .name
                        .ends_with(RECONNECT)
                        .then_some(attached.info.size_bytes),
                    name: attached.info.name,
                    terms: attached.terms,
                    contexts: attached.contexts,
                };
                let buffered = Buffered { input: input.filled().to_vec(), output: Vec::new() };
                return Some(Self { agreed, buffered, export: attached.export });
            }
            Ok(Negotiated::StartTls(_)) => unreachable!("it was not offered"),
            Err(why @ (NegotiateError::Closed(Close::Violation(_)) | NegotiateError::TimedOut)) => {
                warn!("connection closed: {why}")
            }
            Err(why) => debug!("connection closed: {why}"),
        }
        None
    }
}

/// Releases the export when the connection ends. If `pause` becomes true, returns the connection and its export instead.
pub(super) async fn attend<X: Exports>(
    mut stream: Box<dyn Stream>,
    Opened { mut agreed, buffered: Buffered { input, output }, export }: Opened<X::Export>,
    exports: &X,
    mut stopped: Stopped,
    pause: Option<watch::Receiver<bool>>,
) -> Option<(Parked, Arc<X::Export>)> {
    let (name, runtime, served) = (agreed.name.clone(), export.runtime(), exports.for_connection(&export));
    let (is_moved, interruptions) = (runtime.is_some(), (stopped.clone(), pause.clone()));
    let transmit = async move {
        if is_moved {
            stream.on_move();
        }
        let space = stream.descriptor().map_or(Ok(None), SpaceWait::of_kernel_device)?;
        let mut connection = Connection::new(stream, agreed.terms, agreed.contexts.clone(), served, &input);
        drop(input);
        if let Some(space) = space {
            connection.wait_for_space(space);
        }
        connection.put_unsent(output);
        if let Some(size_bytes) = agreed.reconnects_beyond_bytes {
            connection.close_on_growth(agreed.name.clone(), size_bytes);
        }
        let (stream, terms, buffered) = connection.run_until_paused(&mut stopped, pause).await?;
        let socket = stream
            .descriptor()
            .ok_or(std::io::Error::from(std::io::ErrorKind::NotConnected))?
            .try_clone_to_owned()?;
        agreed.terms = terms;
        Ok(Parked { socket, agreed, buffered })
    };
    // The set aborts its task if this future is dropped.
    let mut task = JoinSet::new();
    task.spawn_on(transmit.in_current_span(), &runtime.unwrap_or_else(Handle::current));
    let client = Client::current();
    let ended = tokio::select! {
        ended = task.join_next() => ended.expect("it has a task"),
        () = client.expelled() => Ok(Err(End::ShutDown)),
    };
    task.shutdown().await;
    let end = match ended {
        Ok(Ok(parked)) => return Some((parked, export)),
        Ok(Err(end)) => end,
        Err(panic) => End::Inside(panic),
    };
    if end.is_for_growth() {
        client.expect_reconnection();
    }
    client.on_parting(match &end {
        End::Disconnected => Parting::Closed,
        End::Gone(_) if !end.is_for_growth() => Parting::Dropped,
        _ => Parting::Interrupted,
    });
    if end.is_for_growth() {
        wait_for_reconnection(interruptions).await;
    }
    exports.release(export).await;
    match end {
        End::Violation(_) | End::Stalled | End::Inside(_) => warn!(export = name, "connection closed: {end}"),
        _ => info!(export = name, "connection closed: {end}"),
    }
    None
}

/// Ends early for a stop or a handover, which all other guests wait for.
async fn wait_for_reconnection((mut stopped, pause): (Stopped, Option<watch::Receiver<bool>>)) {
    tokio::select! {
        () = tokio::time::sleep(RECONNECTS_WITHIN) => {}
        _ = stopped.wait_for(Option::is_some) => {}
        Some(()) = async { pause?.wait_for(|is_paused| *is_paused).await.ok().map(drop) } => {}
    }
}
