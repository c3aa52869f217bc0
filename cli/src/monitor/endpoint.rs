//! Serves `GET /metrics` on `metrics_listen`. It runs on a thread of its own in the agent's process, and asks the agent as a command would.
//!
//! Anyone may connect, so connections, their time and their requests are bounded, and the cluster is asked once at a time.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use csnap::observation::Site;
use futures_util::{StreamExt, stream};
use hyper::service::service_fn;
use hyper::{Method, Response, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::metrics;

const CONNECTIONS_MAX: usize = 32;
const REQUEST_BYTES_MAX: usize = 8 << 10;
const REQUEST_WITHIN: Duration = Duration::from_secs(3);
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

/// Serves until the process ends. `dir` has the agent's socket.
pub(crate) fn start(address: SocketAddr, site: Site, dir: PathBuf) -> anyhow::Result<()> {
    let runtime = csnap_transport::runtime::new()?;
    let listener = runtime.block_on(TcpListener::bind(address));
    let listener = listener.with_context(|| {
        format!(
            "cannot listen on {address}; change metrics_listen, or stop the process that uses the address"
        )
    })?;
    tracing::info!("serving metrics at http://{}/metrics", listener.local_addr()?);
    std::thread::Builder::new()
        .name("csnap-metrics".into())
        .spawn(move || runtime.block_on(serve(listener, site, &dir)))?;
    Ok(())
}

async fn serve(listener: TcpListener, site: Site, dir: &Path) {
    let site = Mutex::new(site);
    let accepted = stream::unfold((), |()| async { Some((listener.accept().await, ())) });
    let serve_one = |accepted: std::io::Result<(TcpStream, SocketAddr)>| async {
        match accepted {
            Ok((stream, _)) => drop(timeout(ANSWER_WITHIN, answer(stream, &site, dir)).await),
            Err(_) => tokio::time::sleep(REQUEST_WITHIN).await,
        }
    };
    accepted.for_each_concurrent(CONNECTIONS_MAX, serve_one).await;
}

async fn answer(stream: TcpStream, site: &Mutex<Site>, dir: &Path) -> hyper::Result<()> {
    let respond = async |method, uri: Uri| {
        let (status, body) = match (method, uri.path()) {
            (Method::GET | Method::HEAD, "/metrics") => match metrics::text(&*site.lock().await, dir).await {
                Ok(text) => (200, text),
                Err(error) => (500, csnap_admin::one_line(&error)),
            },
            _ => (404, "use GET /metrics\n".to_owned()),
        };
        let kind = format!("{}; charset=utf-8", prometheus::TEXT_FORMAT);
        Response::builder().status(status).header("Content-Type", kind).body(body)
    };
    let service = service_fn(|request| Box::pin(respond(request.method().clone(), request.uri().clone())));
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(REQUEST_WITHIN).max_buf_size(REQUEST_BYTES_MAX);
    http.keep_alive(false).half_close(true).title_case_headers(true);
    http.serve_connection(TokioIo::new(stream), service).await
}
