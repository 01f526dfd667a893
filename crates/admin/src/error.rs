//! [`Error`], the error of every operation of this crate.

use leasehold_types::{StoreRefusal, exit_code};

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A request was refused, or got no definite response.
    #[error(transparent)]
    Request(leasehold_client::Error),
    /// A server did not respond, or its response was unusable. The text says why.
    #[error("{0}")]
    NoAnswer(String),
    /// The TLS handshake with one server failed.
    #[error("{problem}: {remedy}")]
    Tls {
        /// What is wrong.
        problem: &'static str,
        /// The suggested fix.
        remedy: &'static str,
    },
    /// The server is not a lease node, but for example a store.
    #[error("not a lease node")]
    WrongService,
    /// An operation made no progress within the request timeout. A retry resumes it.
    #[error("{0}")]
    NoProgress(String),
    /// The arguments conflict with the state of the servers. The text says what to do.
    #[error("{0}")]
    Usage(String),
    /// A store's status forbids the operation, so nothing was changed. The text says what to do.
    #[error("{1}")]
    StoreRefused(Box<StoreRefusal>, String),
    /// An operation failed for another reason. The text says what to do.
    #[error("{0}")]
    Failed(String),
}

impl Error {
    /// The stable name of the error, and the CLI's exit code for it.
    pub fn reason_and_exit_code(&self) -> (&'static str, u8) {
        match self {
            Self::Request(error) => (error.reason(), error.exit_code()),
            Self::NoAnswer(_) | Self::Tls { .. } => ("NO_ANSWER", exit_code::UNAVAILABLE),
            Self::WrongService => ("WRONG_SERVER", exit_code::OTHER),
            Self::NoProgress(_) => ("NO_PROGRESS", exit_code::UNAVAILABLE),
            Self::Usage(_) => ("USAGE", exit_code::USAGE),
            Self::StoreRefused(why, _) => Self::from((**why).clone()).reason_and_exit_code(),
            Self::Failed(_) => ("FAILED", exit_code::OTHER),
        }
    }

    /// Whether a server has responded, but does not serve this client.
    pub(crate) const fn is_denial(&self) -> bool {
        matches!(self, Self::Request(leasehold_client::Error::Denied(_))) || self.is_lapse()
    }

    /// Whether the client's token from an issuer has expired, or cannot be verified now.
    pub const fn is_lapse(&self) -> bool {
        matches!(self, Self::Request(leasehold_client::Error::Fault(fault)) if fault.is_lapse())
    }
}

impl<E: Into<leasehold_client::Error>> From<E> for Error {
    fn from(error: E) -> Self {
        Self::Request(error.into())
    }
}
