//! Where a receiver gets its messages, and how one is sent there.

use std::fs::File;
use std::io::{Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap_admin::fail;
use mail_builder::MessageBuilder;
use mail_builder::headers::text::Text;
use reqwest::Url;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio_rustls::rustls;

use super::Letter;

const SENT_WITHIN: Duration = Duration::from_secs(20);
const CONNECTED_WITHIN: Duration = Duration::from_secs(5);

const URL_BYTES_MAX: usize = 4096;
const COMPLAINT_CHARS_MAX: usize = 200;

/// It is displayed without its secrets.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    Webhook(String),
    Mail { to: Vec<String>, from: Option<String> },
    Program(PathBuf),
}

/// The receiver may have got the message.
#[derive(Debug, derive_more::Display)]
#[display("no answer in {} s", SENT_WITHIN.as_secs())]
pub(crate) struct TimedOut;

impl std::fmt::Display for Target {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Webhook(url) => {
                let origin = Url::parse(url).map(|url| url.origin().ascii_serialization());
                write!(formatter, "{}/…", origin.unwrap_or_default())
            }
            Self::Mail { to, .. } => formatter.write_str(&to.join(",")),
            Self::Program(path) => path.display().fmt(formatter),
        }
    }
}

impl std::fmt::Debug for Target {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, formatter)
    }
}

impl Target {
    /// The error does not repeat the address.
    pub fn webhook(text: &str) -> anyhow::Result<Self> {
        let text = text.trim_start_matches('\u{feff}').trim();
        match Url::parse(text) {
            Ok(url) if ["http", "https"].contains(&url.scheme()) && text.len() <= URL_BYTES_MAX => {
                Ok(Self::Webhook(url.into()))
            }
            _ => fail!(
                Invalid,
                "a webhook's address must be http://… or https://…, of at most {URL_BYTES_MAX} bytes"
            ),
        }
    }

    pub fn mail(to: &[String], from: Option<&str>) -> anyhow::Result<Self> {
        let address = |text: &str| {
            let text = text.trim();
            let is_plain = text.starts_with(char::is_alphanumeric)
                && text.chars().all(|it| it.is_alphanumeric() || "@.-_+='%".contains(it));
            if !is_plain {
                fail!(
                    Invalid,
                    "{text:?} is not a mail address; give only the address, such as ops@example.org"
                );
            }
            anyhow::Ok(text.to_owned())
        };
        Ok(Self::Mail {
            to: to.iter().map(|text| address(text)).collect::<anyhow::Result<_>>()?,
            from: from.map(address).transpose()?,
        })
    }

    pub fn program(path: &Path) -> anyhow::Result<Self> {
        check_program(path)?;
        Ok(Self::Program(std::path::absolute(path)?))
    }

    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Webhook(_) => "webhook",
            Self::Mail { .. } => "mail",
            Self::Program(_) => "program",
        }
    }

    pub(crate) async fn send(&self, letter: &Letter) -> anyhow::Result<()> {
        let send = async {
            match self {
                Self::Webhook(url) => post(url, letter).await,
                Self::Mail { to, from } => mail(to, from.as_deref(), letter).await,
                Self::Program(path) => {
                    let mut program = Command::new(check_program(path)?);
                    feed(
                        program.args([&letter.subject, &letter.text]),
                        letter.json.as_bytes(),
                        letter.is_test,
                    )
                    .await
                }
            }
        };
        tokio::time::timeout(SENT_WITHIN, Box::pin(send)).await.map_err(|_| anyhow::Error::msg(TimedOut))?
    }
}

/// The program runs as the host daemon's user, so no other user may be able to replace it. Returns its path without links.
fn check_program(path: &Path) -> anyhow::Result<PathBuf> {
    const STICKY: u32 = 0o1000;
    let real = path.canonicalize().with_context(|| format!("cannot find {}", path.display()))?;
    if !real.is_file() || real.metadata()?.mode() & 0o111 == 0 {
        fail!(Invalid, "{} is not an executable file", path.display());
    }
    for part in real.ancestors().chain(std::path::absolute(path)?.ancestors()) {
        let found = part.metadata()?;
        let is_writable = found.mode() & 0o022 != 0 && !(found.is_dir() && found.mode() & STICKY != 0);
        if is_writable || ![0, rustix::process::geteuid().as_raw()].contains(&found.uid()) {
            fail!(
                Denied,
                "other users can change {}; give it to root, and run chmod go-w on it",
                part.display()
            );
        }
    }
    Ok(real)
}

