//! Reads of claims.

use serde::{Deserialize, Serialize};

use super::{Outcome, Token};

/// A read of one resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Get {
    /// The client that made the call.
    pub client: String,
    /// The resource that was read.
    pub resource: String,
    /// The time just before the call was sent.
    pub invoked_ns: u64,
    /// The time just after the response arrived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_ns: Option<u64>,
    /// The outcome, with the state of the resource on success.
    pub outcome: Outcome<GetResult>,
}

/// The state of one resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetResult {
    /// The lease's token. Absent if the resource is free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Token>,
    /// The remaining validity of the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_for_ms: Option<u64>,
    /// The revision of the read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A read of one page of resources.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct List {
    /// The client that made the call.
    pub client: String,
    /// The prefix of the listed resources.
    pub prefix: String,
    /// The page begins after this name. Empty for the first page.
    #[serde(default)]
    pub after: String,
    /// The time just before the call was sent.
    pub invoked_ns: u64,
    /// The time just after the response arrived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_ns: Option<u64>,
    /// The outcome, with one page of resources on success.
    pub outcome: Outcome<ListResult>,
}

/// The response to a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListResult {
    /// The held resources, in byte order of their names.
    pub resources: Vec<HeldResource>,
    /// Whether more pages follow.
    pub more: bool,
    /// The revision of the read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A held resource on a page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HeldResource {
    /// The name of the resource.
    pub resource: String,
    /// The token of its lease.
    pub token: Token,
}
