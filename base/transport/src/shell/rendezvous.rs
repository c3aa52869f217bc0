//! Gives two processes of one host a unix socket that is as trustworthy as the connection that they already have. This module is no API.
//!
//! The socket has an abstract name, so it needs no directory that both can see. Any process in the network namespace can connect to
//! such a name, or bind it later, also root in a container. So each side proves that it knows a secret from the first connection.

use std::io;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

/// What the listener sends over the first connection. It is good for one attempt.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Ticket {
    name: u128,
    client_secret: u128,
    listener_secret: u128,
}

impl Ticket {
    fn address(&self) -> String {
        format!("\0csnap-{:032x}", self.name)
    }

    /// The caller bounds the time.
    ///
    /// # Errors
    /// The listener is gone, is in another network namespace, or did not issue the ticket.
    pub async fn connect(self) -> io::Result<UnixStream> {
        let mut stream = UnixStream::connect(self.address()).await?;
        stream.write_u128(self.client_secret).await?;
        expect(&mut stream, self.listener_secret).await?;
        Ok(stream)
    }
}

/// Listens for one connection.
pub struct Rendezvous {
    listener: UnixListener,
    /// For the other process.
    pub ticket: Ticket,
}

impl Rendezvous {
    /// # Errors
    /// The process cannot have a unix socket.
    pub fn new() -> io::Result<Self> {
        let random = || u128::from_le_bytes(super::os::draw());
        let ticket = Ticket { name: random(), client_secret: random(), listener_secret: random() };
        Ok(Self { listener: UnixListener::bind(ticket.address())?, ticket })
    }

    /// The caller bounds the time.
    ///
    /// # Errors
    /// The first process to connect does not have the ticket.
    pub async fn accept(self) -> io::Result<UnixStream> {
        let (mut stream, _) = self.listener.accept().await?;
        expect(&mut stream, self.ticket.client_secret).await?;
        stream.write_u128(self.ticket.listener_secret).await?;
        Ok(stream)
    }
}

async fn expect(stream: &mut UnixStream, secret: u128) -> io::Result<()> {
    if stream.read_u128().await? == secret { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the listener and the client each accept the other.
    async fn meet(change: fn(&mut Ticket)) -> (bool, bool) {
        let rendezvous = Rendezvous::new().unwrap();
        let mut ticket = rendezvous.ticket;
        change(&mut ticket);
        let (accepted, connected) = tokio::join!(rendezvous.accept(), ticket.connect());
        assert!(ticket.connect().await.is_err(), "there is no second attempt");
        (accepted.is_ok(), connected.is_ok())
    }

    #[tokio::test]
    async fn each_side_must_know_its_secret() {
        assert_eq!(meet(|_| {}).await, (true, true));
        assert_eq!(meet(|ticket| ticket.client_secret ^= 1).await, (false, false));
        assert_eq!(meet(|ticket| ticket.listener_secret ^= 1).await, (true, false));
    }
}
