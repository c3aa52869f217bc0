//! Failures, with the gRPC codes that CSI prescribes.

use tonic::Code;

pub(crate) type Result<T> = std::result::Result<T, Error>;

#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) code: Code,
    pub(crate) message: String,
    /// The storage refuses this process for good, because its node was lost for a while.
    pub(crate) needs_restart: bool,
}

impl Error {
    pub(crate) fn new(code: Code, message: String) -> Self {
        Self { code, message, needs_restart: false }
    }

    /// For an error that happened in the device service or the exporter.
    pub(crate) fn relayed(error: csnap::Error) -> Self {
        Self { needs_restart: false, ..error.into() }
    }
}

macro_rules! fail {
    ($code:ident, $($message:tt)+) => {
        return Err($crate::error::Error::new(tonic::Code::$code, format!($($message)+)))
    };
}

pub(crate) use fail;

impl From<csnap::Error> for Error {
    fn from(error: csnap::Error) -> Self {
        let code = match error.code() {
            csnap::Code::Invalid => Code::InvalidArgument,
            csnap::Code::NotFound => Code::NotFound,
            // Each create looks first, so another controller was faster. The repeated call compares the two.
            csnap::Code::Exists => Code::Aborted,
            csnap::Code::Busy | csnap::Code::NeedsConsent => Code::FailedPrecondition,
            csnap::Code::NoSpace => Code::ResourceExhausted,
            csnap::Code::Denied => Code::PermissionDenied,
            // Kubernetes takes other codes for proof that nothing was done, and would not clean up.
            _ => Code::Unavailable,
        };
        Self {
            code,
            needs_restart: error.reason() == Some(csnap::Reason::Fenced),
            message: error.to_string(),
        }
    }
}

/// `None` for a volume or snapshot that does not exist.
pub(crate) fn found<T>(result: csnap::Result<T>) -> Result<Option<T>> {
    match result {
        // A pool that this container cannot see has the same code, and is no reason to report a delete as done.
        Err(error) if error.reason() == Some(csnap::Reason::Absent) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// For `map_err`, on an operation on a file of this node.
pub(crate) fn io(action: &str, path: impl AsRef<std::path::Path>) -> impl FnOnce(std::io::Error) -> Error {
    move |error| Error::new(Code::Internal, format!("cannot {action} {}: {error}", path.as_ref().display()))
}
