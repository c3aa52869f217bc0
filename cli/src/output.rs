//! How results look: tables for people, JSON for scripts, one line for errors.

use std::io::{IsTerminal, Write};

use csnap::{Consent, Event, Loss, Name, Reason};
pub(crate) use csnap_admin::text::millis;
pub(crate) use csnap_admin::text::{interval, quoted};
use csnap_admin::{code_of, fail, one_line};
use csnap_transport::whole;
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;

/// One line: what, and the causes that led to it.
pub(crate) fn error(json: bool, error: &anyhow::Error) {
    if json {
        let mut object = serde_json::json!({ "code": code_of(error).as_str(), "message": one_line(error) });
        if let Some(refusal) = of_library(error).filter(|refusal| !refusal.losses().is_empty()) {
            object["losses"] = serde_json::json!(refusal.losses());
        }
        let _ = writeln!(std::io::stderr(), "{object}");
    } else {
        note(one_line(error));
    }
}

fn of_library(error: &anyhow::Error) -> Option<&csnap::Error> {
    error.chain().find_map(|cause| cause.downcast_ref())
}

/// The losses if `error` is the end of a dry run, and otherwise `error` itself.
pub(crate) fn losses_of_dry_run(error: anyhow::Error) -> anyhow::Result<Vec<Loss>> {
    let end = of_library(&error).filter(|end| end.reason() == Some(Reason::DryRun));
    end.map(|end| end.losses().to_vec()).ok_or(error)
}

/// Prints the losses if `error` is the end of a dry run, and otherwise returns `error`.
pub(crate) fn dry_run(json: bool, error: anyhow::Error) -> anyhow::Result<()> {
    match &losses_of_dry_run(error)?[..] {
        losses if json => self::json(&serde_json::json!({ "losses": losses })),
        [] => print("nothing would be lost\n"),
        losses => print(&would(losses)),
    }
}

/// One line for each loss.
pub(crate) fn would(losses: &[Loss]) -> String {
    losses.iter().map(|loss| format!("would {loss}\n")).collect()
}

/// Shows an event of the library. Progress and waits are shown only on a terminal.
pub(crate) fn event(event: Event<'_>) {
    static BAR: Mutex<Option<ProgressBar>> = Mutex::new(None);
    let mut bar = BAR.lock();
    match event {
        Event::Progress { done_bytes, total_bytes, .. } => {
            bar.get_or_insert_with(|| progress(total_bytes)).set_position(done_bytes);
        }
        Event::ProgressEnded => bar.take().iter().for_each(ProgressBar::finish_and_clear),
        Event::Waiting(why) if std::io::stderr().is_terminal() => note(why),
        Event::Notice(text) => note(text),
        _ => {}
    }
}

/// Shows the consequences of a recovery. Without consent, a user at a terminal can give it by typing the name of the node that survives.
pub(crate) fn confirm_recovery(
    consent: Consent,
    node: &Name,
    consequences: &[String],
    losses: Vec<Loss>,
) -> anyhow::Result<()> {
    consequences.iter().for_each(|line| eprintln!("{line}"));
    if consent != Consent::Withheld || !std::io::stdin().is_terminal() {
        return Ok(consent.check_option(losses, "--yes")?);
    }
    eprint!("To go ahead, type {node}: ");
    let answer = whole::line(std::io::stdin().lock())?;
    if answer.trim() != node.as_str() {
        fail!(Invalid, "nothing was recovered");
    }
    Ok(())
}

pub(crate) fn list(names: &[Name]) -> String {
    Vec::from_iter(names.iter().map(Name::as_str)).join(", ")
}

/// A bar of bytes, on a terminal only.
pub(crate) fn progress(length: u64) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bar:40} {bytes}/{total_bytes} {bytes_per_sec} {eta}");
    ProgressBar::new(length).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// One property on each line.
pub(crate) fn properties(rows: &[(&str, String)]) -> anyhow::Result<()> {
    print(&rows.iter().map(|(key, value)| format!("{key:<10} {value}\n")).collect::<String>())
}

/// What a command did, for scripts. People see nothing when such a command succeeds.
pub(crate) fn done(json: bool, what: &serde_json::Value) -> anyhow::Result<()> {
    if json { self::json(what) } else { Ok(()) }
}

/// A line on standard error. If that is closed, or a file on a full disk, nothing is left to be told.
pub(crate) fn note(text: impl std::fmt::Display) {
    let _ = writeln!(std::io::stderr(), "csnap: {text}");
}

/// A value as JSON on one line.
pub(crate) fn json(value: &serde_json::Value) -> anyhow::Result<()> {
    print(&format!("{value}\n"))
}

/// The reader of standard output has exited, as `head` does when it has read enough.
#[derive(Debug, derive_more::Display)]
#[display("standard output was closed")]
pub(crate) struct Closed;

/// Text as it is.
pub(crate) fn print(text: &str) -> anyhow::Result<()> {
    write(text.as_bytes())
}

fn write(bytes: &[u8]) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Err(anyhow::Error::msg(Closed)),
        written => Ok(written?),
    }
}

/// Bytes as they are; on a terminal, on a line of their own.
pub(crate) fn bytes(bytes: &[u8]) -> anyhow::Result<()> {
    write(bytes)?;
    if std::io::stdout().is_terminal() && !bytes.ends_with(b"\n") { write(b"\n") } else { Ok(()) }
}

/// Rows under their headings, in columns as wide as they need.
pub(crate) fn table(headings: &[&str], rows: &[Vec<String>]) -> String {
    let headings: Vec<_> = headings.iter().map(|heading| (*heading).to_owned()).collect();
    let all: Vec<_> = std::iter::once(&headings).chain(rows).collect();
    let width = |column: usize| all.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<_> = (0..headings.len()).map(width).collect();
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        format!("{}\n", cells.collect::<Vec<_>>().join("  ").trim_end())
    };
    all.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = vec![vec!["a".into(), "1".into()], vec!["long".into(), "22".into()]];
        assert_eq!(table(&["NAME", "N"], &rows), "NAME  N\na     1\nlong  22\n");
    }
}
