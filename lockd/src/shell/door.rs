//! How connections come in: one at a time through a door, until it is known who they are.
//!
//! Whoever connects is a stranger until TLS, or the machine, said who they are and the first words were exchanged. That has
//! [`HANDSHAKE_WITHIN`], a bounded number of bytes, and one of a bounded number of places, in which strangers only push out
//! strangers. Whoever is through is beyond the reach of those behind.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use csnap_proto::{Caller, Name, Role};
use csnap_transport::users::LocalPeer;
use csnap_transport::{Complaints, Hall, Place, Source, Stream, Tls, unix};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tracing::warn;

use super::socket;

/// Who connected has so long to prove who they are and to say the first words. A handshake takes milliseconds.
pub(super) const HANDSHAKE_WITHIN: Duration = Duration::from_secs(2);

/// Between two attempts to accept when the process is out of descriptors or memory.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// Where they come in.
pub(super) enum Listener {
    Tcp(TcpListener),
    Unix(unix::Listener),
}

/// Somebody who came in.
pub(super) struct Guest {
    pub(super) stream: Stream,
    pub(super) caller: Caller,
    /// For the log.
    pub(super) from: String,
}

/// Of one port, or of several with the same strangers. Clones are the same door.
#[derive(Clone, Default)]
pub(super) struct Door {
    tls: Option<Tls>,
    hall: Hall,
    complaints: Rc<RefCell<Complaints>>,
}

/// Somebody who just connected.
enum Arrival {
    Tcp(TcpStream),
    /// With who it is for the log, or why not.
    Unix(UnixStream, Result<String, String>),
}

impl Door {
    pub(super) fn new(tls: Option<Tls>) -> Self {
        Self { tls, ..Self::default() }
    }

    /// Lets strangers in for ever: each is admitted, greeted, and, if that went well, taken in.
    pub(super) async fn open<T: 'static>(
        self,
        listener: Listener,
        greet: impl AsyncFn(&mut Stream, &Caller) -> Result<T, String> + Clone + 'static,
        take_in: impl AsyncFn(Guest, T) + Clone + 'static,
    ) {
        loop {
            let (arrival, source, from) = match arrive(&listener).await {
                Ok(arrived) => arrived,
                Err(error) => {
                    warn!("cannot accept connections: {error}");
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                    continue;
                }
            };
            let mut place = self.enter(source);
            let (door, greet, take_in) = (self.clone(), greet.clone(), take_in.clone());
            tokio::task::spawn_local(async move {
                let handshake = async {
                    let mut guest = door.admit(arrival, &from).await?;
                    let said = greet(&mut guest.stream, &guest.caller).await?;
                    Ok::<_, String>((guest, said))
                };
                let in_time = tokio::select! {
                    in_time = tokio::time::timeout(HANDSHAKE_WITHIN, handshake) => in_time,
                    () = place.lost() => return,
                };
                drop(place);
                match in_time.unwrap_or_else(|_| Err("handshake timed out".to_owned())) {
                    Ok((guest, said)) => take_in(guest, said).await,
                    Err(why) => door.complain(&from, &why),
                }
            });
        }
    }

    fn enter(&self, source: Source) -> Place {
        let (place, pushes) = self.hall.enter(source);
        if pushes {
            self.complain("strangers", "too many handshakes in progress; dropped the oldest");
        }
        place
    }

    /// Finds out who it is.
    async fn admit(&self, arrival: Arrival, from: &str) -> Result<Guest, String> {
        match (arrival, &self.tls) {
            (Arrival::Unix(stream, who), _) => {
                let from = who?;
                Ok(Guest { stream: Stream::Unix(stream), caller: Caller::local(), from })
            }
            (Arrival::Tcp(stream), Some(tls)) => {
                let (stream, caller) = tls.accept(stream).await?;
                let from = format!("{caller} at {from}");
                Ok(Guest { stream, caller, from })
            }
            // We listen without TLS on this machine only.
            (Arrival::Tcp(stream), None) => {
                let caller = local_caller(&stream)
                    .await
                    .map_err(|error| format!("cannot tell the peer's user: {error}"))?;
                Ok(Guest { stream: Stream::Tcp(stream), caller, from: from.to_owned() })
            }
        }
    }

    /// Says in the log what is wrong with somebody, unless too much was said already.
    pub(super) fn complain(&self, from: &str, why: &str) {
        let (unsaid, says) = self.complaints.borrow_mut().next();
        if unsaid > 0 {
            warn!("{unsaid} more connections were refused and not logged");
        }
        if says {
            warn!("{from}: {why}");
        }
    }
}

/// Root and our own user are operators, as on the unix socket. Any other user gets a role that may do nothing, and so learns why.
async fn local_caller(stream: &TcpStream) -> io::Result<Caller> {
    let peer = LocalPeer::of(stream).await?;
    if peer.is_root_or_us() {
        return Ok(Caller::local());
    }
    Ok(Caller { role: Role::LocalUser, name: Name::new(peer.uid.to_string()).expect("digits are a name") })
}

async fn arrive(listener: &Listener) -> io::Result<(Arrival, Source, String)> {
    match listener {
        Listener::Tcp(listener) => {
            let (stream, from) = listener.accept().await?;
            socket::tune(&stream)?;
            Ok((Arrival::Tcp(stream), from.ip().into(), from.to_string()))
        }
        Listener::Unix(listener) => {
            let (stream, who) = listener.accept().await?;
            Ok((Arrival::Unix(stream, who), Source::Local, "unix socket".to_owned()))
        }
    }
}
