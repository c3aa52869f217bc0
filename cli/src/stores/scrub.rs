//! `csnap store scrub`

use csnap_admin::fail;
use csnap_admin::scrub::{Scrub, scrub};
use csnap_admin::stores::Survey;
use csnap_admin::text::size;
use serde_json::json;

use crate::output;

pub(super) async fn run(survey: &Survey, json: bool) -> anyhow::Result<()> {
    let bar = indicatif::ProgressBar::no_length();
    let progress = |done: usize, all: usize| {
        bar.set_length(all as u64);
        bar.set_position(done as u64);
    };
    let scrubbed = scrub(survey, progress).await;
    bar.finish_and_clear();
    let repaired = scrubbed.as_ref().map(Scrub::repaired_blocks).unwrap_or_default();
    let Scrub { checked_bytes, problems, problem_count, skipped, files, .. } = scrubbed?;
    if json {
        output::json(
            &json!({ "files": files, "checked_bytes": checked_bytes, "repaired_blocks": repaired, "skipped": skipped, "problems": problems }),
        )?;
    } else {
        let repairs = repaired
            .iter()
            .filter(|(_, count)| **count > 0)
            .map(|(node, count)| format!("{node}: blocks with a wrong checksum, now repaired: {count}"));
        let total =
            format!("compared {} in {files} files on {} replicas", size(checked_bytes), repaired.len());
        output::print(
            &problems
                .iter()
                .cloned()
                .chain(repairs)
                .chain([total])
                .map(|line| line + "\n")
                .collect::<String>(),
        )?;
    }
    if problem_count > 0 {
        fail!(
            Damaged,
            "blocks that are damaged or differ: {problem_count}; see the manual's page on replicated pools"
        );
    }
    if !skipped.is_empty() {
        fail!(
            Unavailable,
            "the replica of {} was not compared, because it is away or resyncing",
            skipped.join(", ")
        );
    }
    Ok(())
}
