//! The error type, and the stable code of every cause.

use std::io::ErrorKind;

use csnap_client::{OperatorError, RequestError};
use csnap_pool::term::PoolError;
use csnap_proto::NameError;
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::owner::Obstacle;
use csnap_storage::StorageError;

use crate::consent::Loss;

/// The result of every operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The kind of an error. These are the codes of `csnap --json`, and none is ever renamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[strum(serialize_all = "snake_case")]
pub enum Code {
    /// A command line is wrong. This crate never returns it.
    Usage,
    /// An argument is not acceptable.
    Invalid,
    /// A volume, snapshot, node or file does not exist.
    NotFound,
    /// The name is taken.
    Exists,
    /// The object is in use, or something depends on it.
    Busy,
    /// The pool or a file system is full.
    NoSpace,
    /// The user or the certificate lacks permission.
    Denied,
    /// A guest did not finish its writes in time.
    TimedOut,
    /// An agent, the server or the storage does not answer.
    Unavailable,
    /// Reading or writing failed.
    Io,
    /// Data or a stream is corrupt.
    Damaged,
    /// Anything else.
    Failed,
    /// The operation would cause the [`Error::losses`], and has no [`Consent`](crate::consent::Consent).
    NeedsConsent,
}

impl Code {
    /// As `--json` prints it, such as `not_found`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The cause of an error, where its [`Code`] leaves several open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// The server says that the volume or snapshot does not exist. A missing file or pool has the same code, but not this reason.
    Absent,
    /// The volume belongs to a guest. See `Volume::owners`.
    Owned,
    /// A tool has the volume attached.
    Attached,
    /// The volume is attached for live migration, or was a few seconds ago.
    SharedUse,
    /// The storage refuses this process for good, because its node was lost. Only a new process can use the pool.
    Fenced,
    /// The operation was a [dry run](crate::consent::Consent::DryRun), and found no other reason to fail.
    DryRun,
}

/// A failure: a code for programs, and one line for people that says what failed, why, and what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    code: Code,
    message: String,
    reason: Option<Reason>,
    losses: Vec<Loss>,
}

impl Error {
    /// For a front end that reports its own errors in the same way.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), reason: None, losses: Vec::new() }
    }

    #[doc(hidden)]
    pub fn needs_consent(message: String, losses: Vec<Loss>) -> Self {
        Self { losses, ..Self::new(Code::NeedsConsent, message) }
    }

    #[doc(hidden)]
    pub fn with_losses(self, losses: Vec<Loss>) -> Self {
        Self { losses, ..self }
    }

    #[doc(hidden)]
    pub fn dry_run(losses: Vec<Loss>) -> Self {
        let message = "nothing was changed, because this is a dry run";
        Self { reason: Some(Reason::DryRun), ..Self::needs_consent(message.to_owned(), losses) }
    }

    #[doc(hidden)]
    pub fn no_such_snapshot(name: impl std::fmt::Display) -> Self {
        Self {
            reason: Some(Reason::Absent),
            ..Self::new(Code::NotFound, format!("{name} does not exist; see csnap snapshot list"))
        }
    }

    #[doc(hidden)]
    pub fn refused(refusal: Refusal, obstacle: Option<Obstacle>) -> Self {
        let reason = match obstacle {
            Some(Obstacle::Owned) => Some(Reason::Owned),
            Some(Obstacle::SharedUse) => Some(Reason::SharedUse),
            Some(Obstacle::Attached | Obstacle::Fencing) => Some(Reason::Attached),
            None => reason_of_cause(&refusal),
        };
        Self { reason, ..Self::new(code_of_cause(&refusal).unwrap_or(Code::Failed), refusal.reason) }
    }

    /// The cause, if it is one that programs can act on.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        self.reason
    }

    /// What the operation would have destroyed, stopped or overridden. The code is then [`Code::NeedsConsent`], or
    /// [`Code::Busy`] for the delete of a snapshot that is being read.
    #[must_use]
    pub fn losses(&self) -> &[Loss] {
        &self.losses
    }

    /// The kind of error. The message may change between releases, but the code does not.
    #[must_use]
    pub fn code(&self) -> Code {
        self.code
    }
}

