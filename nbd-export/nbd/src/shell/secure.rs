//! Whoever comes from another machine: a stranger until TLS is on and a certificate said who it is.
//!
//! Strangers have places of their own, in which they only push out strangers: no number of them keeps anybody else out.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;

use csnap_proto::Caller;
use csnap_transport::{Complaints, Hall, Place, Stream, Tls};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::warn;

use crate::core::limits::HANDSHAKE_TIME_MAX;

/// The exports as somebody sees them.
type Admit<V> = dyn Fn(&Caller) -> Arc<V> + Send + Sync;

/// By what a network is let in, and what it sees.
pub struct Guard<V> {
    tls: Tls,
    admit: Box<Admit<V>>,
    hall: Hall,
    complaints: Mutex<Complaints>,
}

impl<V> Guard<V> {
    /// With this certificate. `admit` gives the exports as whoever proved who they are is to see them.
    pub fn new(tls: Tls, admit: impl Fn(&Caller) -> Arc<V> + Send + Sync + 'static) -> Self {
        Self { tls, admit: Box::new(admit), hall: Hall::default(), complaints: Mutex::default() }
    }

    /// A place for somebody new.
    pub(super) fn enter(&self, from: IpAddr) -> Place {
        let (place, pushes) = self.hall.enter(from.into());
        if pushes {
            self.complain("strangers", "too many handshakes in progress; dropped the oldest");
        }
        place
    }

    /// Goes on with `stream` encrypted, once its other end has shown a certificate of our cluster.
    pub(super) async fn admit(&self, stream: TcpStream) -> Result<(Stream, Caller, Arc<V>), String> {
        let accepted = timeout(HANDSHAKE_TIME_MAX, self.tls.accept(stream)).await;
        let (stream, caller) = accepted.map_err(|_| "TLS handshake timed out".to_owned())??;
        let exports = (self.admit)(&caller);
        Ok((stream, caller, exports))
    }

    /// Says why somebody did not come in, unless that is said all the time.
    pub(super) fn complain(&self, from: impl Display, why: impl Display) {
        let (unsaid, says) = self.complaints.lock().next();
        if unsaid > 0 {
            warn!("{unsaid} more connections were refused in the previous second and not logged");
        }
        if says {
            warn!("{from}: connection closed: {why}");
        }
    }
}
