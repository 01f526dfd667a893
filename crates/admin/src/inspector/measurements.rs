//! The values that `health` measures and `findings` checks.

use serde::Serialize;

/// The measurements of one server. All are `None` if it gives no answer.
#[derive(Clone, Debug, Default, Serialize)]
#[expect(missing_docs, reason = "the message DiagnoseResponse explains the other fields")]
pub struct ServerHealth {
    pub name: String,
    pub address: String,
    /// "node" or "store".
    pub kind: &'static str,
    /// The role of a node, or "store".
    pub role: String,
    /// Why it gives no answer.
    pub error: Option<String>,
    pub version: Option<String>,
    pub term: Option<u64>,
    pub unready: Option<String>,
    pub sync_p99_us: Option<u64>,
    pub pause_p99_us: Option<u64>,
    /// The slowest round trip to another member.
    pub round_trip_us: Option<u64>,
    pub disk_free_bytes: Option<u64>,
    pub uptime_ms: Option<u64>,
    /// The time until its first certificate ends.
    pub certificate_left_ms: Option<i64>,
    /// How much faster its clock runs than that of this machine, in parts per million.
    pub clock_rate_ppm: Option<Estimate>,
    /// How far its time of day is ahead of that of this machine.
    pub clock_offset_ms: Option<Estimate>,
}

/// A measured value, which can be wrong by at most `uncertainty`.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Estimate {
    /// The most likely value.
    pub value: f64,
    /// In the unit of the value.
    pub uncertainty: f64,
}
