//! [`UnknownError`]: an error that a newer server has added.

use alloc::collections::BTreeMap;
use alloc::string::String;

use crate::table::Codes;

/// An error that this version cannot parse, as the server sent it. Its reason is new, or its
/// metadata has a new value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {message}{}", .codes.reason,
        if .codes.surely_not_applied { "" } else { "; the request may have taken effect" })]
pub struct UnknownError {
    /// The server's reason and status.
    #[doc(hidden)]
    pub codes: Codes,
    /// The server's message.
    pub message: String,
    /// The values in the message, by name.
    pub metadata: BTreeMap<String, String>,
}
