//! An S3 bucket as an object store.
//!
//! The client contacts only the endpoint, or the proxy that it is given. It follows no redirect, and reads no environment variable or profile.

mod answers;
mod failure;
mod http;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, PutMode, RetryConfig, UpdateVersion};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use self::answers::{BadAnswer, Checked, is_markup};
use self::failure::{Failure, root_cause};
use crate::format::{Config, OBJECT_BYTES_MAX, narrow};
use crate::outside::read_and_replace;
use crate::{Change, Entry, Error, ErrorKind, Result, Store};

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
#[derive(Clone, Serialize, Deserialize, derive_more::Debug)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Credentials {
    /// An access key.
    Key {
        /// As in `AWS_ACCESS_KEY_ID`.
        #[debug(skip)]
        id: String,
        /// As in `AWS_SECRET_ACCESS_KEY`.
        #[debug(skip)]
        secret: String,
        /// As in `AWS_SESSION_TOKEN`.
        #[debug(skip)]
        session_token: Option<String>,
    },
    /// The role of this EC2 instance, from its metadata service.
    InstanceRole,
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
    /// An HTTP proxy, such as `http://proxy:3128`.
    #[serde(default)]
    pub proxy: Option<String>,
    /// The bucket is named in the host, as `BUCKET.HOST`, and not in the path.
    #[serde(default)]
    pub virtual_host: bool,
}

impl S3Options {
    /// With the default region, and the system's certificates.
    pub fn new(endpoint: impl Into<String>, credentials: Credentials) -> Self {
        Self {
            endpoint: endpoint.into(),
            region: "us-east-1".to_owned(),
            ca: None,
            credentials,
            proxy: None,
            virtual_host: false,
        }
    }
}

