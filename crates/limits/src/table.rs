//! The table of limits. Each row gives a name, a default, a unit and a scope: per `CALLER`, or for
//! `ALL` callers together. Configurable limits also give their allowed range.
//!
//! `config/leasehold.toml` and `config/store.toml` explain the settings to operators.

use leasehold_types::{BadField, VALUE_BYTES_MAX};
use serde::{Deserialize, Serialize};

use crate::limit::Limit;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const MANY: usize = 10_000_000;

const CALLER: bool = true;
const ALL: bool = false;

/// Defines a constant for each row, and one for the whole group.
macro_rules! limits {
    ($group:ident: $($(#[$about:meta])* $row:ident $name:ident = $value:expr, $unit:literal,
        $whose:ident $(, $least:expr => $most:expr)?;)*) => {
        /// A group of limits. A daemon exports one counter for each limit in its groups.
        pub const $group: &[Limit] = &[$($row,)*];
    $(
        #[doc = concat!("`", stringify!($name), "`: ", $unit, ".")]
        $(#[$about])*
        pub const $row: Limit = Limit {
            name: stringify!($name),
            value: $value,
            unit: $unit,
            range: [$(($least, $most),)? ($value, $value)][0],
            per_caller: $whose,
        };
    )*};
}

/// Like `limits!`, and also defines [`NodeLimits`]. The rows after `=>` are not config keys.
macro_rules! node_limits {
    ($($(#[$about:meta])* $row:ident $name:ident = $value:expr, $unit:literal, $whose:ident,
        $least:expr => $most:expr;)*
     => $($(#[$fixed_about:meta])* $fixed_row:ident $fixed:ident = $fixed_value:expr,
        $fixed_unit:literal, $fixed_whose:ident;)*) => {
        limits! {
            NODE_BUFFERS:
            $($(#[$fixed_about])* $fixed_row $fixed = $fixed_value, $fixed_unit, $fixed_whose;)*
        }
        limits! {
            NODE_SETTINGS: $($(#[$about])* $row $name = $value, $unit, $whose, $least => $most;)*
        }

        /// The section `[limits]` of a node's config file, and the sizes of its buffers.
        #[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct NodeLimits {
            $(#[doc = concat!("The value of [`", stringify!($row), "`].")] pub $name: usize,)*
            $(
                #[doc = concat!("[`", stringify!($fixed_row), "`]. Only tests change it.")]
                #[serde(skip)]
                pub $fixed: usize,
            )*
        }

        impl Default for NodeLimits {
            fn default() -> Self {
                Self { $($name: $value,)* $($fixed: $fixed_value,)* }
            }
        }

        impl NodeLimits {
            $(
                #[doc = concat!("[`", stringify!($row), "`] with its configured value.")]
                pub const fn $name(&self) -> Limit {
                    $row.with(self.$name)
                }
            )*
            $(
                #[doc = concat!("[`", stringify!($fixed_row), "`] with the value of its field.")]
                pub const fn $fixed(&self) -> Limit {
                    $fixed_row.with(self.$fixed)
                }
            )*

            /// Checks that each setting is within its allowed range.
            ///
            /// # Errors
            /// [`BadField`] for the first value that is not allowed.
            pub fn check(&self) -> Result<(), BadField> {
                $($row.configured(self.$name)?;)*
                Ok(())
            }
        }
    };
}

// The settings of a node.
node_limits! {
    CONNECTIONS connections_max = 10_000, "open connections", ALL, 1 => 1_000_000;
    WAITING_CALLS waiting_calls_max = 20_000, "waiting Acquire calls", ALL, 1 => MANY;
    SESSIONS sessions_max = 10_000, "open sessions", ALL, 1 => MANY;
    WATCHES watches_max = 22_000, "open watches", ALL, 1 => MANY;
    /// Applies separately to waiting Acquire calls, sessions and watches. 0: no limit.
    STREAMS_PER_CLIENT streams_per_client_max = 0, "open calls of one kind", CALLER, 0 => MANY;
    /// Renewals, releases and cancellations do not count. 0: no limit.
    REQUESTS_PER_SECOND_PER_CLIENT requests_per_second_per_client_max = 0,
        "requests a second", CALLER, 0 => MANY;
    /// Split equally between the configured prefixes. An extra 5% is kept for expired and
    /// force-released leases.
    HISTORY_RECORDS history_records_max = 200_000, "ended leases in the history", ALL, 0 => MANY;
    // Fixed sizes. Tests make them small to fill the buffers.
    =>
    /// Renewals do not count towards this limit.
    SESSION_ATTEMPTS session_attempts_max = 4_096, "unanswered requests on one session", CALLER;
    SESSION_RENEWALS session_renewals_max = 64, "unanswered renewals on one session", CALLER;
    /// Above this limit, events are not pushed: a client sees a change at its next renewal.
    SUBSCRIPTIONS subscriptions_max = 500_000, "claims whose events sessions push", ALL;
    EVENTS_RETAINED events_retained_max = 100_000, "events for watches", ALL;
    BATCH_COMMANDS batch_commands_max = 4_096, "commands in one batch", ALL;
    /// The largest command must fit: a renewal of 5,000 request ids.
    BATCH_BYTES batch_bytes_max = 256 * KIB, "bytes in one batch", ALL;
    /// Four batches keep both the disk and the network busy.
    BATCHES_IN_FLIGHT batches_in_flight_max = 4, "batches in flight", ALL;
    /// Renewals have their own queue, with the same limits.
    QUEUE_COMMANDS queue_commands_max = 65_536, "queued commands", ALL;
    QUEUE_BYTES queue_bytes_max = 16 * MIB, "bytes of queued commands", ALL;
}

// The fixed limits of a node.
limits! {
    OF_NODES:
    STREAMS_PER_CONNECTION streams_per_connection_max = 22_000,
        "open calls on one connection", CALLER;
    /// A renewal of 5,000 request ids must fit.
    MESSAGE_BYTES message_bytes_max = MIB, "bytes in one message", CALLER;
    /// The value is derived from the node's timeouts.
    QUEUE_WAIT queue_wait_max = 0, "milliseconds for a command to wait in the queue", ALL;
    READS_WAITING reads_waiting_max = 65_536, "waiting reads", ALL;
    /// Limits the log entries that are kept after a snapshot. Applies while the log is larger than
    /// `snapshots.bytes`.
    LOG_BYTES_KEPT log_bytes_kept_max = 16 * MIB, "bytes of the log before a snapshot", ALL;
    /// Counts sessions and waiting calls. At the limit, the oldest subscription is dropped.
    SUBSCRIPTIONS_PER_CLAIM subscriptions_per_claim_max = 64, "subscriptions to one claim", ALL;
}

// The limits of the replicated state. `leasehold-core` has their values, and enforces them.
limits! {
    REPLICATED:
    CLAIMS claims_max = 0, "claims", ALL;
    CLAIM_BYTES claim_bytes_max = 0, "bytes of claims", ALL;
    CLAIMS_PER_CLIENT claims_per_client_max = 0, "claims", CALLER;
    WAITERS waiters_per_resource_max = 0, "waiting claims", ALL;
    WAITERS_PER_CLIENT waiters_per_client_max = 0, "waiting claims", CALLER;
}

// The settings of a store, and its fixed limits.
limits! {
    OF_STORES:
    /// The size of each write queue: small and large writes are queued separately, as are unary and
    /// streamed ones.
    STORE_QUEUE queue_max = 4_096, "queued requests", ALL;
    /// Bounds the number of high-water marks, of which the store keeps one per resource.
    STORE_RESOURCES resources_max = 1_000_000, "resources in the store", ALL, 1 => 1_000_000_000;
    /// With 0, a client is limited only by its share of `resources_max`.
    STORE_RESOURCES_PER_CLIENT resources_per_client_max = 0, "resources", CALLER, 0 => usize::MAX;
    /// The quota of a prefix, which the access file can set. This value is the default in
    /// PostgreSQL. The embedded engine's default is the free space of its disk.
    STORE_PREFIX_BYTES prefix_bytes_max = 1_024 * MIB, "stored bytes", CALLER;
    STORE_VALUE_BYTES value_bytes_max = VALUE_BYTES_MAX, "bytes in one value", CALLER;
    /// Counts the size of the values after the write.
    STORE_WRITTEN_BYTES written_bytes_max = 16 * MIB, "bytes in the values of one write", CALLER;
    /// A write has up to 3 MiB of data, plus its encoding.
    STORE_MESSAGE_BYTES message_bytes_max = 4 * MIB, "bytes in one message", CALLER;
    /// Lowered if the open file limit is too small.
    STORE_CONNECTIONS connections_max = 10_000, "open connections", ALL;
    /// Above this limit, the client queues further calls.
    STORE_STREAMS_PER_CONNECTION streams_per_connection_max = 256,
        "open calls on one connection", CALLER;
    STORE_QUEUE_BYTES queue_bytes_max = 32 * MIB, "bytes of queued requests", ALL;
    /// Applies to all write queues together. While their total size is below this limit, each
    /// stream may add one write to a full queue.
    STORE_BACKLOG_BYTES backlog_bytes_max = 128 * MIB, "bytes of queued requests", ALL;
    STORE_READS_WAITING reads_waiting_max = 4_096, "waiting reads", ALL;
    /// Each backup pins a database snapshot on disk, and uses a few megabytes of memory.
    STORE_BACKUPS backups_max = 4, "running backups", ALL;
}

// The fixed limits of every port.
limits! {
    OF_PORTS:
    CONNECTION_BYTES connection_bytes_max = 32 * MIB,
        "bytes of unfinished requests and unread responses on one connection", CALLER;
    /// Small, because reflection copies each request into its response. A smaller limit could not
    /// be enforced, because a port checks only messages that span several HTTP/2 frames.
    COMMON_MESSAGE_BYTES message_bytes_max = 16 * KIB,
        "bytes in one message for health checks or reflection", CALLER;
    /// Applies while the client's address exceeds its work budget. A session then also yields after
    /// this many commands.
    BURST_ITEMS burst_items_max = 32, "renewed claims a second on one connection", CALLER;
    /// Three times the number of values in the largest valid request. A parsed value takes up to
    /// 800 bytes.
    JSON_VALUES json_values_max = 16_000, "values in one JSON request", CALLER;
    JSON_WAITING json_waiting_max = 4_096, "large messages queued for JSON conversion", ALL;
    PORT_BYTES port_bytes_max = 256 * MIB, "bytes for open calls and their buffers", ALL;
}

// The fixed limits of an HTTP port.
limits! {
    OF_HTTP_PORTS:
    HTTP_CONNECTIONS http_connections_max = 64, "open connections for HTTP", ALL;
    /// Applies separately to the headers and to the body.
    HTTP_REQUEST_BYTES http_request_bytes_max = 64 * KIB, "bytes in one HTTP request", CALLER;
}
