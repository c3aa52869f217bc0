//! Fails every request of a guest that has lost its disk.
//!
//! QEMU repeats a refused handshake for its whole `reconnect-delay`, and meanwhile can neither pause nor exit. So it is let in, and gets EIO.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};

use super::listen::Stream;
use crate::core::errno::Errno;
use crate::core::form::Form;
use crate::core::limits::REPLY_ROOM_BYTES;
use crate::core::reply;
use crate::core::request::{Header, Verdict, turn_away};
use crate::core::window::Window;
use crate::export::ExportInfo;

/// An export that fails every request.
#[derive(Debug)]
pub struct DeadDisk {
    /// What the handshake tells the client.
    pub info: ExportInfo,
    /// The message of each error.
    pub why: String,
}

impl DeadDisk {
    /// `early` has arrived with the handshake.
    pub(super) async fn serve(self, stream: &mut dyn Stream, early: &[u8], form: Form) -> io::Result<()> {
        let (mut input, mut bytes) = (early.chain(stream), vec![0; form.request_bytes()]);
        loop {
            input.read_exact(&mut bytes).await?;
            let header = Header::decode(form, &bytes).ok_or(io::ErrorKind::InvalidData)?;
            let Verdict::Refuse { tag, payload_bytes, .. } = turn_away(&header, form) else {
                return Ok(());
            };
            copy(&mut (&mut input).take(payload_bytes), &mut sink()).await?;
            let (mut out, (_, output)) = (Window::new(REPLY_ROOM_BYTES), input.get_mut());
            reply::error(&mut out, form, tag, Errno::EIO, &self.why);
            output.write_all(out.filled()).await?;
            output.flush().await?;
        }
    }
}
