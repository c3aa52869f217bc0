//! An object store in memory. Each request can be overtaken before and after it takes effect. It can fail at either point, a failed
//! write can land much later, and a listing comes in pages. Listings can be empty, partial or stale, and the store can be full.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;

use bytes::Bytes;
use csnap_backup::core::{Repository, Tuning};
use csnap_backup::{Change, Entry, ErrorKind, Host, Result, Store};
use csnap_storage::sim::Rng;
use csnap_storage::sim::executor::poll_once;
use futures_util::future::BoxFuture;

const PAGE: usize = 8;
pub(crate) const DAY_MS: u64 = 86_400_000;

type Objects = BTreeMap<String, (Bytes, u64)>;

/// What listings show.
pub(crate) enum Listings {
    Exact,
    /// Nothing whose name has this text.
    Without(String),
    /// About half of the objects, by this seed.
    Partial(u8),
    Stale(Objects),
}

pub(crate) const SMALL: Tuning =
    Tuning { pack_bytes: 300, frame_blocks: 3, runs_max: 5, checkpoint_bytes: 1 };

pub(crate) struct State {
    pub(crate) objects: Objects,
    pub(crate) listings: Listings,
    /// It takes no write at all, like a bucket over its quota.
    pub(crate) is_full: bool,
    /// An update of the roster can undo another.
    pub(crate) ignores_conditions: bool,
    /// How far the hosts' clock is ahead of the store's.
    pub(crate) skew_ms: i64,
    is_cache: bool,
    pub(crate) rng: Rng,
    pub(crate) now_ms: u64,
    pub(crate) failure_rate: f64,
    /// Writes that have failed, and are still on their way. `None` deletes.
    pub(crate) late: Vec<(String, Option<Bytes>)>,
    /// The verb and the name of each request.
    pub(crate) log: Vec<(&'static str, String)>,
}

impl State {
    pub(crate) fn apply(&mut self, name: String, content: Option<Bytes>) {
        let Some(content) = content else { return drop(self.objects.remove(&name)) };
        let old = self.objects.insert(name.clone(), (content.clone(), self.now_ms));
        assert!(
            self.is_cache
                || ["config", "roster", "policy", "pinned/", "clusters/"]
                    .iter()
                    .any(|start| name.starts_with(start))
                || old.is_none_or(|(old, _)| old == content),
            "{name} was overwritten"
        );
    }

    pub(crate) fn host_ms(&self) -> u64 {
        self.now_ms.saturating_add_signed(self.skew_ms)
    }

    pub(crate) fn spoil_listings(&mut self) {
        let name = self.objects.keys().nth(self.rng.index(self.objects.len())).unwrap();
        let mut parts = name.split(['/', '-']).map(str::to_owned);
        self.listings = match self.rng.below(6) {
            0 => Listings::Exact,
            1 => Listings::Without(parts.next().unwrap()),
            // One backup in every folder, or else everything.
            2 | 3 => Listings::Without(parts.nth(1).unwrap_or_default()),
            4 => Listings::Partial(self.rng.next_u64() as u8),
            _ => Listings::Stale(self.objects.clone()),
        };
    }

    fn shows(&self, name: &str) -> bool {
        match &self.listings {
            Listings::Without(text) => !name.contains(text),
            Listings::Partial(seed) => name.bytes().fold(*seed, u8::wrapping_add) & 16 == 0,
            Listings::Exact | Listings::Stale(_) => true,
        }
    }

    fn has_space(&self) -> Result<()> {
        if self.is_full { Err(ErrorKind::NoSpace.because("full")) } else { Ok(()) }
    }

    fn fails(&mut self) -> Result<()> {
        let fails = self.failure_rate > 0.0 && self.rng.chance(self.failure_rate);
        if fails { Err(ErrorKind::Unavailable.because("injected")) } else { Ok(()) }
    }

    pub(crate) fn bytes_in(&self, folder: &str) -> usize {
        self.objects
            .iter()
            .filter(|(name, _)| name.starts_with(folder))
            .map(|(_, (content, _))| content.len())
            .sum()
    }
}

pub(crate) struct Bucket(Mutex<State>);

impl Bucket {
    fn new(seed: u64, is_cache: bool) -> Arc<Self> {
        let (objects, late, log, is_full, ignores_conditions, skew_ms, now_ms, failure_rate) =
            Default::default();
        let (rng, listings) = (Rng::new(seed), Listings::Exact);
        Arc::new(Self(Mutex::new(State {
            objects,
            listings,
            is_full,
            ignores_conditions,
            skew_ms,
            is_cache,
            rng,
            now_ms,
            failure_rate,
            late,
            log,
        })))
    }

