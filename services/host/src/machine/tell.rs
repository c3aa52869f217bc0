//! Messages that are not repeated.

use std::collections::BTreeSet;

use csnap_admin::process::notice;
use parking_lot::Mutex;

/// Most messages that are remembered as told; then all may be told again.
const TOLD_MAX: usize = 256;

/// Tells the user something about `subject`, unless that was told before, if only with other numbers in it.
pub fn tell_once(subject: &str, text: &str) {
    static TOLD: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut told = TOLD.lock();
    if told.len() == TOLD_MAX {
        told.clear();
    }
    if told.insert(subject.chars().chain(text.chars().filter(|c| !c.is_ascii_digit())).collect()) {
        notice(text);
    }
}
