//! The seeds that a test runs. Each test program includes this file.

use std::ops::Range;

/// `CSNAP_SEEDS` of them, or else `default`, from `CSNAP_SEED_FIRST` on.
pub(crate) fn seeds(default: u64) -> Range<u64> {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let first = number("CSNAP_SEED_FIRST").unwrap_or(0);
    first..first + number("CSNAP_SEEDS").unwrap_or(default)
}