    pub(crate) fn for_cache() -> Arc<Self> {
        Self::new(0, true)
    }

    pub(crate) fn with_repository(seed: u64, passphrase: Option<&str>) -> (Arc<Self>, Repository) {
        let bucket = Self::new(seed, false);
        (bucket.clone(), run(Repository::create(bucket.clone(), bucket, passphrase)).unwrap().tuned(SMALL))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    async fn request<T>(
        &self,
        verb: &'static str,
        name: &str,
        effect: impl FnOnce(&mut State) -> T,
    ) -> Result<T> {
        if !self.state().is_cache {
            pause().await;
        }
        self.state().fails()?;
        self.state().log.push((verb, name.to_owned()));
        let result = effect(&mut self.state());
        self.state().fails().map(|()| result)
    }

    async fn write(&self, verb: &'static str, name: &str, content: Option<Bytes>) -> Result<()> {
        let write = |state: &mut State| match state.fails() {
            _ if content.is_some() && state.is_full => state.has_space(),
            Ok(()) => {
                state.apply(name.to_owned(), content);
                Ok(())
            }
            failed => {
                state.late.push((name.to_owned(), content));
                failed
            }
        };
        self.request(verb, name, write).await?
    }
}

/// Runs one command to its end, with nothing else in between.
pub(crate) fn run<T>(command: impl Future<Output = T>) -> T {
    let mut command = std::pin::pin!(command);
    loop {
        if let Poll::Ready(done) = poll_once(command.as_mut()) {
            return done;
        }
    }
}

async fn pause() {
    let mut has_paused = false;
    std::future::poll_fn(|context| {
        context.waker().wake_by_ref();
        if std::mem::replace(&mut has_paused, true) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

impl Store for Bucket {
    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> BoxFuture<'a, Result<Option<Bytes>>> {
        let Range { start, end } = range.unwrap_or(0..u64::MAX);
        Box::pin(self.request("get", name, move |state| {
            let (all, _) = state.objects.get(name)?;
            Some(all.slice(all.len().min(start as usize)..all.len().min(end as usize)))
        }))
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.write("put", name, Some(Bytes::copy_from_slice(&content))))
    }

    fn update<'a>(&'a self, name: &'a str, change: &'a Change<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            loop {
                let old = self.get(name, None).await?;
                let Some(new) = change(old.clone()) else { return Ok(()) };
                let write = |state: &mut State| {
                    state.has_space()?;
                    let holds = state.objects.get(name).map(|(content, _)| content) == old.as_ref()
                        || state.ignores_conditions && name == "roster";
                    Result::Ok(holds.then(|| state.apply(name.to_owned(), Some(new))))
                };
                if self.request("put", name, write).await??.is_some() {
                    return Ok(());
                }
            }
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<Entry>>> {
        Box::pin(async move {
            let mut all: Vec<Entry> = Vec::new();
            loop {
                let after = Bound::Excluded(all.last().map_or(folder.to_owned(), |last| last.name.clone()));
                let page = |state: &mut State| -> Vec<_> {
                    let objects =
                        if let Listings::Stale(objects) = &state.listings { objects } else { &state.objects };
                    let rest = objects
                        .range((after, Bound::Unbounded))
                        .filter(|(name, _)| state.shows(name))
                        .take(PAGE);
                    rest.take_while(|(name, _)| name.starts_with(folder))
                        .map(|(name, (content, at))| Entry {
                            name: name.clone(),
                            bytes: content.len() as u64,
                            modified_ms: *at,
                        })
                        .collect()
                };
                let page = self.request("list", folder, page).await?;
                all.extend_from_slice(&page);
                if page.len() < PAGE {
                    return Ok(all);
                }
            }
        })
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut left = names.to_vec();
            while !left.is_empty() {
                let next = left.swap_remove(self.state().rng.index(left.len()));
                self.write("delete", &next, None).await?;
            }
            Ok(())
        })
    }

    fn is_empty(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(self.request("list", "", |state| !state.objects.keys().any(|name| state.shows(name))))
    }
}

impl Host for Bucket {
    fn now_ms(&self) -> u64 {
        self.state().host_ms()
    }

    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill_with(|| self.state().rng.next_u64() as u8);
    }

    fn spawn(&self, work: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        work
    }
}
