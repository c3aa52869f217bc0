//! An S3 bucket as an object store.
//!
//! The client contacts only the endpoint: it follows no redirect, uses no proxy, and reads no environment variable or profile.

use std::collections::BTreeSet;
use std::error::Error as StdError;
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::client::{HttpClient, HttpConnector};
use object_store::path::Path;
use object_store::{ClientOptions, GetOptions, ObjectStore, PutOptions, RetryConfig, RetryError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::format::{Config, OBJECT_BYTES_MAX, narrow};
use crate::{Entry, Error, ErrorKind, Result, Store};

/// How long the server may be silent. An upload also gets the time that it needs at the lowest rate.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// How long a request is retried after its first failure. An endpoint that has never answered is more likely mistyped.
const RETRY_FOR: Duration = Duration::from_secs(120);
const RETRY_FIRST_CONTACT_FOR: Duration = Duration::from_secs(3);
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);

const DELETES_PER_REQUEST: usize = 250;

/// How requests are signed.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Credentials {
    /// An access key.
    Key {
        /// As in `AWS_ACCESS_KEY_ID`.
        id: String,
        /// As in `AWS_SECRET_ACCESS_KEY`.
        secret: String,
        /// As in `AWS_SESSION_TOKEN`.
        session_token: Option<String>,
    },
    /// The role of this EC2 instance, from its metadata service.
    InstanceRole,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Credentials")
    }
}

/// How to reach an S3 server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct S3Options {
    /// Such as `https://s3.eu-central-1.amazonaws.com`.
    pub endpoint: String,
    /// The default is `us-east-1`.
    pub region: String,
    /// Certificates in PEM, which are trusted instead of the system's.
    pub ca: Option<String>,
    /// See [`Credentials`].
    pub credentials: Credentials,
}

impl S3Options {
    /// With the default region, and the system's certificates.
    pub fn new(endpoint: impl Into<String>, credentials: Credentials) -> Self {
        Self { endpoint: endpoint.into(), region: "us-east-1".to_owned(), ca: None, credentials }
    }
}

/// See the module.
pub struct S3 {
    client: AmazonS3,
    endpoint: String,
    /// Empty, or ends with a slash.
    prefix: String,
    has_answered: AtomicBool,
    /// Objects that have used up their retries.
    unreadable: Mutex<BTreeSet<String>>,
}

#[derive(Debug)]
struct Connector(reqwest::Client);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.0.clone()))
    }
}

/// Why one request failed. The server's own text is left out, because it may repeat a key.
enum Failure {
    Answer { status: u16, code: String },
    Transport(String),
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        let answer = causes(&error).find_map(|cause| cause.downcast_ref::<RetryError>());
        if let Some((answer, status)) = answer.and_then(|answer| Some((answer, answer.status()?))) {
            // MinIO reports a disk that fills up during a request as an internal error.
            if answer.body().is_some_and(|body| body.contains("no space left on device")) {
                return Self::Answer { status: status.as_u16(), code: "StorageFull".to_owned() };
            }
            let code = answer.body().and_then(|body| body.split_once("<Code>")).unwrap_or_default().1;
            let code = code.chars().take_while(char::is_ascii_alphanumeric).take(64).collect();
            return Self::Answer { status: status.as_u16(), code };
        }
        match root_cause(&error) {
            // Of one object of a bulk delete.
            why if why.contains("AccessDenied") => {
                Self::Answer { status: 403, code: "AccessDenied".to_owned() }
            }
            why if why.contains("redirect") => Self::Answer { status: 301, code: String::new() },
            why => Self::Transport(why),
        }
    }
}

impl Failure {
    /// Only [`ErrorKind::Unavailable`] is retried.
    fn explain(&self) -> (ErrorKind, String) {
        let (status, code) = match self {
            Self::Transport(why) if why.contains("certificate") => {
                return (ErrorKind::Denied, format!("{why}; for a private authority, give --ca-file"));
            }
            Self::Transport(why) => return (ErrorKind::Unavailable, why.clone()),
            Self::Answer { status, code } => (*status, code.as_str()),
        };
        let (kind, meaning) = match (status, code) {
            (_, "NoSuchBucket") => (ErrorKind::NotFound, "the bucket does not exist; create it first"),
            _ if status == 507 || code.contains("Quota") || code.contains("StorageFull") => {
                (ErrorKind::NoSpace, "the bucket or the server is full")
            }
            (_, "RequestTimeTooSkewed") => (ErrorKind::Denied, "this host's clock differs from the server's"),
            (401 | 403, _) => {
                (ErrorKind::Denied, "access is denied; check the access key, its secret and its rights")
            }
            (429, _) | (_, "SlowDown") => (ErrorKind::Unavailable, "the server keeps throttling"),
            (408 | 409 | 500 | 502.., _) | (_, "RequestTimeout" | "IncompleteBody" | "BadDigest") => {
                (ErrorKind::Unavailable, "the server keeps failing; check its log and its free space")
            }
            _ if code.ends_with("Mismatch") => (ErrorKind::Unavailable, "the data keeps arriving damaged"),
            _ => (ErrorKind::Invalid, "the server refuses the request; check the endpoint and the region"),
        };
        (kind, format!("{meaning} ({})", format!("HTTP {status} {code}").trim_end()))
    }
}

fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

fn root_cause(error: &(dyn StdError + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

async fn within<T>(
    limit: Duration,
    step: impl Future<Output = object_store::Result<T>>,
) -> Result<T, Failure> {
    let silent = |_| Failure::Transport(format!("no answer within {} s", limit.as_secs()));
    Ok(timeout(limit, step).await.map_err(silent)??)
}

fn invalid(why: impl Into<String>) -> Error {
    ErrorKind::Invalid.because(why)
}

fn http_client(is_plain: bool, ca: Option<&str>) -> Result<reqwest::Client> {
    // This fails only if the program has chosen a provider already.
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let mut builder =
        reqwest::Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none()).http1_only();
    if let Some(pem) = ca {
        let found = reqwest::Certificate::from_pem_bundle(pem.as_bytes()).ok().filter(|all| !all.is_empty());
        builder =
            builder.tls_certs_only(found.ok_or_else(|| invalid("the CA file has no certificate in PEM"))?);
    } else if is_plain {
        builder = builder.tls_certs_only([]);
    }
    builder.build().map_err(|error| invalid(format!("cannot set up TLS: {}", root_cause(&error))))
}

impl S3 {
    /// `location` is `BUCKET` or `BUCKET/PREFIX`. Sends nothing.
    pub fn new(location: &str, options: &S3Options) -> Result<Self> {
        let is_word = |text: &str| {
            text.starts_with(|first: char| first.is_ascii_alphanumeric())
                && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        };
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let prefix = Path::parse(prefix).ok().filter(|_| is_word(bucket) && is_word(&options.region));
        let prefix =
            prefix.ok_or_else(|| invalid("the bucket, the prefix or the region is not a valid name"))?;
        let url = reqwest::Url::parse(&options.endpoint).ok().filter(|url| {
            matches!(url.scheme(), "http" | "https") && !url.as_str().contains(['@', '?', '#'])
        });
        let url =
            url.ok_or_else(|| invalid("the endpoint must be https://HOST[:PORT] or http://HOST[:PORT]"))?;
        let endpoint = url.as_str().trim_end_matches('/').to_owned();
        let mut builder = AmazonS3Builder::new()
            .with_http_connector(Connector(http_client(url.scheme() == "http", options.ca.as_deref())?))
            .with_endpoint(&endpoint)
            .with_region(&options.region)
            .with_bucket_name(bucket)
            // A bucket with object lock demands a checksum. The signature needs this one anyway.
            .with_checksum_algorithm(Checksum::SHA256)
            // The client would not retry everything that is safe to retry here.
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        if let Credentials::Key { id, secret, session_token } = &options.credentials {
            if ![id]
                .into_iter()
                .chain(session_token)
                .flat_map(|text| text.bytes())
                .all(|byte| byte.is_ascii_graphic())
            {
                return Err(invalid("the access key has a character that no key has"));
            }
            builder = builder.with_access_key_id(id).with_secret_access_key(secret);
            builder = session_token.iter().fold(builder, |builder, token| builder.with_token(token));
        }
        let client = builder.build().map_err(|error| invalid(root_cause(&error)))?;
        let prefix = if prefix.as_ref().is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(Self {
            client,
            endpoint,
            prefix,
            has_answered: AtomicBool::new(false),
            unreadable: Mutex::default(),
        })
    }

    fn path(&self, name: &str) -> Path {
        Path::parse(format!("{}{name}", self.prefix)).expect("the name is ours, or was listed as a path")
    }

    async fn retrying<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        (verb, name): (&str, &str),
        request: impl Fn() -> F,
    ) -> Result<T> {
        let (mut first_failure, mut pause) = (None, PAUSE_MIN);
        loop {
            let result = request().await;
            self.has_answered.fetch_or(!matches!(result, Err(Failure::Transport(_))), Ordering::Relaxed);
            let (kind, why) = match result {
                Ok(done) => return Ok(done),
                Err(failure) => failure.explain(),
            };
            let limit =
                if self.has_answered.load(Ordering::Relaxed) { RETRY_FOR } else { RETRY_FIRST_CONTACT_FOR };
            if kind != ErrorKind::Unavailable
                || first_failure.get_or_insert_with(Instant::now).elapsed() > limit
            {
                return Err(kind.because(format!("cannot {verb} {name} at {}: {why}", self.endpoint)));
            }
            sleep(pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
    }

    async fn get_once(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        let options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
        let found = match within(SILENCE_MAX, self.client.get_opts(&self.path(name), options)).await {
            // A bare 404 may come from a proxy, and says nothing about the object.
            Err(Failure::Answer { status: 404, code }) if code == "NoSuchKey" => return Ok(None),
            Err(Failure::Answer { status: 416, .. }) => return Ok(Some(Bytes::new())),
            found => found?,
        };
        let length = narrow(found.range.end.saturating_sub(found.range.start).min(OBJECT_BYTES_MAX.into()));
        let (mut content, mut body) = (Vec::with_capacity(length), found.into_stream());
        while content.len() <= length
            && let Some(more) = within(SILENCE_MAX, body.try_next()).await?
        {
            content.extend_from_slice(&more);
        }
        if content.len() < length {
            return Err(Failure::Transport("the connection was closed".to_owned()));
        }
        Ok(Some(content.into()))
    }

    async fn serves_other_than(&self, name: &str) -> bool {
        let other = Config::NAMES[usize::from(name == Config::NAMES[0])];
        self.has_answered.load(Ordering::Relaxed) && matches!(self.get_once(other, None).await, Ok(Some(_)))
    }

    async fn list_once(&self, folder: &str, most: usize) -> Result<Vec<Entry>, Failure> {
        let (mut objects, mut entries) = (self.client.list(Some(&self.path(folder))), Vec::new());
        while entries.len() < most
            && let Some(object) = within(SILENCE_MAX, objects.try_next()).await?
        {
            let modified_ms = object.last_modified.timestamp_millis().try_into().unwrap_or(0);
            let name = object.location.as_ref().strip_prefix(&self.prefix);
            entries.extend(name.map(|name| Entry { name: name.to_owned(), bytes: object.size, modified_ms }));
        }
        Ok(entries)
    }

    async fn delete_once(&self, names: &[String]) -> Result<(), Failure> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut results = self.client.delete_stream(stream::iter(paths).boxed());
        loop {
            match within(4 * SILENCE_MAX, results.try_next()).await {
                Ok(None) => return Ok(()),
                // Garage reports an object that is gone already.
                Err(Failure::Transport(why)) if why.contains("NoSuchKey") => {}
                result => drop(result?),
            }
        }
    }
}

impl Store for S3 {
    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> BoxFuture<'a, Result<Option<Bytes>>> {
        Box::pin(async move {
            let get = || self.get_once(name, range.clone());
            let unreadable = || self.unreadable.lock().unwrap_or_else(PoisonError::into_inner);
            if !unreadable().contains(name) {
                match self.retrying(("read", name), get).await {
                    // MinIO fails or cuts every download of an object that has rotted on its disk.
                    Err(error)
                        if error.kind == ErrorKind::Unavailable && self.serves_other_than(name).await => {}
                    result => return result,
                }
            }
            get().await.map_err(|failure| {
                unreadable().insert(name.to_owned());
                ErrorKind::Damaged
                    .because(format!("the server cannot deliver {name}: {}", failure.explain().1))
            })
        })
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let limit = SILENCE_MAX + Duration::from_secs(content.len() as u64 / UPLOAD_BYTES_PER_SECOND_MIN);
            let path = self.path(name);
            let put =
                || within(limit, self.client.put_opts(&path, content.clone().into(), PutOptions::default()));
            self.retrying(("write", name), put).await.map(drop)
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<Entry>>> {
        Box::pin(self.retrying(("list", folder), || self.list_once(folder, usize::MAX)))
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for some in names.chunks(DELETES_PER_REQUEST) {
                self.retrying(("delete", &some[0]), || self.delete_once(some)).await?;
            }
            Ok(())
        })
    }

    fn is_empty(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async {
            Ok(self.retrying(("list", "the bucket"), || self.list_once("", 1)).await?.is_empty())
        })
    }
}
