//! Checks the answers that claim success. `object_store` would take an error, a proxy's page or half a listing for a whole listing.

use async_trait::async_trait;
use futures_util::TryStreamExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The limit of a listing's page or an error. A page of a thousand of the longest keys has 2 MiB.
const ANSWER_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Debug)]
pub(super) struct Checked(pub(super) reqwest::Client);

#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum BadAnswer {
    #[error("the answer is not that of an S3 server; check the endpoint, and any proxy before it")]
    NotS3,
    #[error("the server's listing is incomplete")]
    Incomplete,
    #[error("the server cannot continue a listing; it must support ListObjectsV2")]
    NoContinuation,
}

/// By its root element.
#[derive(Deserialize)]
enum Document {
    #[serde(alias = "ListBucketV2Result", alias = "ListObjectsV2Result")]
    ListBucketResult(Page),
    DeleteResult {},
    Error {},
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    is_truncated: bool,
    #[serde(default)]
    next_continuation_token: String,
    #[serde(default)]
    key_count: usize,
    #[serde(default)]
    contents: Vec<IgnoredAny>,
}

/// Whether the answer to a listing or to a change reports success.
fn is_success(method: &Method, body: &[u8]) -> Result<bool, BadAnswer> {
    match (method, quick_xml::de::from_reader(body)) {
        (_, Ok(Document::Error {})) => Ok(false),
        (&Method::GET, Ok(Document::ListBucketResult(page))) => match page {
            _ if page.key_count > page.contents.len() => Err(BadAnswer::Incomplete),
            _ if page.is_truncated && page.next_continuation_token.is_empty() => {
                Err(BadAnswer::NoContinuation)
            }
            _ => Ok(true),
        },
        (&Method::POST, Ok(Document::DeleteResult {})) => Ok(true),
        (&Method::PUT | &Method::DELETE, _) if !is_markup(body) => Ok(true),
        _ => Err(BadAnswer::NotS3),
    }
}

/// No object of a repository begins like this: as a blob's length, four such bytes exceed the limit.
pub(super) fn is_markup(body: &[u8]) -> bool {
    let text = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body).trim_ascii_start();
    text.get(..5).is_some_and(|start| {
        ["<?xml", "<erro", "<!doc", "<html"].iter().any(|tag| start.eq_ignore_ascii_case(tag.as_bytes()))
    })
}

#[async_trait]
impl HttpService for Checked {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (method, has_query) = (request.method().clone(), request.uri().query().is_some());
        let response = self.0.call(request).await?;
        let is_refusal = !response.status().is_success();
        if !is_refusal && method == Method::GET && !has_query {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        let (mut pieces, mut body) = (body.bytes_stream(), Vec::new());
        while let Some(piece) = pieces.try_next().await? {
            body.extend_from_slice(&piece);
            if body.len() > ANSWER_BYTES_MAX {
                return Err(HttpError::new(HttpErrorKind::Decode, BadAnswer::NotS3));
            }
        }
        if !is_refusal
            && !is_success(&method, &body).map_err(|why| HttpError::new(HttpErrorKind::Decode, why))?
        {
            head.status = StatusCode::INTERNAL_SERVER_ERROR;
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

impl HttpConnector for Checked {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_listing_is_a_listing() {
        let check = |body: &str| is_success(&Method::GET, body.as_bytes());
        let page = |is_truncated: bool, count: u32| {
            format!(
                "<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated><KeyCount>{count}</KeyCount><Contents><Key>a</Key></Contents></ListBucketResult>"
            )
        };
        let whole = page(false, 1);
        assert_eq!(check(&whole), Ok(true));
        (0..whole.len()).for_each(|cut| assert_eq!(check(&whole[..cut]), Err(BadAnswer::NotS3), "{cut}"));
        assert_eq!(check(&page(false, 2)), Err(BadAnswer::Incomplete));
        assert_eq!(check(&page(true, 1)), Err(BadAnswer::NoContinuation));
        assert_eq!(check("<?xml version=\"1.0\"?><Error><Code>InternalError</Code></Error>"), Ok(false));
        assert_eq!(check("<html><body>Sign in</body></html>"), Err(BadAnswer::NotS3));
    }
}
