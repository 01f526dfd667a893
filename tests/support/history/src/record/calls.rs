//! Calls that change claims.

use serde::{Deserialize, Serialize};

use super::{ClaimOptions, Outcome, Token};

/// A call to claim a resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Acquire {
    /// The client that made the call.
    pub client: String,
    /// The claim's request id. Lines with the same id are retries of one request.
    pub request_id: String,
    /// The requested resource.
    pub resource: String,
    /// Maximum time to wait in the queue, in milliseconds. With 0, the claim does not wait.
    #[serde(default)]
    pub wait_ms: u64,
    /// The kind of the claim, its slot and its lock-delay.
    #[serde(default, skip_serializing_if = "ClaimOptions::is_default")]
    pub terms: ClaimOptions,
    /// Whether a client library may have sent several messages for this line.
    #[serde(default)]
    pub retried: bool,
    /// The time just before the first message was sent.
    pub invoked_ns: u64,
    /// The time just after the response arrived. With an unknown outcome, the time when the client
    /// gave up, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_ns: Option<u64>,
    /// The outcome, with the state of the claim on success.
    pub outcome: Outcome<ClaimState>,
}

/// The state of a live claim: held with a token, or waiting with a queue position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimState {
    /// The token, if the claim is held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Token>,
    /// The slot, if the claim holds one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u32>,
    /// The queue position, if the claim waits. The head of the queue has position 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<u64>,
    /// How long the claim is valid, counted from the invocation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_for_ms: Option<u64>,
    /// The revision of the cluster's state in this response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// The renewal of one claim, by token or by request id. One call can renew several claims.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Renew {
    /// The client that made the call.
    pub client: String,
    /// The claim's resource.
    pub resource: String,
    /// The lease's token, if the renewal used it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Token>,
    /// The claim's request id, if the renewal used it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// The time just before the call was sent.
    pub invoked_ns: u64,
    /// The time just after the response arrived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_ns: Option<u64>,
    /// The outcome, with the state of the claim on success.
    pub outcome: Outcome<ClaimState>,
}

/// A call to end a lease by its token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Release {
    /// The client that made the call.
    pub client: String,
    /// The lease's resource.
    pub resource: String,
    /// The lease's token.
    pub token: Token,
    /// The time just before the call was sent.
    pub invoked_ns: u64,
    /// The time just after the response arrived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_ns: Option<u64>,
    /// The outcome, which says whether the lease was still held.
    pub outcome: Outcome<ReleaseResult>,
}

/// The response to a release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseResult {
    /// False if the lease had ended before.
    pub was_held: bool,
    /// The revision of the cluster's state in this response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A call to end a claim by its request id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cancel {
    /// The client that made the call.
    pub client: String,
    /// The claim's resource.
    pub resource: String,
    /// The claim's request id.
    pub request_id: String,
    /// The time just before the call was sent.
    pub invoked_ns: u64,
    /// The time just after the response arrived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_ns: Option<u64>,
    /// The outcome, which says whether the call ended a claim.
    pub outcome: Outcome<CancelResult>,
}

/// The response to a cancel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CancelResult {
    /// Whether the call ended a live claim.
    pub was_live: bool,
    /// The token of the lease that the call ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub released_token: Option<Token>,
    /// The revision of the cluster's state in this response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}
