//! `csnap check`: the offline verifier.

use std::path::Path;

use anyhow::Context;
use csnap_admin::text::size;
use csnap_admin::{fail, pool};
use csnap_server::check::{CheckReport, Finding, SET_ASIDE, Wanted, check};
use serde_json::{Value, json};

use crate::output;

/// Findings that are shown; a damaged pool can have millions.
const SHOWN_MAX: usize = 100;

/// Verifies; a damaged pool is a failure.
pub(crate) async fn run(path: &Path, json: bool, repair: bool, data: bool) -> anyhow::Result<()> {
    pool::expect_location(path)?;
    let storage = pool::open(path).await?.storage;
    pool::expect_unused(&storage, path).await?;
    let bar = output::progress(0);
    let on_read = |done, all| {
        bar.set_length(all);
        bar.set_position(done);
    };
    let wanted = Wanted { repair, data: data.then_some(&on_read) };
    // The verifier reads with storage futures of one thread.
    let report = tokio::task::LocalSet::new().run_until(check(&storage, wanted)).await;
    bar.finish_and_clear();
    let report = report.with_context(|| format!("pool {}", path.display()))?;
    if json {
        output::json(&as_json(&report))?
    } else {
        output::print(&as_text(&report))?
    }
    match report.damage.len() {
        0 if report.unverifiable.is_empty() => Ok(()),
        0 => fail!(
            Damaged,
            "pool {} has lost the checksums of {}, whose data may be wrong; restore the files from a copy of the pool, or check the guests' data",
            path.display(),
            counted(report.unverifiable.len() as u64, "file")
        ),
        damaged => {
            let places = counted(damaged as u64, "place");
            fail!(
                Damaged,
                "pool {} is damaged in {places}; restore it from a backup, or see csnap salvage",
                path.display()
            )
        }
    }
}

/// As people say it: 1 term, 2 terms.
fn counted(count: u64, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

fn as_text(report: &CheckReport) -> String {
    let mut text = format!(
        "{}, {}, {}, {}, {} used by snapshots\n",
        counted(report.terms as u64, "term"),
        counted(report.records, "record"),
        counted(report.volumes as u64, "volume"),
        counted(report.snapshots as u64, "snapshot"),
        size(report.used_bytes),
    );
    let kinds = [
        ("damage", &report.damage),
        ("unverifiable", &report.unverifiable),
        ("leftover", &report.leftovers),
        ("note", &report.notes),
    ];
    for (kind, findings) in kinds {
        for Finding { what, at } in findings.iter().take(SHOWN_MAX) {
            text.push_str(&format!("{kind}: {at}: {what}\n"));
        }
        if findings.len() > SHOWN_MAX {
            text.push_str(&format!("{kind}: {} more\n", findings.len() - SHOWN_MAX));
        }
    }
    if report.removed > 0 {
        text.push_str(&format!("{} removed\n", counted(report.removed as u64, "leftover")));
    }
    if report.set_aside > 0 {
        let moved = counted(report.set_aside as u64, "leftover");
        text.push_str(&format!("{moved} with data moved to {SET_ASIDE}/ in the pool\n"));
    }
    text
}

fn as_json(report: &CheckReport) -> Value {
    let list = |findings: &[Finding]| -> Value {
        findings
            .iter()
            .take(SHOWN_MAX)
            .map(|finding| json!({ "what": finding.what, "at": finding.at }))
            .collect()
    };
    json!({
        "terms": report.terms,
        "records": report.records,
        "volumes": report.volumes,
        "snapshots": report.snapshots,
        "used_bytes": report.used_bytes,
        "damaged": report.damage.len(),
        "damage": list(&report.damage),
        "unverifiable": list(&report.unverifiable),
        "leftovers": list(&report.leftovers),
        "notes": list(&report.notes),
        "removed": report.removed,
        "set_aside": report.set_aside,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_of_a_kind_is_told_as_one() {
        let one =
            CheckReport { terms: 1, records: 1, volumes: 1, snapshots: 1, removed: 1, ..Default::default() };
        assert_eq!(
            as_text(&one),
            "1 term, 1 record, 1 volume, 1 snapshot, 0 used by snapshots\n1 leftover removed\n"
        );
        let lost = Finding { what: "gone".to_owned(), at: "term/1/successor".to_owned() };
        let noted = as_text(&CheckReport { notes: vec![lost], ..Default::default() });
        assert!(noted.ends_with("\nnote: term/1/successor: gone\n"), "{noted}");
        let none = CheckReport::default();
        assert_eq!(as_text(&none), "0 terms, 0 records, 0 volumes, 0 snapshots, 0 used by snapshots\n");
    }
}
