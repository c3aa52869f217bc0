//! Unpacks a compressed stream with the program that made it.

use std::io::{self, Read, Write};
use std::process::{Child, ChildStdout, Stdio};
use std::thread::JoinHandle;

use anyhow::Context;

use super::limits::{NOT_FOUND, limited};
use crate::event::Events;

/// What is kept of the program's complaints, bytes.
const COMPLAINT_BYTES_MAX: u64 = 4096;

/// The longest signature after gzip data, with the footer before it.
const TAIL_BYTES: usize = 4096;

/// An empty gzip stream.
const STREAM_BYTES_MIN: usize = 20;

/// The program's output. It ends in an error, not in an end of file, unless the program has unpacked all of its input, or all but a short trailer.
struct Unpacked {
    program: &'static str,
    child: Child,
    events: Events,
    output: ChildStdout,
    /// The checksum and the length of the output, as a gzip footer has them.
    crc: crc32fast::Hasher,
    length: u64,
    /// `None` after the end.
    threads: Option<Threads>,
}

/// One feeds the program, and one collects its complaints.
type Threads = (JoinHandle<io::Result<Vec<u8>>>, JoinHandle<Vec<u8>>);

pub(super) fn unpack(
    program: &'static str,
    mut packed: Box<dyn Read + Send>,
    events: Events,
) -> anyhow::Result<Box<dyn Read + Send>> {
    let mut command = limited(program, None);
    command.arg("-dc").env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot start {program}"))?;
    let (Some(mut input), Some(output), Some(mut errors)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        unreachable!("all three are piped")
    };
    let feeder = std::thread::spawn(move || feed(&mut packed, &mut input));
    let listener = std::thread::spawn(move || {
        let mut complaints = Vec::new();
        let _ = (&mut errors).take(COMPLAINT_BYTES_MAX).read_to_end(&mut complaints);
        let _ = io::copy(&mut errors, &mut io::sink());
        complaints
    });
    Ok(Box::new(Unpacked {
        program,
        child,
        events,
        output,
        crc: crc32fast::Hasher::new(),
        length: 0,
        threads: Some((feeder, listener)),
    }))
}

/// Copies everything, and returns the last bytes.
fn feed(from: &mut impl Read, to: &mut impl Write) -> io::Result<Vec<u8>> {
    let mut tail = Vec::new();
    loop {
        let start = tail.len();
        if from.by_ref().take(64 << 10).read_to_end(&mut tail)? == 0 {
            return Ok(tail);
        }
        to.write_all(&tail[start..])?;
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
    }
}

impl Unpacked {
    /// gzip also takes a further stream with a damaged header for a trailer. So a signature must be short, must follow the only stream,
    /// and must begin as text or end as OpenWrt's do.
    fn ends_in_signature(&self, tail: &[u8]) -> bool {
        let is_text =
            |bytes: &[u8]| bytes.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
        let footer = [&self.crc.clone().finalize().to_le_bytes(), &self.length.to_le_bytes()[..4]].concat();
        let trailer =
            tail.windows(footer.len()).position(|bytes| bytes == footer).map(|at| &tail[at + footer.len()..]);
        trailer.is_some_and(|trailer| {
            trailer.get(..16).is_some_and(is_text)
                || trailer.last_chunk::<16>().is_some_and(|end| end.starts_with(b"FWx0"))
        })
    }
}

impl Read for Unpacked {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.output.read(buffer)?;
        self.crc.update(&buffer[..count]);
        self.length += count as u64;
        let Some((feeder, listener)) = self.threads.take_if(|_| count == 0 && !buffer.is_empty()) else {
            return Ok(count);
        };
        let (program, status) = (self.program, self.child.wait()?);
        if status.code() == Some(NOT_FOUND) {
            return Err(io::Error::other(format!("it is compressed with {program}, which is not installed")));
        }
        let complaints = listener.join().unwrap_or_default();
        let complaints = String::from_utf8_lossy(complaints.trim_ascii());
        // gzip and bzip2 say this after they have verified the data before it. bzip2 then exits with 0.
        let has_trailer = complaints.contains("trailing garbage") && complaints.lines().count() == 1;
        let fed = || feeder.join().map_err(|_| io::Error::other("reading the image panicked"))?;
        if status.success() && !has_trailer {
            // These two take zeros for padding, also where a further stream was lost.
            if fed()?.ends_with(&[0; STREAM_BYTES_MIN]) && matches!(program, "gzip" | "xz") {
                return Err(io::Error::other(format!(
                    "it ends in zeros, so it may be truncated or corrupt; if it matches its published checksum, import the output of {program} -dc"
                )));
            }
            return Ok(0);
        }
        if has_trailer && fed().is_ok_and(|tail| self.ends_in_signature(&tail)) {
            self.events.notice("ignored a signature after the gzip data");
            return Ok(0);
        }
        let cure = match program {
            // Unlike the others, xz can tell whether its first stream is whole.
            "xz" => "; if it matches its published checksum, its publisher appends a signature, and xz -dc --single-stream succeeds, import the output of that".to_owned(),
            _ if has_trailer || complaints.is_empty() && program == "lz4" || complaints.contains("unsupported format") => format!("; if it matches its published checksum, and its publisher appends a signature, import the output of {program} -dc"),
            _ => String::new(),
        };
        Err(io::Error::other(format!(
            "it is truncated or corrupt; {program} says: {complaints} ({status}){cure}"
        )))
    }
}

impl Drop for Unpacked {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