impl From<NameError> for Error {
    fn from(error: NameError) -> Self {
        Self::new(Code::Invalid, error.to_string())
    }
}

#[doc(hidden)]
impl From<anyhow::Error> for Error {
    fn from(error: anyhow::Error) -> Self {
        let losses =
            error.chain().find_map(|cause| cause.downcast_ref::<Self>()).map(|inner| inner.losses.clone());
        Self {
            code: code_of(&error),
            message: one_line(&error),
            reason: reason_of(&error),
            losses: losses.unwrap_or_default(),
        }
    }
}

/// As `anyhow::bail!`, with a [`Code`].
#[doc(hidden)]
#[macro_export]
macro_rules! __fail {
    ($code:ident, $($message:tt)+) => {
        return Err($crate::Error::new($crate::Code::$code, format!($($message)+)).into())
    };
}

pub use __fail as fail;

/// An error and its causes.
#[doc(hidden)]
pub fn one_line(error: &anyhow::Error) -> String {
    format!("{error:#}").split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The code of the outermost cause that has one.
#[doc(hidden)]
pub fn code_of(error: &anyhow::Error) -> Code {
    error.chain().find_map(code_of_cause).unwrap_or(Code::Failed)
}

pub fn reason_of(error: &anyhow::Error) -> Option<Reason> {
    error
        .chain()
        .find_map(reason_of_cause)
        .or_else(|| csnap_storage::fenced::by_storage().then_some(Reason::Fenced))
}

fn reason_of_cause(cause: &(dyn std::error::Error + 'static)) -> Option<Reason> {
    let refusal: &Refusal = match (cause.downcast_ref(), cause.downcast_ref(), cause.downcast_ref()) {
        (Some(Error { reason, .. }), ..) => return *reason,
        (_, Some(OperatorError::Refused(refusal)), _) | (.., Some(RequestError::Refused(refusal))) => refusal,
        _ => cause.downcast_ref()?,
    };
    matches!(refusal.kind, RefusalKind::NotFound | RefusalKind::Gone).then_some(Reason::Absent)
}

fn code_of_cause(cause: &(dyn std::error::Error + 'static)) -> Option<Code> {
    if let Some(Error { code, .. }) = cause.downcast_ref() {
        return Some(*code);
    }
    if let Some(error) = cause.downcast_ref::<csnap_backup::Error>() {
        use csnap_backup::ErrorKind as Kind;
        return Some(match error.kind {
            Kind::Invalid => Code::Invalid,
            Kind::NotFound => Code::NotFound,
            Kind::Exists => Code::Exists,
            Kind::Denied => Code::Denied,
            Kind::NoSpace => Code::NoSpace,
            Kind::Unavailable => Code::Unavailable,
            Kind::Damaged => Code::Damaged,
            Kind::Overtaken => Code::Busy,
            _ => Code::Io,
        });
    }
    if let Some(Refusal { kind, .. }) = cause.downcast_ref() {
        return Some(match kind {
            RefusalKind::NotFound | RefusalKind::Gone => Code::NotFound,
            RefusalKind::Exists => Code::Exists,
            RefusalKind::Busy | RefusalKind::Later => Code::Busy,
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
        (_, Some(RequestError::Media(_) | RequestError::Process(_)), ..) | (.., Some(_)) => Some(Code::Io),
        _ => None,
    }
}

/// `None` in place of a [`Code::NotFound`] error, if `may_be_missing`.
pub fn unless_missing<T>(result: anyhow::Result<T>, may_be_missing: bool) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if may_be_missing && code_of(&error) == Code::NotFound => Ok(None),
        result => result.map(Some),
    }
}
