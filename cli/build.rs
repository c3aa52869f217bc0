//! Puts the commit into the version that `--version` prints.

#![allow(clippy::disallowed_methods, reason = "it only asks git for a commit")]

use std::process::Command;

/// `git archive` replaces this with the commit's hash.
const ARCHIVED_COMMIT: &str = "$Format:%h$";

fn git(arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn commit() -> Option<String> {
    if !ARCHIVED_COMMIT.starts_with('$') {
        return Some(ARCHIVED_COMMIT.to_owned());
    }
    // A copy of the source may lie inside another project's repository.
    git(&["rev-parse", "--show-prefix"]).filter(|prefix| prefix == "cli/")?;
    // The log of HEAD grows with every commit and checkout.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|log| std::path::Path::new(log).exists());
    println!("cargo::rerun-if-changed={}", log.or_else(|| git(&["rev-parse", "--git-path", "HEAD"]))?);
    git(&["rev-parse", "--short", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let commit = commit().unwrap_or_else(|| "unknown commit".to_owned());
    println!("cargo::rustc-env=CSNAP_VERSION={} ({commit})", env!("CARGO_PKG_VERSION"));
}
