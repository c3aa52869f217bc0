//! Reads the counters of a node's exporter, and tells the agent what is wrong, for `csnap health` on the other hosts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use csnap_control::exporter::{ExporterStats, longest_waits, stats};
use csnap_proto::message::local::{ExporterTrouble, ToAgent};
use tokio::time::{Instant, sleep, timeout};

use super::agents::{self, ANSWER_WITHIN};

/// A guest's request counts as hung after this long. A failover takes less, and a Linux guest's own timeout is 30 s.
pub const WAIT_SECONDS_MAX: u64 = 20;

/// A request that the storage failed is reported for this long.
pub const FAILURE_SECONDS: u64 = 900;

/// Within these limits, the pause is 100 times as long as reading the counters took. There may be thousands of exports.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Runs for ever, in the agent's process.
pub async fn watch(agent: PathBuf) {
    loop {
        let began = Instant::now();
        // The next round repeats the message.
        let _ = agents::request(&agent, ToAgent::ExporterObserved(trouble(&agent).await)).await;
        sleep((100 * began.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

async fn trouble(agent: &Path) -> Option<ExporterTrouble> {
    let waits = timeout(ANSWER_WITHIN, longest_waits(agent)).await.ok()?.ok()?;
    let hung = waits.into_iter().filter(|(_, seconds)| *seconds >= WAIT_SECONDS_MAX);
    hung.map(|(target, _)| target).min().map(ExporterTrouble::RequestHangs)
}

pub async fn exporter_stats(agent: &Path) -> Option<ExporterStats> {
    timeout(ANSWER_WITHIN, stats(agent)).await.ok()?.ok()
}
