//! Unpacks a compressed stream with the program that made it.

use std::io::{self, Read};
use std::process::{Child, ChildStdout, Stdio};
use std::thread::JoinHandle;

use anyhow::Context;

use super::limits::{NOT_FOUND, limited};
use crate::event::Events;

/// What is kept of the program's complaints, bytes.
const COMPLAINT_BYTES_MAX: u64 = 4096;

/// The program's output. It ends in an error, not in an end of file, unless the program has unpacked all of its input, or all but a short trailer.
struct Unpacked {
    program: &'static str,
    child: Child,
    events: Events,
    output: ChildStdout,
    /// `None` after the end.
    threads: Option<Threads>,
}

/// One feeds the program, and one collects its complaints.
type Threads = (JoinHandle<io::Result<u64>>, JoinHandle<Vec<u8>>);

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
    let feeder = std::thread::spawn(move || io::copy(&mut packed, &mut input));
    let listener = std::thread::spawn(move || {
        let mut complaints = Vec::new();
        let _ = (&mut errors).take(COMPLAINT_BYTES_MAX).read_to_end(&mut complaints);
        let _ = io::copy(&mut errors, &mut io::sink());
        complaints
    });
    Ok(Box::new(Unpacked { program, child, events, output, threads: Some((feeder, listener)) }))
}

impl Read for Unpacked {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.output.read(buffer)?;
        let Some((feeder, listener)) = self.threads.take_if(|_| count == 0 && !buffer.is_empty()) else {
            return Ok(count);
        };
        let (program, status) = (self.program, self.child.wait()?);
        if status.code() == Some(NOT_FOUND) {
            return Err(io::Error::other(format!("it is compressed with {program}, which is not installed")));
        }
        let complaints = listener.join().unwrap_or_default();
        let complaints = String::from_utf8_lossy(complaints.trim_ascii());
        // gzip and bzip2 say this after they have verified the stream. Only gzip then exits with 2.
        let has_trailer = complaints.contains("trailing garbage")
            && complaints.lines().count() == 1
            && matches!(status.code(), Some(0 | 2));
        let corrupt = || {
            io::Error::other(format!(
                "it is truncated or corrupt; {program} says: {complaints} ({status}). If the file matches its published checksum, it only has a signature at its end: unpack it with {program} -dc, and import the result"
            ))
        };
        if !status.success() && !has_trailer {
            return Err(corrupt());
        }
        match feeder.join().map_err(|_| io::Error::other("reading the image panicked"))? {
            // More is left than a pipe holds. That is no signature, but may be a further stream with a damaged header.
            Err(error) if has_trailer && error.kind() == io::ErrorKind::BrokenPipe => return Err(corrupt()),
            fed => fed?,
        };
        if has_trailer {
            self.events.notice(&format!("ignored some bytes after the {program} data; unless they are a signature, the image is incomplete"));
        }
        Ok(0)
    }
}

impl Drop for Unpacked {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
