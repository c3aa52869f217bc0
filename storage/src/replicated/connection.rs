//! The thread that carries a session's calls. A process has one for each pool, and never renews the session: a process that was fenced
//! must stay fenced.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use csnap_transport::{Tls, Unreached};
use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::protocol::{Call, OF_SEVERAL_POOLS, Party, Reply, Request, most_named};
use super::wire::{self, FRAME_BYTES_MAX, Writer};
use super::{Action, Address, Link, Session};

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
#[derive(Default)]
struct Search {
    attempts: Cell<usize>,
    found: Cell<Vec<SocketAddr>>,
    /// The member on this host.
    local: watch::Sender<Option<SocketAddr>>,
}

impl Search {
    fn note_members(&self, members: &[SocketAddr]) {
        let local = members.iter().copied().find(is_on_this_host);
        self.local.send_if_modified(|known| std::mem::replace(known, local) != local);
    }

    async fn run(&self) {
        let Some(locate) = LOCATOR.get() else { return };
        loop {
            tokio::time::sleep(ASK_EVERY).await;
            if self.attempts.take() > 1
                && let Ok(Some(found)) = tokio::task::spawn_blocking(move || locate()?.resolve().ok()).await
            {
                self.found.set(found);
            }
        }
    }
}

/// The process's session with this pool, made at the first call. The error is one line for people.
pub(super) async fn session(address: &Address) -> Result<Arc<Session>, String> {
    static ALL: tokio::sync::Mutex<BTreeMap<Address, Arc<Session>>> =
        tokio::sync::Mutex::const_new(BTreeMap::new());
    let mut all = ALL.lock().await;
    if let Some(session) = all.get(address) {
        return Ok(Arc::clone(session));
    }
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
    all.insert(address.clone(), Arc::clone(&session));
    Ok(session)
}

/// Ends only if the first contact fails.
async fn run(session: Arc<Session>, replicas: Vec<SocketAddr>, tell: oneshot::Sender<Result<(), String>>) {
    let pool = match find_pool(&session, &replicas).await {
        Ok(pool) => pool,
        Err(why) => return drop(tell.send(Err(why))),
    };
    let (refusals, count) = (Arc::new(Mutex::new(BTreeMap::new())), replicas.len());
    let mut link = Link::new(Arc::clone(&session), replicas);
    pool.into_iter().for_each(|pool| link.keep_to(pool));
    let search = Search::default();
    let mut carrier = std::pin::pin!(carry(&session, link, &refusals, &search));
    let refused = || {
        let refusals = refusals.lock().unwrap_or_else(PoisonError::into_inner);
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
        () = &mut carrier => false,
        () = all_refuse => false,
        answer = timeout(FIRST_CONTACT_WITHIN, session.ping()) => answer.is_ok(),
    };
    let why = || {
        refused()
            .1
            .unwrap_or_else(|| "the stores do not answer, or have no quorum; see csnap store show".to_owned())
    };
    if tell.send(is_found.then_some(()).ok_or_else(why)).is_ok() && is_found {
        tokio::join!(
            carrier,
            stay_in_touch(&session),
            search.run(),
            carry_local_reads(session.local(), search.local.subscribe())
        );
    }
}

/// Only this host's own addresses can be bound. With `ip_nonlocal_bind`, any can, but then no route leads from it.
fn is_on_this_host(member: &SocketAddr) -> bool {
    std::net::UdpSocket::bind((member.ip(), 0)).is_ok_and(|socket| socket.connect(member).is_ok())
}

