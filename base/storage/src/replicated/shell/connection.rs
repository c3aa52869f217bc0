//! The thread that carries a session's calls. A process has one for each pool, and never renews the session: a process that was fenced
//! must stay fenced.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use csnap_transport::Tls;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Mutex, OnceCell, oneshot};
use tokio::time::timeout;

use super::carrier::{Carrier, carry_local_reads};
use super::protocol::{OF_SEVERAL_POOLS, Party, Reply, most_named};
use super::wire::{self, FRAME_BYTES_MAX};
use super::{Address, Link, Session};

/// How long a process looks for the leader at first. Once it has found one, it waits for ever.
const FIRST_CONTACT_WITHIN: Duration = Duration::from_secs(10);

/// How long a process waits at first for a store to name its pool.
const POOL_WITHIN: Duration = Duration::from_secs(5);

/// An idle process asks the leader something this often, so that it learns of new members while an old one still answers.
const ASK_EVERY: Duration = Duration::from_secs(2);

type Loader = Box<dyn FnOnce() -> Option<Tls> + Send>;

static TLS: OnceLock<LazyLock<Option<Tls>, Loader>> = OnceLock::new();

/// Says how to load the certificate that this process shows to stores, should it need one. Only the first call counts.
pub fn use_tls(load: impl FnOnce() -> Option<Tls> + Send + 'static) {
    let _ = TLS.set(LazyLock::new(Box::new(load)));
}

/// The certificate of [`use_tls`].
#[must_use]
pub fn tls() -> Option<&'static Tls> {
    TLS.get()?.as_ref()
}

type Locator = Box<dyn Fn() -> Option<Address> + Send + Sync>;

static LOCATOR: OnceLock<Locator> = OnceLock::new();

/// Says how to find the stores again, should all of them move at once. Only the first call counts.
pub fn use_locator(locate: impl Fn() -> Option<Address> + Send + Sync + 'static) {
    let _ = LOCATOR.set(Box::new(locate));
}

/// Looks the stores up again while connections fail.
async fn search(carrier: &Carrier) {
    let Some(locate) = LOCATOR.get() else { return };
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        let attempts = std::mem::take(&mut carrier.findings().attempts);
        if attempts > 1
            && let Ok(Some(found)) = tokio::task::spawn_blocking(move || locate()?.resolve().ok()).await
        {
            carrier.findings().found = found;
        }
    }
}

/// The process's session with this pool, made at the first call. The error is one line for people.
pub(super) async fn session(address: &Address) -> Result<Arc<Session>, String> {
    static ALL: Mutex<BTreeMap<Address, Arc<OnceCell<Arc<Session>>>>> = Mutex::const_new(BTreeMap::new());
    // A pool that does not answer must not hold up the first contact with another.
    let session = Arc::clone(ALL.lock().await.entry(address.clone()).or_default());
    session.get_or_try_init(|| open_session(address)).await.cloned()
}

async fn open_session(address: &Address) -> Result<Arc<Session>, String> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(|error| error.to_string())?;
    let (session, (tell, told)) = (Arc::new(Session::new(u128::from_le_bytes(id))), oneshot::channel());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let (carried, wanted) = (Arc::clone(&session), address.clone());
    let thread = move || match (runtime, wanted.resolve()) {
        (Ok(runtime), Ok(replicas)) => runtime.block_on(run(carried, replicas, tell)),
        (Err(error), _) => drop(tell.send(Err(error.to_string()))),
        (_, Err(why)) => drop(tell.send(Err(why))),
    };
    std::thread::Builder::new()
        .name("csnap-store".into())
        .spawn(thread)
        .map_err(|error| error.to_string())?;
    told.await.expect("the thread answers")?;
    Ok(session)
}

/// Ends only if the first contact fails.
async fn run(session: Arc<Session>, replicas: Vec<SocketAddr>, tell: oneshot::Sender<Result<(), String>>) {
    let pool = match find_pool(&session, &replicas).await {
        Ok(pool) => pool,
        Err(why) => return drop(tell.send(Err(why))),
    };
    let (count, mut link) = (replicas.len(), Link::new(Arc::clone(&session), replicas));
    pool.into_iter().for_each(|pool| link.keep_to(pool));
    let carrier = Arc::new(Carrier::new(Arc::clone(&session), link, None));
    session.carrier.get_or_init(|| Arc::downgrade(&carrier));
    let running = Arc::clone(&carrier);
    tokio::spawn(async move { running.run().await });
    let refused = || {
        let refusals = &carrier.findings().refusals;
        (
            refusals.len(),
            refusals.iter().next().map(|(address, why)| format!("the store at {address}: {why}")),
        )
    };
    let all_refuse = async {
        while refused().0 < count {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let is_found = tokio::select! {
        () = all_refuse => false,
        answer = timeout(FIRST_CONTACT_WITHIN, session.ping()) => answer.is_ok(),
    };
    let why = || {
        refused()
            .1
            .unwrap_or_else(|| "the stores do not answer, or have no quorum; see csnap store show".to_owned())
    };
    if tell.send(is_found.then_some(()).ok_or_else(why)).is_ok() && is_found {
        let local_reads = carry_local_reads(session.local(), carrier.local.subscribe(), None);
        tokio::join!(stay_in_touch(&session), search(&carrier), local_reads);
    }
}

async fn stay_in_touch(session: &Session) {
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        if session.is_idle() {
            let _ = session.ping().await;
        }
    }
}

/// The pool that most of the listed stores serve, because an address may have passed to another pool. `None` if no store says.
async fn find_pool(session: &Session, listed: &[SocketAddr]) -> Result<Option<u64>, String> {
    let ask = async |address: &SocketAddr| {
        let (mut reader, _writer) = wire::connect(*address, tls(), Party::Client(session.id())).await.ok()?;

        let Ok((Reply::Pool(pool, _), _)) = reader.next(FRAME_BYTES_MAX).await else { return None };
        Some(pool)
    };
    let mut answers: FuturesUnordered<_> =
        listed.iter().map(|address| timeout(POOL_WITHIN, ask(address))).collect();
    let mut named = Vec::new();
    while let Some(answer) = answers.next().await {
        named.extend(answer.ok().flatten());
        if let Some(pool) = most_named(&named, listed.len()) {
            return Ok(Some(pool));
        }
    }
    match most_named(&named, named.len()) {
        None if !named.is_empty() => Err(OF_SEVERAL_POOLS.to_owned()),
        pool => Ok(pool),
    }
}
