//! How long a client relies on its lease: the rule of the client library, applied to the model's
//! clocks.

use std::time::Duration;

use leasehold_client::internal::Moment;
use leasehold_client::internal::valid_until_from_response;
use leasehold_clock::Reading;

use crate::config::Config;
use crate::mutant::Mutant;

/// How long the client may rely on its lease after a response, in ns from now. The attempt was sent
/// `elapsed_ms` ago.
pub(crate) fn proven_ns(config: &Config, valid_for_ms: u64, elapsed_ms: u64) -> u64 {
    let valid_for = Duration::from_millis(valid_for_ms);
    let sent = reading(0);
    let until = match config.mutant {
        Mutant::NoDriftMargin => Moment::new(sent, valid_for),
        _ => valid_until_from_response(sent, valid_for),
    };
    let now = match config.mutant {
        Mutant::TtlFromReceipt => sent,
        _ => reading(elapsed_ms),
    };
    nanos(until.remaining(&now))
}

/// What is left of `trusted_ns` after the client's clock has advanced by `passed_ms`.
pub(crate) fn remaining_ns(trusted_ns: u64, passed_ms: u64) -> u64 {
    let until = Moment::new(reading(0), Duration::from_nanos(trusted_ns));
    nanos(until.remaining(&reading(passed_ms)))
}

fn reading(ms: u64) -> Reading {
    let shown = Duration::from_millis(ms);
    Reading { monotonic: shown, raw: shown, boot: shown }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).expect("a lease of the model is short")
}
