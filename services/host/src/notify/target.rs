//! Where a receiver gets its messages, and how one is sent there.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap_admin::fail;
use csnap_proto::Name;
use csnap_transport::whole;
use mail_builder::MessageBuilder;
use mail_builder::headers::text::Text;
use reqwest::header::{CONTENT_LENGTH, HeaderName, HeaderValue, TRANSFER_ENCODING};
use reqwest::{StatusCode, Url};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio_rustls::rustls;

use super::format::{Format, divide};
use super::letter::{LINE_CHARS_MAX, Letter};
use crate::core::incidents::News;

const SENT_WITHIN: Duration = Duration::from_secs(20);
const CONNECTED_WITHIN: Duration = Duration::from_secs(5);

const URL_BYTES_MAX: usize = 4096;
const HEADER_BYTES_MAX: usize = 4096;
const COMPLAINT_CHARS_MAX: usize = 200;

/// A mail server's child may keep a pipe open for long after the program has ended.
const LAST_WORDS_WITHIN: Duration = Duration::from_millis(200);

/// It is displayed without its secrets.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    Webhook(String),
    Mail { to: Vec<String>, from: Option<String> },
    Program(PathBuf),
}

/// A target, with the options of a webhook.
#[derive(Clone, PartialEq)]
pub struct Destination {
    pub(crate) target: Target,
    pub(super) format: Option<Format>,
    /// Its name and its value.
    pub(super) header: Option<(String, String)>,
}

impl From<Target> for Destination {
    fn from(target: Target) -> Self {
        Self { target, format: None, header: None }
    }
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

    /// Each of `lists` has addresses with commas between them.
    pub fn mail(lists: &[String], from: Option<&str>) -> anyhow::Result<Self> {
        let mut to = Vec::new();
        for list in lists {
            let mut is_quoted = false;
            let parts = list.split(|it| {
                is_quoted ^= it == '"';
                it == ',' && !is_quoted
            });
            for part in parts {
                let address = mail_address(part)?;
                // A comma in the place of a dot would otherwise make two addresses that sendmail accepts.
                if part != list && !address.contains('@') {
                    fail!(
                        Invalid,
                        "{list:?} has {address:?} beside a comma, which is no whole address; quote a name that has a comma, and for a local user, repeat --mail"
                    );
                }
                to.push(address);
            }
        }
        Ok(Self::Mail { to, from: from.map(mail_address).transpose()? })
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

    /// What csnap knows of a message after a delivery that has succeeded.
    pub(crate) fn outcome(&self) -> &'static str {
        if matches!(self, Self::Mail { .. }) { "handed to sendmail" } else { "sent" }
    }
}

impl Destination {
    pub fn with_format(self, format: Option<Format>) -> Self {
        Self { format, ..self }
    }

    /// `line` is `NAME: VALUE`. The error does not repeat it.
    pub fn with_header(self, line: &str) -> anyhow::Result<Self> {
        let header =
            line.split_once(':').map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()));
        let is_valid = |(name, value): &(String, String)| {
            let is_of_body = |name: HeaderName| [CONTENT_LENGTH, TRANSFER_ENCODING].contains(&name);
            HeaderName::try_from(name).is_ok_and(|name| !is_of_body(name))
                && HeaderValue::try_from(value).is_ok_and(|it| !it.is_empty())
        };
        if !header.as_ref().is_some_and(is_valid) || line.len() > HEADER_BYTES_MAX {
            fail!(
                Invalid,
                "a header must be NAME: VALUE, on one line of at most {HEADER_BYTES_MAX} bytes, and cannot give the body's length"
            );
        }
        Ok(Self { header, ..self })
    }

    /// `None` unless this is a webhook.
    pub(crate) fn format(&self) -> Option<Format> {
        let Target::Webhook(url) = &self.target else { return None };
        Some(self.format.unwrap_or_else(|| Format::usual_for(url)))
    }

    /// The messages for some news, the worst incidents first.
    pub(crate) fn divide(&self, sender: &Name, news: News) -> Vec<News> {
        divide(sender, news, self.format())
    }

    /// Sends one message. Fails with [`csnap::Code::Invalid`] if the receiver refuses that very message.
    pub(crate) async fn send(&self, sender: &Name, news: &News) -> anyhow::Result<()> {
        let letter = Letter::new(sender, news, LINE_CHARS_MAX);
        let send = async {
            match &self.target {
                Target::Webhook(url) => self.post(url, sender, news).await,
                Target::Mail { to, from } => {
                    mail(to, from.as_deref(), &letter).await.context("the mail was not handed to sendmail")
                }
                Target::Program(path) => {
                    let mut program = Command::new(check_program(path)?);
                    program.args([&letter.subject, &letter.text]);
                    feed(&mut program, letter.json.to_string().as_bytes(), letter.is_test).await
                }
            }
        };
        tokio::time::timeout(SENT_WITHIN, Box::pin(send)).await.map_err(|_| anyhow::Error::msg(TimedOut))?
    }

    /// The client takes its proxy from `http_proxy`, `https_proxy`, `all_proxy` and `no_proxy`.
    async fn post(&self, url: &str, sender: &Name, news: &News) -> anyhow::Result<()> {
        // This fails only if the program has chosen a provider already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // After a redirect, the client would repeat the request without its body.
        let builder = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none());
        // A host without any CA can still use plain HTTP.
        let builder = if url.starts_with("http:") { builder.tls_certs_only([]) } else { builder };
        let client = builder.user_agent("csnap").connect_timeout(CONNECTED_WITHIN).build()?;
        let format = self.format().expect("this is a webhook");
        let mut request = client.post(url).header("content-type", format.content_type());
        if let Some((name, value)) = &self.header {
            // It replaces a header of the same name.
            request = request.headers([(name.try_into()?, value.try_into()?)].into_iter().collect());
        }
        match request
            .body(format.body(sender, news))
            .send()
            .await
            .map_err(reqwest::Error::without_url)?
            .status()
        {
            status @ (StatusCode::BAD_REQUEST
            | StatusCode::PAYLOAD_TOO_LARGE
            | StatusCode::UNPROCESSABLE_ENTITY) => {
                fail!(Invalid, "the server answered {status}; check that it takes the format {format}")
            }
            status => ensure!(status.is_success(), "the server answered {status}"),
        }
        Ok(())
    }
}

