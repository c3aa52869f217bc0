//! The client's side of authentication. Without `[tls]` the agent has done it; otherwise the agent says where the node's certificate is.

use std::time::Duration;

use csnap_proto::message::local::TlsFiles;
use csnap_proto::{Name, Term};
use csnap_transport::handshake::{self, Credentials};
use parking_lot::Mutex;

use csnap_transport::{Stream, Tls, TlsConfig, Unreached};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::link::LinkError;
use super::operator::superseded;

/// A server that has not finished the handshake by then is taken for dead, also without news of a successor.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);

/// The certificate in these files. It is loaded once for all attachments of the process, and follows changes of the files by itself.
pub(super) fn certificate(files: TlsFiles) -> Result<Credentials, LinkError> {
    static LOADED: Mutex<Option<(TlsFiles, Tls)>> = Mutex::new(None);
    let mut loaded = LOADED.lock();
    if let Some((_, tls)) = loaded.as_ref().filter(|(known, _)| *known == files) {
        return Ok(Credentials::Tls(tls.clone()));
    }
    let config = TlsConfig {
        ca: files.ca.clone().into(),
        cert: files.cert.clone().into(),
        key: files.key.clone().into(),
    };
    let tls = Tls::load(&config).map_err(LinkError::Unauthenticated)?;
    *loaded = Some((files, tls.clone()));
    Ok(Credentials::Tls(tls))
}

/// Does the handshake with the server of `node` and `term`.
pub(super) async fn authenticate(
    socket: TcpStream,
    credentials: &Credentials,
    (node, term): (&Name, Term),
    mut serves: watch::Receiver<Term>,
) -> Result<Stream, LinkError> {
    let handshake = async { handshake::greet(socket).await?.prove(credentials, Some(node)).await };
    let done = tokio::select! {
        done = tokio::time::timeout(HANDSHAKE_WITHIN, handshake) => done.map_err(std::io::Error::from)?,
        error = superseded(&mut serves, term) => return Err(error.into()),
    };
    done.map_err(link_error)
}

fn link_error(error: Unreached) -> LinkError {
    match error {
        Unreached::Refused(why) => LinkError::Unauthenticated(why),
        Unreached::Away(why) => std::io::Error::other(why).into(),
    }
}
