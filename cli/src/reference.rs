//! Generates `docs/reference.md`, and tests that the file is current. Compiled for tests only.
//!
//! Commands come from clap's command tree, and configuration keys from the doc comments of the config
//! structs. The prose around them, the environment and the exit statuses are in `reference/template.txt`.

#![allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]

mod commands;
mod config;
mod markdown;

use std::path::Path;

/// Set to 1, this makes the test rewrite the page instead of comparing it.
const UPDATE_VARIABLE: &str = "CSNAP_UPDATE_REFERENCE";

fn page() -> String {
    include_str!("reference/template.txt")
        .replace("{commands}\n", &commands::sections())
        .replace("{configuration}\n", &config::sections())
}

#[test]
fn the_reference_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference.md");
    let page = page();
    if std::env::var(UPDATE_VARIABLE).is_ok_and(|value| value == "1") {
        std::fs::write(&path, &page).expect("docs/reference.md is writable");
    }
    assert!(
        std::fs::read_to_string(&path).is_ok_and(|found| found == page),
        "docs/reference.md is out of date; run {UPDATE_VARIABLE}=1 cargo test -p csnap-cli --bin csnap reference"
    );
}
