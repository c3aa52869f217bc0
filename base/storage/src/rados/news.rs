//! Watch and notify on the object `news`. Servers watch it, and the one that serves notifies it after it has written its journal.
//!
//! A notification can be lost, so it only ever saves a wait.

use std::ffi::{CStr, c_void};
use std::ptr::{null, null_mut};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::io::Errno;
use tokio::sync::Notify;

use super::connection::Connection;
use super::ffi::check;
use super::{Outcome, unless};

pub(super) const OBJECT: &CStr = c"news";

/// An OSD drops the watch of a process that has been silent for this long.
const WATCH_SECONDS: u32 = 10;
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A notification waits this long for watchers that are frozen or dead.
const NOTIFY_MILLIS: u64 = 2000;

/// Of one connection.
pub(super) struct News {
    started: Once,
    is_watching: AtomicBool,
    arrived: Notify,
}

impl Default for News {
    fn default() -> Self {
        Self { started: Once::new(), is_watching: AtomicBool::new(false), arrived: Notify::new() }
    }
}

impl Connection {
    /// Whether the watch is established. The first call starts it.
    pub(super) fn watch(&'static self) -> bool {
        self.news.started.call_once(|| {
            // Without the thread there is no watch, and callers poll.
            let _ = std::thread::Builder::new().name("csnap-watch".into()).spawn(|| self.keep_watching());
        });
        self.news.is_watching.load(Ordering::Relaxed)
    }

    fn keep_watching(&'static self) {
        loop {
            let (mut cookie, argument) = (0, std::ptr::from_ref(self).cast_mut().cast());
            // SAFETY: the callback's argument is static, and the header allows null for the error callback.
            unsafe {
                if (self.librados.watch3)(
                    self.io,
                    OBJECT.as_ptr(),
                    &raw mut cookie,
                    on_notify,
                    null(),
                    WATCH_SECONDS,
                    argument,
                ) == 0
                {
                    self.set_watching(true);
                    while (self.librados.watch_check)(self.io, cookie) >= 0 {
                        std::thread::sleep(CHECK_EVERY);
                    }
                    self.set_watching(false);
                    (self.librados.unwatch2)(self.io, cookie);
                }
            }
            std::thread::sleep(CHECK_EVERY);
        }
    }

    /// Either way, notifications may have been missed.
    fn set_watching(&self, is_watching: bool) {
        self.news.is_watching.store(is_watching, Ordering::Relaxed);
        self.news.arrived.notify_one();
    }

    pub(super) async fn next_news(&self) {
        self.news.arrived.notified().await;
    }

    /// Notifies the watchers, and waits for nobody.
    pub(super) fn announce(&self) {
        let mut completion = null_mut();
        // SAFETY: the header allows null for the reply, and librados keeps a released completion until its operation has ended.
        unsafe {
            (self.librados.aio_create_completion2)(null_mut(), None, &raw mut completion);
            (self.librados.aio_notify)(
                self.io,
                OBJECT.as_ptr(),
                completion,
                null(),
                0,
                NOTIFY_MILLIS,
                null_mut(),
                null_mut(),
            );
            (self.librados.aio_release)(completion);
        }
    }

    /// Whether any watcher answers a notification.
    pub(super) async fn has_watchers(&'static self) -> Outcome<bool> {
        self.blocking(|this| {
            let (mut reply, mut len) = (null_mut(), 0);
            // SAFETY: librados allocates the reply, also after a timeout.
            let (result, reply) = unsafe {
                let result = (this.librados.notify2)(
                    this.io,
                    OBJECT.as_ptr(),
                    null(),
                    0,
                    NOTIFY_MILLIS,
                    &raw mut reply,
                    &raw mut len,
                );
                (result, this.librados.take_buffer(reply, len))
            };
            unless(Errno::NOENT, unless(Errno::TIMEDOUT, check(result)))?;
            // The reply begins with the number of acknowledgements.
            Ok(reply.first_chunk().is_some_and(|count| u32::from_le_bytes(*count) > 0))
        })
        .await
    }
}

/// # Safety
/// `connection` points to a static [`Connection`].
unsafe extern "C" fn on_notify(
    connection: *mut c_void,
    id: u64,
    cookie: u64,
    _from: u64,
    _data: *mut c_void,
    _len: usize,
) {
    // SAFETY: as the caller promises. The acknowledgement does not wait for the OSD.
    unsafe {
        let connection = &*connection.cast::<Connection>();
        connection.news.arrived.notify_one();
        (connection.librados.notify_ack)(connection.io, OBJECT.as_ptr(), id, cookie, null(), 0);
    }
}