async fn carry_local_reads(session: &Arc<Session>, mut address: watch::Receiver<Option<SocketAddr>>) {
    let (refusals, search) = Default::default();
    loop {
        let link = address.borrow_and_update().map(|address| Link::new(Arc::clone(session), vec![address]));
        tokio::select! {
            Some(()) = OptionFuture::from(link.map(|link| carry(session, link, &refusals, &search))) => {}
            _ = address.changed() => session.rewind(),
        }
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
        let (mut reader, writer) = wire::connect(*address, tls(), Party::Client(session.id())).await.ok()?;
        if writer.version() == 1 {
            return None;
        }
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

type Refusals = Arc<Mutex<BTreeMap<SocketAddr, String>>>;

enum Event {
    Connected(mpsc::UnboundedSender<Vec<u8>>),
    Reply(Reply),
}

/// One connection: its tasks, what they report, and the queue of its frames, which the window bounds.
struct Connection {
    _task: JoinSet<()>,
    events: mpsc::UnboundedReceiver<Event>,
    frames: Option<mpsc::UnboundedSender<Vec<u8>>>,
}

async fn carry(session: &Arc<Session>, mut link: Link, refusals: &Refusals, search: &Search) {
    let start = Instant::now();
    let (mut connection, mut events) = (None::<Connection>, Vec::new());
    loop {
        while let Some(action) = link.poll(start.elapsed()) {
            match action {
                Action::Connect(address) => {
                    connection = Some(connect(address, session, refusals));
                    search.attempts.update(|count| count + 1);
                    link.learn(search.found.take());
                }
                Action::Close => connection = None,
                Action::Send(requests) => {
                    let mut frames = Vec::with_capacity(
                        requests.iter().map(|request| request.call.bytes().min(1 << 16) + 64).sum(),
                    );
                    requests.iter().for_each(|request| wire::encode(request, &mut frames));
                    let _ = connection
                        .as_ref()
                        .and_then(|open| open.frames.as_ref())
                        .map(|queue| queue.send(frames));
                }
            }
        }
        let (deadline, is_open) = (link.deadline(), connection.is_some());
        tokio::select! {
            biased;
            count = async { Some(connection.as_mut()?.events.recv_many(&mut events, 1024).await) }, if is_open => {
                if count == Some(0) {
                    connection = None;
                    link.on_closed(start.elapsed());
                }
            }
            () = session.submitted.notified() => {}
            () = sleep_until(start + deadline.unwrap_or_default()), if deadline.is_some() => {}
        }
        let now = start.elapsed();
        for event in events.drain(..) {
            match event {
                Event::Connected(frames) => {
                    connection.iter_mut().for_each(|open| open.frames = Some(frames.clone()));
                    link.on_connected();
                }
                Event::Reply(reply) => {
                    if let Reply::Pool(_, members) = &reply {
                        search.note_members(members);
                    }
                    link.on_reply(now, reply);
                }
            }
        }
    }
}

fn connect(address: SocketAddr, session: &Arc<Session>, refusals: &Refusals) -> Connection {
    let ((report, events), mut task) = (mpsc::unbounded_channel(), JoinSet::new());
    let (party, session, refusals) = (Party::Client(session.id()), Arc::clone(session), Arc::clone(refusals));
    task.spawn(async move {
        let (mut reader, writer) = match wire::connect(address, tls(), party).await {
            Ok(halves) => halves,
            Err(Unreached::Away(_)) => return,
            Err(Unreached::Refused(why)) => {
                let known =
                    refusals.lock().unwrap_or_else(PoisonError::into_inner).insert(address, why.clone());
                if known.as_ref() != Some(&why) {
                    tracing::warn!("the store at {address}: {why}");
                }
                return;
            }
        };
        let (frames, queue) = mpsc::unbounded_channel();
        if writer.version() < 3 && session.is_local() {
            return;
        }
        let resume = (writer.version() > 1 && session.is_registered()).then_some(Call::Resume);
        for call in resume.into_iter().chain((writer.version() > 2).then_some(Call::WantPositions)) {
            let mut frame = Vec::new();
            wire::encode(&Request { id: 0, call }, &mut frame);
            let _ = frames.send(frame);
        }
        let _ = report.send(Event::Connected(frames));
        let read = async {
            while let Ok((reply, _)) = reader.next(FRAME_BYTES_MAX).await {
                let _ = report.send(Event::Reply(reply));
            }
        };
        tokio::select! {
            () = read => {}
            () = write_all(writer, queue) => {}
        }
    });
    Connection { _task: task, events, frames: None }
}

async fn write_all(mut writer: Writer, mut queue: mpsc::UnboundedReceiver<Vec<u8>>) {
    while let Some(frames) = queue.recv().await {
        // The link gives up a silent connection.
        if writer.write(frames, Duration::MAX).await.is_err() {
            return;
        }
    }
}
