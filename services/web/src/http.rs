//! Answers browsers.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use csnap::Code;
use csnap_admin::{code_of, one_line};
use futures_util::{StreamExt, stream};
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, LOCATION};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Response, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::access::Access;
use crate::watch::Watch;
use crate::{detail, overview, volumes};

const CONNECTIONS_MAX: usize = 512;
const REQUEST_WITHIN: Duration = Duration::from_secs(10);

/// A connection is closed after this long, whatever its peer does. A browser opens another.
const CONNECTION_LASTS: Duration = Duration::from_secs(300);

const HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
];

macro_rules! files {
    ($($name:literal)*) => { [$((concat!("/", $name), include_str!(concat!("../page/", $name)))),*] };
}

const FILES: [(&str, &str); 13] = files!["index.html" "icon.svg" "style.css" "actions.js" "app.js" "chart.js" "commands.js" "dom.js" "family.js" "format.js" "overview.js" "volume.js" "volumes.js"];

pub(crate) async fn serve(listener: TcpListener, access: &Access, watch: &Watch) -> Infallible {
    let accepted = stream::unfold((), |()| async { Some((listener.accept().await, ())) });
    let serve_one = async |accepted: std::io::Result<(TcpStream, _)>| match accepted {
        Ok((socket, _)) => drop(timeout(CONNECTION_LASTS, Box::pin(secure(socket, access, watch))).await),
        // Such as too many open files.
        Err(_) => sleep(REQUEST_WITHIN).await,
    };
    accepted.for_each_concurrent(CONNECTIONS_MAX, serve_one).await;
    unreachable!("the listener has no end")
}

async fn secure(socket: TcpStream, access: &Access, watch: &Watch) -> anyhow::Result<()> {
    socket.set_nodelay(true)?;
    match access.acceptor() {
        Some(tls) => converse(timeout(REQUEST_WITHIN, tls.accept(socket)).await??, access, watch).await,
        None => converse(socket, access, watch).await,
    }
}

async fn converse(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    access: &Access,
    watch: &Watch,
) -> anyhow::Result<()> {
    let service = service_fn(|request| {
        Box::pin(async move { answer(request.method(), request.uri(), access, watch).await })
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(REQUEST_WITHIN).max_buf_size(64 << 10);
    Ok(http.serve_connection(TokioIo::new(stream), service).await?)
}

async fn answer(
    method: &Method,
    uri: &Uri,
    access: &Access,
    watch: &Watch,
) -> hyper::http::Result<Response<Full<Bytes>>> {
    let response =
        HEADERS.into_iter().fold(Response::builder(), |response, (name, value)| response.header(name, value));
    let (status, kind, body): (_, _, Bytes) = match access.admit(uri.path()) {
        None => (StatusCode::FORBIDDEN, "text/html", include_str!("../page/wrong-address.html").into()),
        Some(_) if ![Method::GET, Method::HEAD].contains(method) => {
            (StatusCode::METHOD_NOT_ALLOWED, "text/plain", "The dashboard changes nothing.\n".into())
        }
        Some("") => {
            return response
                .status(StatusCode::FOUND)
                // It is relative, because a proxy may serve the dashboard below a path of its own.
                .header(LOCATION, format!(".{}/", uri.path()))
                .body(Full::default());
        }
        Some(path) if let Some((kind, text)) = file(path) => (StatusCode::OK, kind, text.into()),
        Some(path) => match data(path, uri.query().unwrap_or_default(), watch).await {
            Ok(Some(json)) => (StatusCode::OK, "application/json", json.into()),
            Ok(None) => {
                (StatusCode::NOT_FOUND, "text/html", include_str!("../page/wrong-address.html").into())
            }
            Err(error) => {
                let status = match code_of(&error) {
                    Code::NotFound => StatusCode::NOT_FOUND,
                    Code::Unavailable => StatusCode::CONFLICT,
                    _ => StatusCode::BAD_REQUEST,
                };
                (status, "text/plain", one_line(&error).into())
            }
        },
    };
    response.status(status).header(CONTENT_TYPE, format!("{kind}; charset=utf-8")).body(Full::new(body))
}

fn file(path: &str) -> Option<(&'static str, &'static str)> {
    let (name, text) =
        FILES.into_iter().find(|(name, _)| *name == if path == "/" { "/index.html" } else { path })?;
    let kind = match name.rsplit_once('.')?.1 {
        "html" => "text/html",
        "css" => "text/css",
        "svg" => "image/svg+xml",
        _ => "text/javascript",
    };
    Some((kind, text))
}

async fn data(path: &str, query: &str, watch: &Watch) -> anyhow::Result<Option<Vec<u8>>> {
    watch.note_viewer();
    let value = match path {
        "/data/next" => {
            watch.next_look().await;
            serde_json::Value::Null
        }
        "/data/overview" => overview::of(watch),
        "/data/volumes" => volumes::page(&watch.known(), &serde_urlencoded::from_str(query)?),
        "/data/volume" => Box::pin(detail::of(watch, &serde_urlencoded::from_str(query)?)).await?,
        "/data/trashed" => Box::pin(detail::trashed(watch, &serde_urlencoded::from_str(query)?)).await?,
        _ => return Ok(None),
    };
    Ok(Some(serde_json::to_vec(&value)?))
}
