//! Calls to a fenced store, and the counters in it.

use serde::{Deserialize, Serialize};

use super::{Outcome, Token};

/// A write to a fenced store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Write {
    /// The client that made the call.
    pub client: String,
    /// The name of the store. Empty if there is only one.
    #[serde(default)]
    pub store: String,
    /// The resource of the write.
    pub resource: String,
    /// The fencing token of the write.
    pub token: Token,
    /// The number of this write under its token. 0 for a client that never retries a write.
    pub sequence: u64,
    /// The changes, in order.
    pub mutations: Vec<Mutation>,
    /// The time just before the call was sent.
    pub invoked_ns: u64,
    /// The time just after the response arrived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_ns: Option<u64>,
    /// Whether the store accepted the write.
    pub outcome: Outcome<WriteResult>,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Mutation {
    /// Sets a value.
    Put {
        /// The key.
        key: String,
        /// The value, or a substitute such as its hash.
        value: String,
    },
    /// Appends to a value.
    Append {
        /// The key.
        key: String,
        /// The appended text.
        value: String,
    },
    /// Removes a key.
    Delete {
        /// The key.
        key: String,
    },
}

impl Mutation {
    /// The key that this mutation changes.
    pub fn key(&self) -> &str {
        match self {
            Self::Put { key, .. } | Self::Append { key, .. } | Self::Delete { key } => key,
        }
    }
}

/// The response to a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WriteResult {
    /// The revision of the resource after the write.
    pub revision: u64,
}

/// A read of one key of a fenced store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Read {
    /// The client that made the call.
    pub client: String,
    /// The name of the store. Empty if there is only one.
    #[serde(default)]
    pub store: String,
    /// The resource of the read.
    pub resource: String,
    /// The key.
    pub key: String,
    /// The fencing token, if the read sent one to raise the mark.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Token>,
    /// The time just before the call was sent.
    pub invoked_ns: u64,
    /// The time just after the response arrived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_ns: Option<u64>,
    /// The outcome, with the stored value on success.
    pub outcome: Outcome<ReadResult>,
}

/// The response to a read of a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadResult {
    /// The value. Absent if the key does not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<Entry>,
}

/// A stored value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// The value.
    pub value: String,
    /// The revision of the write that last changed the value.
    pub version: u64,
    /// The token under which the value was written.
    pub token: Token,
}

/// One increment of a counter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Increment {
    /// The client that made the increment.
    pub client: String,
    /// The name of the counter.
    pub counter: String,
    /// The unique id of this increment.
    pub id: String,
    /// The time just before the increment began.
    pub invoked_ns: u64,
    /// The time just after the increment ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_ns: Option<u64>,
    /// Whether the increment succeeded.
    pub outcome: Outcome<IncrementResult>,
}

/// An empty response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IncrementResult {}

/// The final value of a counter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Total {
    /// The name of the counter.
    pub counter: String,
    /// The counter's final value.
    pub value: u64,
    /// The ids of the increments that the counter contains, if it keeps them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ids: Option<Vec<String>>,
}
