//! The error type of a benchmark run.

/// Why a benchmark run failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The workload cannot run with these settings.
    #[error("{flag}: {why}")]
    Setting {
        /// The flag that must be changed.
        flag: &'static str,
        /// What is wrong with its value.
        why: String,
    },
    /// No server responded, or no operation succeeded.
    #[error("{0}")]
    Unavailable(String),
    /// A local error, not caused by the servers.
    #[error("{0}")]
    Other(String),
}

impl Error {
    pub(crate) fn unavailable(why: impl std::fmt::Display) -> Self {
        Self::Unavailable(why.to_string())
    }
}
