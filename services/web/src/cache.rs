//! Keeps the answers that are fetched only while somebody looks, so that all viewers share one request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use csnap_admin::one_line;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::now_ms;

const ANSWER_WITHIN: Duration = Duration::from_secs(3);
const ENTRIES_MAX: usize = 256;

/// An answer is used for `FRESH_SECONDS`.
pub(crate) struct Cache<K, T, const FRESH_SECONDS: u64>(RefCell<BTreeMap<K, Rc<Mutex<Entry<T>>>>>);

pub(crate) struct Entry<T> {
    asked: Option<Instant>,
    /// The last answer, and its time since 1970.
    pub(crate) answer: Option<(u64, Rc<T>)>,
    /// Why the last request has failed.
    pub(crate) failure: Option<String>,
}

impl<K, T, const FRESH_SECONDS: u64> Default for Cache<K, T, FRESH_SECONDS> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<K: Ord, T, const FRESH_SECONDS: u64> Cache<K, T, FRESH_SECONDS> {
    /// After a failure, and without `fetch`, the answer is the one before.
    pub(crate) async fn get(
        &self,
        key: K,
        fetch: Option<impl Future<Output = anyhow::Result<T>>>,
    ) -> Entry<T> {
        let is_fresh =
            |entry: &Entry<T>| entry.asked.is_some_and(|at| at.elapsed().as_secs() < FRESH_SECONDS);
        let entry = {
            let mut entries = self.0.borrow_mut();
            if entries.len() >= ENTRIES_MAX && !entries.contains_key(&key) {
                entries.retain(|_, entry| entry.try_lock().map_or(true, |entry| is_fresh(&entry)));
            }
            let empty = || Rc::new(Mutex::new(Entry { asked: None, answer: None, failure: None }));
            Rc::clone(entries.entry(key).or_insert_with(empty))
        };
        let mut entry = entry.lock().await;
        if let Some(fetch) = fetch.filter(|_| !is_fresh(&entry)) {
            entry.failure = match timeout(ANSWER_WITHIN, Box::pin(fetch)).await {
                Ok(Ok(answer)) => {
                    entry.answer = Some((now_ms(), Rc::new(answer)));
                    None
                }
                Ok(Err(error)) => Some(one_line(&error)),
                Err(_) => Some(format!("there was no answer within {} s", ANSWER_WITHIN.as_secs())),
            };
            entry.asked = Some(Instant::now());
        }
        Entry { asked: entry.asked, answer: entry.answer.clone(), failure: entry.failure.clone() }
    }
}
