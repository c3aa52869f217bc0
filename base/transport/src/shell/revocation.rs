//! Ends open connections whose peer's certificate is revoked.
//!
//! One thread looks at all TLS connections of the process once a second. It needs no runtime, because connections move between them.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

const CHECK_EVERY: Duration = Duration::from_secs(1);

static OPEN: Mutex<Vec<Weak<Watch>>> = Mutex::new(Vec::new());

/// The state of one connection.
#[derive(derive_more::Debug)]
#[debug("Watch")]
pub(crate) struct Watch {
    look_up: Box<dyn Fn() -> bool + Send + Sync>,
    is_revoked: AtomicBool,
    /// The tasks that wait to read and to write.
    wakers: Mutex<[Option<Waker>; 2]>,
}

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Read,
    Write,
}

impl Watch {
    /// `look_up` says whether the peer is revoked.
    pub(crate) fn start(look_up: impl Fn() -> bool + Send + Sync + 'static) -> Arc<Self> {
        static THREAD: Once = Once::new();
        THREAD.call_once(|| {
            if let Err(error) = std::thread::Builder::new().name("csnap-revoked".into()).spawn(check_all) {
                tracing::error!(
                    "revocations will not close open connections: cannot start a thread: {error}"
                );
            }
        });
        let watch = Arc::new(Self {
            look_up: Box::new(look_up),
            is_revoked: AtomicBool::new(false),
            wakers: Mutex::default(),
        });
        locked(&OPEN).push(Arc::downgrade(&watch));
        watch
    }

    /// Polls an operation on the connection, unless the peer is revoked.
    pub(crate) fn guard<T>(
        &self,
        direction: Direction,
        context: &mut Context<'_>,
        operation: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.is_revoked.load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the peer's certificate was revoked",
            )));
        }
        let polled = operation(context);
        if polled.is_pending() {
            locked(&self.wakers)[direction as usize] = Some(context.waker().clone());
        }
        polled
    }
}

/// A task that registers its waker just too late is woken in the next round.
fn check_all() {
    loop {
        std::thread::sleep(CHECK_EVERY);
        locked(&OPEN).retain(|watch| watch.strong_count() > 0);
        let open: Vec<_> = locked(&OPEN).iter().filter_map(Weak::upgrade).collect();
        for watch in open.iter().filter(|watch| (watch.look_up)()) {
            watch.is_revoked.store(true, Ordering::Relaxed);
            let wakers = std::mem::take(&mut *locked(&watch.wakers));
            wakers.into_iter().flatten().for_each(Waker::wake);
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