/// See the module.
pub struct S3 {
    client: AmazonS3,
    /// For servers without `DeleteObjects`.
    deletes_singly: AmazonS3,
    lacks_bulk_delete: AtomicBool,
    /// Some servers ignore the condition of a write.
    updating: tokio::sync::Mutex<()>,
    endpoint: String,
    /// Empty, or ends with a slash.
    prefix: String,
    has_answered: AtomicBool,
    /// Objects that have used up their retries.
    unreadable: Mutex<BTreeSet<String>>,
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
        let mut url =
            url.ok_or_else(|| invalid("the endpoint must be https://HOST[:PORT] or http://HOST[:PORT]"))?;
        if options.virtual_host {
            let host = url.domain().map(|host| format!("{bucket}.{host}"));
            host.and_then(|host| url.set_host(Some(&host)).ok()).ok_or_else(|| {
                invalid("with --virtual-host, the endpoint needs a host name, and not an address")
            })?;
        }
        let endpoint = url.as_str().trim_end_matches('/').to_owned();
        let mut builder = AmazonS3Builder::new()
            .with_http_connector(Checked(http::client(&url, options)?))
            .with_virtual_hosted_style_request(options.virtual_host)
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
        let build = |singly| {
            builder
                .clone()
                .with_disable_bulk_delete(singly)
                .build()
                .map_err(|error| invalid(root_cause(&error)))
        };
        let prefix = if prefix.as_ref().is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(Self {
            client: build(false)?,
            deletes_singly: build(true)?,
            lacks_bulk_delete: AtomicBool::new(false),
            updating: tokio::sync::Mutex::default(),
            endpoint: if options.proxy.is_some() {
                format!("{endpoint} through the proxy")
            } else {
                endpoint
            },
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
        Ok(self.get_tagged(name, range).await?.map(|(content, _)| content))
    }

    /// Also returns the object's entity tag.
    async fn get_tagged(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<(Bytes, Option<String>)>, Failure> {
        let options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
        let found = match within(SILENCE_MAX, self.client.get_opts(&self.path(name), options)).await {
            // A bare 404 may come from a proxy, and says nothing about the object.
            Err(Failure::Answer { status: 404, code }) if code == "NoSuchKey" => return Ok(None),
            Err(Failure::Answer { status: 416, .. }) => return Ok(Some((Bytes::new(), None))),
            found => found?,
        };
        let length = narrow(found.range.end.saturating_sub(found.range.start).min(OBJECT_BYTES_MAX.into()));
        let e_tag = found.meta.e_tag.clone();
        let (mut content, mut body) = (Vec::with_capacity(length), found.into_stream());
        while content.len() <= length
            && let Some(more) = within(SILENCE_MAX, body.try_next()).await?
        {
            content.extend_from_slice(&more);
        }
        if content.len() < length {
            return Err(Failure::Transport("the connection was closed".to_owned()));
        }
        if is_markup(&content) {
            return Err(Failure::Transport(BadAnswer::NotS3.to_string()));
        }
        Ok(Some((content.into(), e_tag)))
    }

    async fn put_once(&self, name: &str, content: Bytes, mode: PutMode) -> Result<(), Failure> {
        let limit = SILENCE_MAX + Duration::from_secs(content.len() as u64 / UPLOAD_BYTES_PER_SECOND_MIN);
        within(limit, self.client.put_opts(&self.path(name), content.into(), mode.into())).await.map(drop)
    }

    /// A conditional write. If that is refused although the object has not changed, the server has no such writes.
    async fn update_once(&self, name: &str, change: &Change<'_>) -> Result<(), Failure> {
        let (mut last, mut refusals) = (None, 0);
        loop {
            let old = self.get_tagged(name, None).await?;
            let Some(new) = change(old.clone().map(|(content, _)| content)) else { return Ok(()) };
            if last != old {
                refusals = 0;
            }
            let matching =
                |e_tag: &str| PutMode::Update(UpdateVersion { e_tag: Some(e_tag.to_owned()), version: None });
            let mode = match (&old, refusals) {
                (None, 0) => PutMode::Create,
                (Some((_, Some(e_tag))), 0) => matching(e_tag),
                // Ceph's gateway compares the tag without its quotes.
                (Some((_, Some(e_tag))), 1) => matching(e_tag.trim_matches('"')),
                _ => return self.put_once(name, new, PutMode::Overwrite).await,
            };
            match self.put_once(name, new, mode).await {
                Err(failure)
                    if failure.may_lack_feature()
                        || matches!(failure, Failure::Answer { status: 304 | 412, .. }) =>
                {
                    (last, refusals) = (old, refusals + 1)
                }
                result => return result,
            }
        }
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
        if !self.lacks_bulk_delete.load(Ordering::Relaxed) {
            match self.delete_with(&self.client, names).await {
                Err(failure) if failure.may_lack_feature() => {
                    self.lacks_bulk_delete.store(true, Ordering::Relaxed)
                }
                result => return result,
            }
        }
        self.delete_with(&self.deletes_singly, names).await
    }

    async fn delete_with(&self, client: &AmazonS3, names: &[String]) -> Result<(), Failure> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut results = client.delete_stream(stream::iter(paths).boxed());
        loop {
            match within(4 * SILENCE_MAX, results.try_next()).await {
                Ok(None) => return Ok(()),
                // Garage reports an object that is gone already.
                Err(Failure::Transport(why) | Failure::Answer { code: why, .. })
                    if why.contains("NoSuchKey") => {}
                result => drop(result?),
            }
        }
    }
}

impl Store for S3 {
    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> BoxFuture<'a, Result<Option<Bytes>>> {
        Box::pin(async move {
            let get = || self.get_once(name, range.clone());
            let unreadable = || self.unreadable.lock();
            if !unreadable().contains(name) {
                match self.retrying(("read", name), get).await {
                    // MinIO fails or cuts every download of an object that has rotted on its disk.
                    Err(error)
                        if error.kind == ErrorKind::Unavailable && self.serves_other_than(name).await => {}
                    result => return result,
                }
            }
            unreadable().remove(name);
            get().await.map_err(|failure| {
                unreadable().insert(name.to_owned());
                ErrorKind::Damaged
                    .because(format!("the server cannot deliver {name}: {}", failure.explain().1))
            })
        })
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<()>> {
        Box::pin(
            self.retrying(("write", name), move || self.put_once(name, content.clone(), PutMode::Overwrite)),
        )
    }

    fn update<'a>(&'a self, name: &'a str, change: &'a Change<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let _alone = self.updating.lock().await;
            if self.unreadable.lock().remove(name) {
                return read_and_replace(self, name, change).await;
            }
            self.retrying(("write", name), || self.update_once(name, change)).await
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
