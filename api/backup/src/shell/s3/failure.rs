//! Why a request has failed, whether it is retried, and the cure.

use std::error::Error as StdError;

use object_store::RetryError;

use super::answers::BadAnswer;
use crate::ErrorKind;

/// MinIO reports a disk that fills up during a request as an internal error. Backblaze B2 reports its storage cap as denied access.
const FULL_MESSAGES: [&str; 2] = ["no space left on device", "storage cap exceeded"];

/// Why one request failed. The server's own text is left out, because it may repeat a key.
pub(super) enum Failure {
    Answer { status: u16, code: String },
    Transport(String),
    Unsupported(String),
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        let answer = causes(&error).find_map(|cause| cause.downcast_ref::<RetryError>());
        if let Some((answer, status)) = answer.and_then(|answer| Some((answer, answer.status()?))) {
            if answer.body().is_some_and(|body| FULL_MESSAGES.iter().any(|message| body.contains(message))) {
                return Self::Answer { status: status.as_u16(), code: "StorageFull".to_owned() };
            }
            let code = answer.body().and_then(|body| body.split_once("<Code>")).unwrap_or_default().1;
            let code = code.chars().take_while(char::is_ascii_alphanumeric).take(64).collect();
            return Self::Answer { status: status.as_u16(), code };
        }
        match root_cause(&error) {
            why if causes(&error).any(|cause| cause.downcast_ref() == Some(&BadAnswer::NoContinuation)) => {
                Self::Unsupported(why)
            }
            why if why.contains("proxy auth") => Self::Answer { status: 407, code: String::new() },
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
    /// Whether the server may lack a feature that the request used.
    pub(super) fn may_lack_feature(&self) -> bool {
        matches!(self, Self::Answer { status: 400 | 404 | 405 | 501, .. })
            && self.explain().0 == ErrorKind::Invalid
    }

    /// Only [`ErrorKind::Unavailable`] is retried.
    pub(super) fn explain(&self) -> (ErrorKind, String) {
        let (status, code) = match self {
            Self::Transport(why) if why.contains("certificate") => {
                let why = if why.contains("CaUsedAsEndEntity") || why.contains("UnknownIssuer") {
                    "the server's certificate is not trusted"
                } else {
                    why
                };
                return (
                    ErrorKind::Denied,
                    format!("{why}; for a private authority or a self-signed certificate, give --ca-file"),
                );
            }
            Self::Transport(why) => return (ErrorKind::Unavailable, why.clone()),
            Self::Unsupported(why) => return (ErrorKind::Invalid, why.clone()),
            Self::Answer { status, code } => (*status, code.as_str()),
        };
        let (kind, meaning) = match (status, code) {
            (_, "NoSuchBucket") => (ErrorKind::NotFound, "the bucket does not exist; create it first"),
            _ if status == 507 || code.contains("Quota") || code.contains("StorageFull") => (
                ErrorKind::NoSpace,
                "the bucket or the server is full; add space, or run csnap repo forget and csnap repo prune",
            ),
            (_, "RequestTimeTooSkewed") => (ErrorKind::Denied, "this host's clock differs from the server's"),
            (_, "ExpiredToken" | "TokenRefreshRequired" | "InvalidToken" | "InvalidTokenId") => (
                ErrorKind::Denied,
                "the session token has expired or is invalid; run csnap repo add with a new one, or with a permanent key",
            ),
            (_, "InvalidObjectState") => (
                ErrorKind::Denied,
                "the object is archived; restore it from that storage class, and remove the bucket's lifecycle rule",
            ),
            (_, "AccountProblem" | "AllAccessDisabled" | "NotSignedUp" | "UserSuspended") => {
                (ErrorKind::Denied, "the account is disabled; ask the provider")
            }
            (_, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException") => {
                (ErrorKind::Invalid, "the bucket is in another region; check --region")
            }
            (_, "SecondLevelDomainForbidden" | "PathStyleDomainForbidden") => {
                (ErrorKind::Invalid, "the server wants the bucket in the host name; give --virtual-host")
            }
            (..500, "KMS") => (
                ErrorKind::Denied,
                "the server cannot use the bucket's encryption key; check that key in its KMS",
            ),
            (407, _) => (
                ErrorKind::Denied,
                "the proxy refuses the request; check the user and the password in --proxy",
            ),
            (413, _) | (_, "EntityTooLarge") => {
                (ErrorKind::Invalid, "the server or a proxy limits uploads; allow 256 MiB")
            }
            (401 | 403, _) | (_, "AccessDenied" | "InvalidAccessKeyId" | "SignatureDoesNotMatch") => {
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

pub(super) fn root_cause(error: &(dyn StdError + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}
