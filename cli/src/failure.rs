//! The stable codes that errors have under `--json`.

use std::fmt;
use std::io::ErrorKind;

use csnap_client::{OperatorError, RequestError};
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_server::term::PoolError;
use csnap_storage::StorageError;
use serde::Serialize;

/// Scripts branch on these, so none is ever renamed. `reference/template.txt` describes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Code {
    Usage,
    Invalid,
    NotFound,
    Exists,
    Busy,
    NoSpace,
    Denied,
    TimedOut,
    Unavailable,
    Io,
    Damaged,
    Failed,
}

/// An error of the command line's own.
#[derive(Debug)]
pub(crate) struct Failure(pub(crate) Code, pub(crate) String);

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.1)
    }
}

impl std::error::Error for Failure {}

/// As `anyhow::bail!`, with a [`Code`].
macro_rules! fail {
    ($code:ident, $($message:tt)+) => {
        return Err($crate::failure::Failure($crate::failure::Code::$code, format!($($message)+)).into())
    };
}

pub(crate) use fail;

/// The code of the outermost cause that has one.
pub(crate) fn code_of(error: &anyhow::Error) -> Code {
    error.chain().find_map(code_of_cause).unwrap_or(Code::Failed)
}

fn code_of_cause(cause: &(dyn std::error::Error + 'static)) -> Option<Code> {
    if let Some(Failure(code, _)) = cause.downcast_ref() {
        return Some(*code);
    }
    if let Some(Refusal { kind, .. }) = cause.downcast_ref() {
        return Some(match kind {
            RefusalKind::NotFound | RefusalKind::Gone => Code::NotFound,
            RefusalKind::Exists => Code::Exists,
            RefusalKind::Busy => Code::Busy,
            RefusalKind::NoSpace => Code::NoSpace,
            RefusalKind::Invalid => Code::Invalid,
            RefusalKind::TimedOut => Code::TimedOut,
            RefusalKind::Denied => Code::Denied,
            RefusalKind::Media => Code::Io,
        });
    }
    if let Some(error) = cause.downcast_ref::<std::io::Error>() {
        return Some(match error.kind() {
            ErrorKind::NotFound => Code::NotFound,
            ErrorKind::AlreadyExists => Code::Exists,
            ErrorKind::ResourceBusy => Code::Busy,
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Code::NoSpace,
            ErrorKind::PermissionDenied => Code::Denied,
            ErrorKind::ConnectionRefused => Code::Unavailable,
            _ => Code::Io,
        });
    }
    match (cause.downcast_ref(), cause.downcast_ref(), cause.downcast_ref(), cause.downcast_ref()) {
        (Some(OperatorError::Refused(refusal)), ..) | (_, Some(RequestError::Refused(refusal)), ..) => {
            code_of_cause(refusal)
        }
        (Some(OperatorError::Local(error)), ..) => code_of_cause(error),
        (_, _, Some(PoolError::Storage(error)), _) => code_of_cause(error),
        (_, Some(RequestError::NoSpace), ..) | (.., Some(StorageError::NoSpace { .. })) => {
            Some(Code::NoSpace)
        }
        (_, Some(RequestError::ReadOnly | RequestError::Invalid(_)), ..) => Some(Code::Invalid),
        (_, _, Some(PoolError::Exists | PoolError::NotEmpty(_)), _) => Some(Code::Exists),
        (_, _, Some(PoolError::NotAPool), _) | (.., Some(StorageError::NotFound { .. })) => {
            Some(Code::NotFound)
        }
        (_, Some(RequestError::Media(_)), ..) | (.., Some(_)) => Some(Code::Io),
        _ => None,
    }
}

/// `None` in place of an error with this code, if `is_tolerated`.
pub(crate) fn tolerate<T>(
    result: anyhow::Result<T>,
    code: Code,
    is_tolerated: bool,
) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if is_tolerated && code_of(&error) == code => Ok(None),
        result => result.map(Some),
    }
}
