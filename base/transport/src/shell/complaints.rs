//! How much is said of what others can cause again and again.

use std::time::Duration;

use tokio::time::Instant;

/// Lines a second: enough to see what is wrong, too few to fill a disk.
const PER_SECOND_MAX: u32 = 10;

/// What was said lately.
#[derive(Debug, Default)]
pub struct Complaints {
    since: Option<Instant>,
    count: u32,
}

impl Complaints {
    /// How many were not said in the last second, if it is over, and whether one more is.
    #[expect(clippy::should_implement_trait, reason = "it is no iterator")]
    pub fn next(&mut self) -> (u32, bool) {
        let over = self.since.is_none_or(|since| since.elapsed() >= Duration::from_secs(1));
        let unsaid = if over { self.count.saturating_sub(PER_SECOND_MAX) } else { 0 };
        if over {
            *self = Self { since: Some(Instant::now()), count: 0 };
        }
        self.count = self.count.saturating_add(1);
        (unsaid, self.count <= PER_SECOND_MAX)
    }
}
