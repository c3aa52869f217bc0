//! What the node's agent is told: that we run, what we listen on, what is attached. The agent may go and another come at any
//! time; nothing here is in the way of any request.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use csnap_proto::frame::FrameDecoder;
use csnap_proto::message::local::{FromAgent, ToAgent};
use csnap_proto::{Features, Frame, InstanceId, RequestId, Term};
use csnap_transport::frames;
use futures_util::future::OptionFuture;
use tokio::net::UnixStream;
use tracing::debug;

use super::volumes::Volumes;

/// Pause before the agent is tried again: a new one waits a few of these for a running exporter before it starts another.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

/// Talks to one agent after the other, for ever.
pub(super) async fn converse(agent: PathBuf, instance: InstanceId, nbd: Vec<String>, volumes: Arc<Volumes>) {
    loop {
        let hello = ToAgent::ExporterHello { instance, pid: std::process::id(), nbd: nbd.clone() };
        match converse_once(&agent, hello, &volumes).await {
            Ok(never) => match never {},
            Err(error) => debug!("no agent at {}: {error}", agent.display()),
        }
        tokio::time::sleep(RECONNECT_PAUSE).await;
    }
}

/// Has the agent declare this process dead when it ends. A successor needs that before it is the node's exporter.
pub(super) async fn register(agent: &Path, instance: InstanceId) -> io::Result<()> {
    match ask(agent, ToAgent::WriterHello { instance }).await? {
        FromAgent::Failed { reason } => Err(io::Error::other(reason)),
        _ => Ok(()),
    }
}

async fn ask(agent: &Path, message: ToAgent) -> io::Result<FromAgent> {
    let mut stream = UnixStream::connect(agent).await?;
    say(&mut stream, RequestId(1), message).await?;
    Ok(frames::expect(&mut stream, &mut FrameDecoder::default()).await?.message)
}

/// Talks to the agent until it is gone.
async fn converse_once(
    agent: &Path,
    hello: ToAgent,
    volumes: &Volumes,
) -> io::Result<std::convert::Infallible> {
    let mut stream = UnixStream::connect(agent).await?;

    let _ = ask(agent, ToAgent::ExporterSupports(Features::KNOWN)).await;
    debug!("found the agent");
    let mut decoder = FrameDecoder::default();
    say(&mut stream, RequestId(0), hello).await?;
    say(&mut stream, RequestId(0), report(volumes)).await?;
    let mut ping = None;
    loop {
        tokio::select! {
            Some(()) = OptionFuture::from(ping.as_mut()) => {
                ping = None;
                say(&mut stream, RequestId(0), ToAgent::Pong).await?;
            }
            () = volumes.changed() => say(&mut stream, RequestId(0), report(volumes)).await?,
            heard = frames::expect::<FromAgent>(&mut stream, &mut decoder) => {
                let Frame { id, message, .. } = heard?;
                match message {
                    FromAgent::ReportPlease => say(&mut stream, id, report(volumes)).await?,
                    FromAgent::Ping => ping = Some(Box::pin(volumes.reactors.ping())),
                    FromAgent::ServerReady { term } => volumes.server_serves(term),
                    other => debug!(?other, "not for an exporter"),
                }
            }
        }
    }
}

fn report(volumes: &Volumes) -> ToAgent {
    ToAgent::ExporterReport { clients: volumes.report() }
}

async fn say(stream: &mut UnixStream, id: RequestId, message: ToAgent) -> io::Result<()> {
    frames::send(stream, &Frame { id, term: Term(0), message }).await
}