/// The address in `ops@example.org` or in `Ops <ops@example.org>`, or a local user's name.
fn mail_address(text: &str) -> anyhow::Result<String> {
    let text = text.trim();
    let named = text.strip_suffix('>').and_then(|rest| rest.split_once('<'));
    // Text before the name that has an address of its own is a list with the wrong separator.
    let named = named.filter(|(name, _)| {
        !name.contains(char::is_control) && (name.starts_with('"') || !name.contains('@'))
    });
    let address = named.map_or(text, |(_, address)| address.trim());
    let is_part = |part: &str| {
        part.starts_with(char::is_alphanumeric)
            && part.split('.').all(|word| !word.is_empty())
            && part.chars().all(|it| it.is_alphanumeric() || ".-_+='%".contains(it))
    };
    if !address.splitn(2, '@').all(is_part) {
        fail!(
            Invalid,
            "{text:?} is not a mail address; write ops@example.org or Ops <ops@example.org>, with nothing after it"
        );
    }
    Ok(address.to_owned())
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
    command.env_remove("NOTIFY_SOCKET").stdin(Stdio::piped()).stdout(Stdio::null());
    command.stderr(if is_test { Stdio::piped() } else { Stdio::null() });
    let mut child = command.process_group(0).spawn().with_context(|| format!("cannot run {program}"))?;
    let mut group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
    let mut stdin = child.stdin.take().expect("it is piped");
    let (stderr, (ended, end)) = (child.stderr.take(), tokio::sync::oneshot::channel::<()>());
    let (tell, said) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let (Some(mut stderr), mut kept) = (stderr, Vec::new()) else { return };
        tokio::select! {
            _ = whole::complaints(&mut stderr, whole::COMPLAINT_BYTES_MAX, &mut kept) => {}
            () = async { (end.await.ok(), tokio::time::sleep(LAST_WORDS_WITHIN).await).1 } => {}
        }
        let _ = tell.send(kept);
        // A closed pipe would kill a child that still writes to it.
        let _ = tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await;
    });
    // A program need not read its input.
    let (_, status) = tokio::join!(async move { stdin.write_all(input).await }, child.wait());
    drop(ended);
    // A mail server's child may still be delivering.
    group.0 = None;
    let status = status?;
    ensure!(status.success() || is_test, "{program} failed with {status}; csnap notify test shows why");
    let said = said.await.unwrap_or_default();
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
        let slips = [
            "ops@example,org",
            "ops@example.org (Ops)",
            "Ops <a@b> # on call",
            "a@b; Ann <c@d>",
            "a@b c@d",
            "a@",
            "a@b..c",
            "a@b,",
            "Doe, Ann <a@b>",
        ];
        for bad in
            ["-oQ/tmp", "/etc/passwd", "|id", "a@b\nBcc: c@d", "Ann <-oQ>", ""].into_iter().chain(slips)
        {
            assert!(Target::mail(&[bad.to_owned()], None).is_err(), "{bad:?}");
        }
        let lists =
            ["root", " o'neil+csnap@example.org, \"Doe, Ann\" <ann@example.org>,Ops <ops@example.org>"];
        let target = Target::mail(&lists.map(str::to_owned), Some("csnap <a@b>")).unwrap();
        assert_eq!(target.to_string(), "root,o'neil+csnap@example.org,ann@example.org,ops@example.org");
    }
}
