//! Serves `GET /metrics` on `metrics_listen`. It runs on a thread of its own in the agent's process, and asks the agent as a command would.
//!
//! Anyone may connect, so connections, their time and their requests are bounded, and the cluster is asked once at a time.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use csnap::observation::Site;
use futures_util::{StreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::metrics;

const CONNECTIONS_MAX: usize = 32;
const REQUEST_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;
const REQUEST_WITHIN: Duration = Duration::from_secs(3);
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

/// Serves until the process ends. `dir` has the agent's socket.
pub(crate) fn start(address: SocketAddr, site: Site, dir: PathBuf) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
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

async fn answer(mut stream: TcpStream, site: &Mutex<Site>, dir: &Path) -> anyhow::Result<()> {
    let request = timeout(REQUEST_WITHIN, read_request(&mut stream)).await?;
    let (status, body) =
        match request.as_ref().map(|(method, path)| (method.as_str(), path.split('?').next())) {
            Some(("GET" | "HEAD", Some("/metrics"))) => match metrics::text(&*site.lock().await, dir).await {
                Ok(text) => ("200 OK", text),
                Err(error) => ("500 Internal Server Error", csnap_admin::one_line(&error)),
            },
            Some(_) => ("404 Not Found", "use GET /metrics\n".to_owned()),
            None => ("400 Bad Request", String::new()),
        };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {}; charset=utf-8\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        prometheus::TEXT_FORMAT,
        body.len()
    );
    let body = if request.is_some_and(|(method, _)| method == "HEAD") { "" } else { &body };
    Ok(stream.write_all((head + body).as_bytes()).await?)
}

/// The method and the path.
async fn read_request(stream: &mut TcpStream) -> Option<(String, String)> {
    let (mut bytes, mut filled) = (vec![0; REQUEST_BYTES_MAX], 0);
    loop {
        filled += stream.read(&mut bytes[filled..]).await.ok().filter(|count| *count > 0)?;
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        if request.parse(&bytes[..filled]).ok()?.is_complete() {
            return Some((request.method?.to_owned(), request.path?.to_owned()));
        }
    }
}
