//! What the tests of the server share: an export in memory that can be made slow, failing or held, a server around it on
//! a unix socket, and a raw client that sends whatever it is told.
#![allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]
#![allow(dead_code, unreachable_pub, reason = "each test binary uses its part")]

pub mod client;

mod memory;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use csnap_nbd::Exports;
use csnap_nbd::shell::{Guard, Listener, Stop, serve};
use tokio::sync::oneshot;

pub use self::memory::*;

impl MemoryExports {
    /// Waits until every attachment is released.
    pub fn wait_released(&self) {
        wait_until("every attachment is released", || {
            self.opened.load(Ordering::SeqCst) == self.released.load(Ordering::SeqCst)
        });
    }
}

/// A server on a unix socket of its own, on a thread of its own; ends in order when dropped.
pub struct Server {
    pub socket: PathBuf,
    pub uri: String,
    pub tcp: std::net::SocketAddr,
    stop: Option<oneshot::Sender<Stop>>,
    thread: Option<std::thread::JoinHandle<()>>,
    _dir: tempfile::TempDir,
}

impl Server {
    pub fn start<X: Exports>(exports: Arc<X>) -> Self {
        Self::start_guarded(exports, None::<Guard<X>>)
    }

    /// With TLS over TCP.
    pub fn start_guarded<X: Exports, V: Exports>(exports: Arc<X>, guard: Option<Guard<V>>) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let socket = dir.path().join("nbd.sock");
        let (stop, stopped) = oneshot::channel();
        let (ready, started) = std::sync::mpsc::channel();
        let path = socket.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .max_blocking_threads(4)
                .enable_all()
                .build()
                .expect("a runtime");
            runtime.block_on(async {
                let unix = Listener::unix(&path).expect("binds");
                let tcp = Listener::tcp("127.0.0.1:0".parse().expect("an address")).expect("binds");
                let address = match &tcp {
                    Listener::Tcp(listener) => listener.local_addr().expect("has one"),
                    Listener::Unix(..) | Listener::Lent(..) => unreachable!("it is TCP"),
                };
                ready.send((unix.uri().expect("has one"), address)).expect("the test waits");
                serve(vec![unix, tcp], exports, guard, async { stopped.await.unwrap_or(Stop::Restart) })
                    .await;
            });
        });
        let (uri, tcp) = started.recv().expect("the server starts");
        Self { socket, uri, tcp, stop: Some(stop), thread: Some(thread), _dir: dir }
    }

    /// Tells it to end, without waiting.
    pub fn stop(&mut self, how: Stop) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(how);
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop(Stop::Restart);
        let ended = self.thread.take().expect("joined once").join();
        assert!(ended.is_ok() || std::thread::panicking(), "the server panicked");
    }
}

/// Polls a condition that another thread makes true; fails after ten seconds.
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    for _ in 0..10_000 {
        if condition() {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    panic!("waited in vain until {what}");
}

/// Memory of this process that is in use, bytes.
pub fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").expect("readable");
    let pages: usize = statm.split(' ').nth(1).and_then(|pages| pages.parse().ok()).expect("a number");
    pages * 4096
}