async fn post(url: &str, letter: &Letter) -> anyhow::Result<()> {
    // This fails only if the program has chosen a provider already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // After a redirect, the client would repeat the request without its body.
    let builder = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none());
    // A host without any CA can still use plain HTTP.
    let builder = if url.starts_with("http:") { builder.tls_certs_only([]) } else { builder };
    let client = builder.user_agent("csnap").connect_timeout(CONNECTED_WITHIN).build()?;
    let request = client.post(url).header("content-type", "application/json").body(letter.json.clone());
    let status = request.send().await.map_err(reqwest::Error::without_url)?.status();
    ensure!(status.is_success(), "the server answered {status}");
    Ok(())
}

async fn mail(to: &[String], from: Option<&str>, letter: &Letter) -> anyhow::Result<()> {
    let mut message = MessageBuilder::new()
        .to(Vec::from_iter(to.iter().map(String::as_str)))
        .subject(letter.subject.as_str())
        .header("Auto-Submitted", Text::new("auto-generated"))
        .text_body(letter.text.as_str());
    let mut sendmail = Command::new("sendmail");
    if let Some(from) = from {
        message = message.from(from);
        sendmail.args(["-f", from]);
    }
    // `sendmail` takes the line ends of Unix.
    let message = message.write_to_string()?.replace("\r\n", "\n");
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/usr/lib";
    feed(sendmail.env("PATH", path).args(["-i", "--"]).args(to), message.as_bytes(), letter.is_test).await
}

/// Kills a program that is given up, with its children.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = self.0.map(|leader| kill_process_group(leader, Signal::KILL));
    }
}

/// Only a test shows the program's complaint, because that may have a secret.
async fn feed(command: &mut Command, input: &[u8], is_test: bool) -> anyhow::Result<()> {
    let program = command.as_std().get_program().display().to_string();
    // A mail server's child may keep a pipe open for long after the program has ended, and the disk may be full.
    let mut complaints = File::from(memfd_create("complaints", MemfdFlags::CLOEXEC)?);
    command
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(complaints.try_clone()?);
    let mut child = command.process_group(0).spawn().with_context(|| format!("cannot run {program}"))?;
    let mut group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
    let mut stdin = child.stdin.take().expect("it is piped");
    // A program need not read its input.
    let (_, status) = tokio::join!(async move { stdin.write_all(input).await }, child.wait());
    // A mail server's child may still be delivering.
    group.0 = None;
    let status = status?;
    ensure!(status.success() || is_test, "{program} failed with {status}; csnap notify test shows why");
    let mut said = Vec::new();
    complaints.rewind()?;
    complaints.read_to_end(&mut said)?;
    let last = |line: &str| format!(": {}", String::from_iter(line.chars().take(COMPLAINT_CHARS_MAX)));
    let said = String::from_utf8_lossy(&said).lines().last().map(last).unwrap_or_default();
    ensure!(status.success(), "{program} failed with {status}{said}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_part_of_an_address_that_can_hold_a_secret_is_shown() {
        let target =
            Target::webhook(" https://user:secret@chat.example:8443/hooks/secret?key=secret#secret\r\n");
        let refusal = Target::webhook("chat.example/hooks/secret").unwrap_err();
        assert_eq!(format!("{:?}", target.unwrap()), "https://chat.example:8443/…");
        assert!(!format!("{refusal:#}").contains("secret"));
    }

    #[tokio::test]
    async fn only_a_test_shows_what_a_program_has_said() {
        for is_test in [false, true] {
            let error = feed(Command::new("sh").args(["-c", "echo hunter2 >&2; exit 1"]), b"", is_test)
                .await
                .unwrap_err();
            assert_eq!(error.to_string().contains("hunter2"), is_test, "{error}");
        }
    }

    #[test]
    fn a_mail_address_cannot_be_an_option_a_file_a_program_or_a_header() {
        for bad in ["-oQ/tmp", "/etc/passwd", "|id", "a@b\nBcc: c@d", "Ann <a@b>", ""] {
            assert!(Target::mail(&[bad.to_owned()], None).is_err(), "{bad:?}");
        }
        assert!(
            Target::mail(&["root".to_owned(), " o'neil+csnap@example.org".to_owned()], Some("a@b")).is_ok()
        );
    }
}
