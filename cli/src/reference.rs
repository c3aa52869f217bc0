//! Generates `docs/reference.md`, and tests that the file is current. Compiled for tests only.
//!
//! Commands come from clap's command tree, and configuration keys from the doc comments of the config
//! structs. The prose around them, the environment and the exit statuses are in `reference/template.txt`.

mod commands;
mod config;

use std::path::Path;

/// Set to 1, this makes the test rewrite the page instead of comparing it.
const UPDATE_VARIABLE: &str = "CSNAP_UPDATE_REFERENCE";

fn page() -> String {
    include_str!("reference/template.txt")
        .replace("{commands}\n", &commands::sections())
        .replace("{configuration}\n", &config::sections())
}

/// Help text as Markdown on one line. Bare `--options` become code, which keeps their two hyphens intact.
fn prose(text: &str) -> String {
    let mut in_code = false;
    let word = |word: &str| {
        let is_option = !in_code && word.trim_start_matches('(').starts_with("--");
        in_code ^= word.matches('`').count() % 2 == 1;
        let option = word.trim_matches(|c: char| c != '-' && !c.is_alphanumeric());
        if is_option { word.replace(option, &format!("`{option}`")) } else { word.to_owned() }
    };
    text.split_whitespace().map(word).collect::<Vec<_>>().join(" ")
}

/// Paragraphs of help text, each ending with the period that clap strips from some of them.
fn paragraphs(text: &str) -> String {
    text.split("\n\n").map(|paragraph| format!("{}\n\n", sentence(paragraph))).collect()
}

fn sentence(text: &str) -> String {
    format!("{}.", prose(text).trim_end_matches('.'))
}

/// A Markdown table; nothing if there are no rows.
fn table(first_heading: &str, rows: &[[String; 3]]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let line = |row: &[String; 3]| {
        format!("| {} |\n", row.each_ref().map(|cell| cell.replace('|', "\\|")).join(" | "))
    };
    let lines: String = rows.iter().map(line).collect();
    format!("| {first_heading} | Default | Description |\n|---|---|---|\n{lines}\n")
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
