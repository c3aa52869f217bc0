//! `csnap-ceiling SOCKET FILE [--direct]`: the least that an NBD server can do. It shows how fast this machine could serve a raw file.
//!
//! One thread serves one connection at a time. With `--direct`, all I/O goes through one io_uring; otherwise it is plain system calls
//! on the page cache. The client is trusted, and any error ends the process.

mod handshake;
mod transmission;

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixListener;

use anyhow::{Context, bail};
use rustix::fs::OFlags;

/// Room for the replies to a full queue of large reads.
const SEND_BUFFER_BYTES: usize = 4 << 20;

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (socket, path, is_direct) = match &arguments[..] {
        [socket, path] => (socket, path, false),
        [socket, path, flag] if flag == "--direct" => (socket, path, true),
        _ => bail!("usage: csnap-ceiling SOCKET FILE [--direct]"),
    };
    let flags = if is_direct { OFlags::DIRECT } else { OFlags::empty() };
    let file = File::options().read(true).write(true).custom_flags(flags.bits().cast_signed()).open(path);
    let file = file.with_context(|| format!("cannot open {path}"))?;
    let size_bytes = file.metadata()?.len();
    let mut server = transmission::Server::new(file, is_direct)?;
    for client in UnixListener::bind(socket).with_context(|| format!("cannot listen on {socket}"))?.incoming()
    {
        let mut client = client?;
        rustix::net::sockopt::set_socket_send_buffer_size_force(&client, SEND_BUFFER_BYTES)
            .context("this needs root")?;
        handshake::negotiate(&mut client, size_bytes)?;
        server.serve(&client)?;
    }
    Ok(())
}
