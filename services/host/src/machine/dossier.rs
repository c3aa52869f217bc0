//! What one host adds to `csnap report`.
//!
//! Invariant: only the files that are listed here are read. None is a key, a repository's settings or a receiver's.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use csnap_admin::installed::Installed;
use csnap_admin::one_line;
use csnap_agent::config::FenceConfig;
use csnap_transport::whole;
use futures_util::future::join_all;
use tokio::process::Command;
use tokio::time::timeout;

use super::{files, viewer};
use crate::core::record::Record;
use crate::core::service::{Service, daemon_of};

/// The text of each file, by its name.
pub(crate) type Dossier = BTreeMap<String, String>;

/// For all logs of a host together.
const LOG_BYTES_MAX: usize = 4 << 20;

const PROGRAM_WITHIN: Duration = Duration::from_secs(10);

const HIDDEN: &str = "(hidden)";

const OF_THE_HOST: [&str; 5] = ["health", "cluster show", "lockd show", "pool list", "notify list"];
const OF_A_POOL: [&str; 5] = ["status", "mirror list", "history", "schedule list", "store show"];

/// Not `csnap-web`, which logs its token.
const UNITS: [&str; 6] = ["host", "lockd", "online", "store*", "agent*", "devices*"];

pub(crate) async fn collect(layout: &Installed) -> Dossier {
    let (mut dossier, mut secrets) = (Dossier::new(), Vec::new());
    let agents = layout.pools().into_iter().map(|it| daemon_of("agent", it.pool));
    for daemon in files::services(layout).into_iter().map(Service::daemon).chain(agents) {
        let text = files::text(&files::config(layout, &daemon));
        dossier.extend(
            (!text.is_empty()).then(|| (format!("{daemon}.toml"), without_secrets(&text, &mut secrets))),
        );
    }
    if let Some(mut record) = files::read_json::<Record>(&layout.record_file()) {
        record.tokens.clear();
        record.members.values_mut().for_each(|member| member.token = None);
        dossier.insert("members.json".to_owned(), serde_json::to_string_pretty(&record).unwrap_or_default());
    }
    let (views, system, logs) = tokio::join!(views(layout), system(), logs(layout));
    dossier.extend(views.into_iter().chain([system]).chain(logs));
    // A fence agent may have repeated its password in an error.
    for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
        dossier.values_mut().for_each(|text| *text = text.replace(secret, HIDDEN));
    }
    dossier
}

/// Leaves the comments out too, because a former password may be kept in one.
fn without_secrets(text: &str, secrets: &mut Vec<String>) -> String {
    fn hide(table: &mut toml::Table, is_fence: bool, secrets: &mut Vec<String>) {
        for (key, value) in table {
            match value {
                toml::Value::Table(inner) => hide(inner, is_fence || key == "fence", secrets),
                _ if is_fence && key != "agent" => {
                    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                    secrets.extend(FenceConfig::is_secret(key).then_some(text));
                    *value = HIDDEN.into();
                }
                _ => {}
            }
        }
    }
    let Ok(mut table) = text.parse::<toml::Table>() else {
        return "# This file is not valid TOML.\n".to_owned();
    };
    hide(&mut table, false, secrets);
    table.to_string()
}

/// A witness would only repeat what a server says.
async fn views(layout: &Installed) -> Vec<(String, String)> {
    let of_pool = |pool: Installed| OF_A_POOL.map(|line| format!("--pool-name {} {line}", pool.pool));
    let lines =
        OF_THE_HOST.map(str::to_owned).into_iter().chain(layout.pools().into_iter().flat_map(of_pool));
    let view = async |line: String| {
        let text = match viewer::capture(layout, &Vec::from_iter(line.split(' ').map(str::to_owned))).await {
            Ok(captured) => captured.stdout + &captured.stderr,
            Err(error) => one_line(&error),
        };
        (format!("{}.txt", line.trim_start_matches("--pool-name ").replace(' ', "-")), text)
    };
    join_all(lines.filter(|line| !layout.is_witness() || line.starts_with("lockd")).map(view)).await
}

async fn output_of(words: &[&str]) -> String {
    match timeout(PROGRAM_WITHIN, whole::output(Command::new(words[0]).args(&words[1..]).kill_on_drop(true)))
        .await
    {
        Ok(Ok(output)) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        Ok(Err(error)) => format!("{error}\n"),
        Err(_) => "no answer\n".to_owned(),
    }
}

async fn system() -> (String, String) {
    let csnap = csnap_admin::binary::path().map(|path| path.to_string_lossy()).unwrap_or_default();
    let programs: [&[&str]; 7] = [
        &[&csnap, "--version"],
        &["uname", "-a"],
        &["cat", "/etc/os-release"],
        &["date", "--utc"],
        &["free", "-h"],
        &["df", "-hT", "--local"],
        &["systemctl", "list-units", "--all", "--no-pager", "csnap*"],
    ];
    let run = async |words: &[&str]| format!("$ {}\n{}\n", words.join(" "), output_of(words).await);
    ("system.txt".to_owned(), join_all(programs.map(run)).await.concat())
}

/// From the supervisor's files, or else from the journal.
async fn logs(layout: &Installed) -> Vec<(String, String)> {
    let entries = std::fs::read_dir(&layout.logs).into_iter().flatten().flatten().map(|entry| entry.path());
    let logs = Vec::from_iter(entries.filter(|path| path.extension().is_some_and(|it| it == "log")));
    if logs.is_empty() {
        let units = UNITS.map(|unit| format!("--unit=csnap-{unit}.service"));
        let words = ["journalctl", "--no-pager", "--utc", "--lines=20000"].into_iter();
        let text = output_of(&Vec::from_iter(words.chain(units.iter().map(String::as_str)))).await;
        let start = text.ceil_char_boundary(text.len().saturating_sub(LOG_BYTES_MAX));
        return vec![("journal.log".to_owned(), text[start..].to_owned())];
    }
    let read = |path: &Path| {
        Some((path.file_name()?.to_str()?.to_owned(), end_of(path, LOG_BYTES_MAX / logs.len()).ok()?))
    };
    logs.iter().filter_map(|path| read(path)).collect()
}

fn end_of(path: &Path, bytes_max: usize) -> std::io::Result<String> {
    let (mut file, mut bytes) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(bytes_max as u64)))?;
    file.take(bytes_max as u64).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fence_agents_parameters_and_all_comments_are_left_out() {
        let text = "node = 'n1' # was hunter1\n[fence.n2]\nagent = 'fence_ipmilan'\nparams = { password = 'hunter2', x = 'hunter3' }\n";
        let mut secrets = Vec::new();
        let shown = without_secrets(text, &mut secrets);
        assert!(
            !shown.contains("hunter") && shown.contains("fence_ipmilan") && shown.contains("n1"),
            "{shown}"
        );
        assert_eq!(secrets, ["hunter2"]);
        assert!(!without_secrets("password = hunter4", &mut secrets).contains("hunter"));
    }
}
