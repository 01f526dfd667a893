//! The facts of a refusal for a limit.

use alloc::borrow::Cow;

/// Which limit a request has reached. It travels as one fact for each field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} reached the limit of {limit} {unit} (`{name}`)",
    if *.per_caller { "this client has" } else { "all clients together have" }
)]
pub struct LimitReached {
    /// The name of the limit. If the limit is a setting, this is also its config key.
    pub name: Cow<'static, str>,
    /// The value that was reached. For one caller, this can be half of the setting.
    pub limit: u64,
    /// What is counted, in the plural.
    pub unit: Cow<'static, str>,
    /// Whether only this caller is at its limit, so that others are still served.
    pub per_caller: bool,
}
