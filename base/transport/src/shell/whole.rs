//! Reads a file, a stream or a child's output whole, up to a limit.
//!
//! The standard library's functions for this have no limit, so a wrong path or a looping program could fill the host's memory.
//! `clippy.toml` disallows them.

use std::fs::File;
use std::io::{self, BufRead, ErrorKind, Read};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use tokio::io::{AsyncRead, AsyncReadExt};

/// The limit of a file, and of a child's standard output. The member record of a thousand hosts fits, and so does the kernel's table of
/// a hundred thousand sockets.
pub const BYTES_MAX: u64 = 16 << 20;

/// Of a child's standard error, this much is kept. The rest is read and dropped.
pub const COMPLAINT_BYTES_MAX: u64 = 64 << 10;

/// The usual limits of a child's standard output and standard error.
pub const LIMITS: [u64; 2] = [BYTES_MAX, COMPLAINT_BYTES_MAX];

/// The limit of a line that a user types, or that a child reports.
pub const LINE_BYTES_MAX: u64 = 64 << 10;

fn within(bytes: Vec<u8>, bytes_max: u64) -> io::Result<Vec<u8>> {
    if bytes.len() as u64 > bytes_max {
        let why = format!("the content is longer than the limit of {bytes_max} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

fn as_text(bytes: Vec<u8>) -> io::Result<String> {
    String::from_utf8(bytes)
        .map_err(|_| io::Error::new(ErrorKind::InvalidData, "the content is not valid UTF-8"))
}

/// # Errors
/// Those of the stream, or it is longer than `bytes_max`.
pub fn stream(from: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(bytes_max + 1).read_to_end(&mut bytes)?;
    within(bytes, bytes_max)
}

/// # Errors
/// The file cannot be read, or is longer than [`BYTES_MAX`].
pub fn file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    stream(File::open(path)?, BYTES_MAX)
}

/// # Errors
/// As [`file()`], or the file is not UTF-8.
pub fn text(path: impl AsRef<Path>) -> io::Result<String> {
    as_text(file(path)?)
}

/// The next line with its end, or an empty text at the end of the stream.
///
/// # Errors
/// Those of the stream, or the line is longer than [`LINE_BYTES_MAX`] or is not UTF-8.
pub fn line(from: impl BufRead) -> io::Result<String> {
    let mut bytes = Vec::new();
    from.take(LINE_BYTES_MAX + 1).read_until(b'\n', &mut bytes)?;
    as_text(within(bytes, LINE_BYTES_MAX)?)
}

/// Runs a program without input.
///
/// # Errors
/// As [`wait_blocking`], or the program cannot be started.
pub fn output_blocking(command: &mut Command) -> io::Result<Output> {
    wait_blocking(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
}

/// Waits for a child, and collects those of its outputs that are pipes.
///
/// # Errors
/// Its standard output is longer than [`BYTES_MAX`]. The child is then killed.
pub fn wait_blocking(mut child: Child) -> io::Result<Output> {
    drop(child.stdin.take());
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let complaints = std::thread::spawn(move || {
        let mut kept = Vec::new();
        if let Some(mut stderr) = stderr {
            (&mut stderr).take(COMPLAINT_BYTES_MAX).read_to_end(&mut kept)?;
            io::copy(&mut stderr, &mut io::sink())?;
        }
        io::Result::Ok(kept)
    });
    let stdout = stdout.map_or(Ok(Vec::new()), |stdout| stream(stdout, BYTES_MAX));
    if stdout.is_err() {
        child.kill()?;
    }
    let status = child.wait()?;
    let stdout = stdout?;
    Ok(Output { status, stdout, stderr: complaints.join().expect("reading does not panic")? })
}

/// As [`output_blocking`].
///
/// # Errors
/// As [`wait`], or the program cannot be started.
pub async fn output(command: &mut tokio::process::Command) -> io::Result<Output> {
    wait(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?, LIMITS).await
}

/// As [`wait_blocking`].
///
/// # Errors
/// The child's standard output is longer than `bytes_max`. The child is then killed.
pub async fn wait(
    mut child: tokio::process::Child,
    [bytes_max, kept_bytes_max]: [u64; 2],
) -> io::Result<Output> {
    drop(child.stdin.take());
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let stdout = async {
        let mut bytes = Vec::new();
        if let Some(stdout) = stdout {
            stdout.take(bytes_max + 1).read_to_end(&mut bytes).await?;
        }
        within(bytes, bytes_max)
    };
    let stderr = async {
        let mut kept = Vec::new();
        if let Some(stderr) = stderr {
            complaints(stderr, kept_bytes_max, &mut kept).await?;
        }
        Ok(kept)
    };
    let read = tokio::try_join!(stdout, stderr);
    if read.is_err() {
        child.start_kill()?;
    }
    let (stdout, stderr) = read?;
    Ok(Output { status: child.wait().await?, stdout, stderr })
}

/// Reads a stream to its end, and appends its first `bytes_max` bytes to `kept`, also if the future is dropped.
///
/// # Errors
/// Those of the stream.
pub async fn complaints(
    mut from: impl AsyncRead + Unpin,
    bytes_max: u64,
    kept: &mut Vec<u8>,
) -> io::Result<()> {
    let mut first = (&mut from).take(bytes_max);
    while first.read_buf(kept).await? > 0 {}
    tokio::io::copy(&mut from, &mut tokio::io::sink()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_or_line_is_refused() {
        assert_eq!(file("/dev/zero").unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(line(io::BufReader::new(io::repeat(b'a'))).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(stream(&b"abc"[..], 3).unwrap(), b"abc");
    }

    #[tokio::test]
    async fn endless_output_ends_a_child_and_long_complaints_are_cut() {
        let shell = |script| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            command
        };
        let chatty = "head -c 1M /dev/zero >&2; echo done";
        for output in [output_blocking(&mut shell(chatty)), output(&mut shell(chatty).into()).await] {
            let Output { status, stdout, stderr } = output.unwrap();
            assert!(status.success() && stdout == b"done\n" && stderr.len() as u64 == COMPLAINT_BYTES_MAX);
        }
        for output in [output_blocking(&mut shell("exec yes")), output(&mut shell("exec yes").into()).await] {
            assert_eq!(output.unwrap_err().kind(), ErrorKind::FileTooLarge);
        }
    }
}
