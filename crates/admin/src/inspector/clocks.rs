//! Compares the server clocks with the local clock.
//!
//! Measuring a rate takes time, so the inspector waits for it only if a clock is *suspect*. A wrong
//! rate always leaves one of two signs. If a time service corrects the machine's wall clock, the
//! wall clock and the raw clock advance differently. If not, the wall clock drifts away from those
//! of the other machines.

use std::time::Duration;

use leasehold_api::pb::admin::v1::diagnostics_service_client::DiagnosticsServiceClient;
use leasehold_api::pb::admin::v1::{DiagnoseRequest, DiagnoseResponse};
use leasehold_client::ClientConfig;
use leasehold_clock::Reading;
use leasehold_net::Channel;
use serde::Serialize;

/// How many times a server's clock is read for one sample, unless that takes longer than
/// [`SAMPLING_TIME`].
const READS: usize = 10;
const SAMPLING_TIME: Duration = Duration::from_millis(100);
/// The sliding window for measuring a clock rate. It is short, so that changes show up quickly.
const SAMPLES_KEPT: Duration = Duration::from_secs(60);
/// A raw clock is suspect if its rate differs this much from that of its machine's corrected clocks.
const SUSPECT_PPM: f64 = 150.0;
/// A wall clock is suspect at this offset. An unsafe drift of 1,000 ppm reaches it within 25 s.
const SUSPECT_OFFSET_MS: f64 = 25.0;

/// A measured value, with an error of at most `uncertainty`.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Estimate {
    /// The most likely value.
    pub value: f64,
    /// The maximum error, in the same unit as `value`.
    pub uncertainty: f64,
}

/// One reading of a server's clocks.
#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The local `CLOCK_MONOTONIC_RAW` at the midpoint of the round trip. `remote` is the server's
    /// clock reading.
    own: Duration,
    remote: Duration,
    round_trip: Duration,
    offset_ms: f64,
    /// `CLOCK_BOOTTIME` of this machine, which also runs while it is suspended.
    taken: Duration,
    /// Identifies the server's process, because a new connection can reach another machine.
    started_ms: u64,
    /// Whether the server's wall clock has recently advanced differently from its raw clock.
    is_corrected: bool,
}

/// The recent readings of one process, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct ClockSamples(Vec<Sample>);

impl ClockSamples {
    /// Adds the reading with the fastest round trip (Cristian, "Probabilistic clock
    /// synchronization").
    pub(super) async fn read(&mut self, config: &ClientConfig, channel: Channel) -> Option<()> {
        let (clock, mut service) = (&config.clock, DiagnosticsServiceClient::new(channel));
        let (began, mut samples) = (clock.read().boot, Vec::new());
        while samples.len() < READS && clock.read().boot < began + SAMPLING_TIME {
            let sent = clock.read();
            let call = service.diagnose(DiagnoseRequest { only_clocks: true });
            let answer = config.runtime.timeout(SAMPLING_TIME * 20, call).await?.ok()?.into_inner();
            let round_trip = clock.read().raw.saturating_sub(sent.raw);
            let middle_ms = clock.wall_clock_ms() as f64 - round_trip.as_secs_f64() * 1e3 / 2.0;
            samples.push(Sample {
                own: sent.raw + round_trip / 2,
                remote: Duration::from_nanos(answer.clock_raw_ns),
                round_trip,
                offset_ms: answer.time_ms as f64 - middle_ms,
                taken: sent.boot,
                started_ms: answer.started_ms,
                is_corrected: is_corrected(&answer),
            });
        }
        let new = samples.into_iter().min_by_key(|sample| sample.round_trip)?;
        self.0.retain(|old| old.started_ms == new.started_ms && began < old.taken + SAMPLES_KEPT);
        self.0.push(new);
        Some(())
    }

    /// Whether the server's clock shows a sign of a wrong rate.
    pub(super) fn is_suspect(&self) -> bool {
        self.0.last().is_some_and(|sample| sample.is_corrected)
            || self
                .offset_ms()
                .is_some_and(|it| it.value.abs() - it.uncertainty > SUSPECT_OFFSET_MS)
    }

    /// How far the server's wall clock is ahead, in milliseconds.
    pub(super) fn offset_ms(&self) -> Option<Estimate> {
        let Sample { offset_ms, round_trip, .. } = *self.0.last()?;
        Some(Estimate { value: offset_ms, uncertainty: round_trip.as_secs_f64() * 1e3 / 2.0 + 1.0 })
    }

    /// How much faster the server's clock runs, in parts per million.
    pub(super) fn rate_ppm(&self) -> Option<Estimate> {
        let [old, .., new] = self.0[..] else { return None };
        let own = new.own.checked_sub(old.own)?.as_secs_f64();
        let remote = new.remote.as_secs_f64() - old.remote.as_secs_f64();
        let round_trips = (old.round_trip + new.round_trip).as_secs_f64() / 2.0;
        Some(Estimate { value: (remote / own - 1.0) * 1e6, uncertainty: round_trips / own * 1e6 })
    }
}

/// Also true for a server that reports no earlier reading.
fn is_corrected(answer: &DiagnoseResponse) -> bool {
    let raw = Duration::from_nanos(answer.clock_raw_ns.saturating_sub(answer.earlier_clock_raw_ns));
    let wall = Duration::from_millis(answer.time_ms.saturating_sub(answer.earlier_time_ms));
    rates_differ(raw, wall, Duration::from_millis(2))
}

/// Whether a time service has corrected this machine's clock between two readings. If none does, a
/// wrong rate shows in the offsets of the servers.
pub(super) fn is_locally_corrected(from: &Reading, to: &Reading) -> bool {
    let (raw, slewed) =
        (to.raw.saturating_sub(from.raw), to.monotonic.saturating_sub(from.monotonic));
    rates_differ(raw, slewed, Duration::from_micros(10))
}

/// Compares the times that two clocks have counted. `error` covers their reading and rounding.
fn rates_differ(raw: Duration, corrected: Duration, error: Duration) -> bool {
    raw.abs_diff(corrected) > error + corrected.mul_f64(SUSPECT_PPM / 1e6)
}

/// Finds the clocks that differ from another clock by more than `limit` plus the measurement error.
/// Of the two clocks that differ most, the one farther from the median is the outlier. Each result
/// is (outlier, other clock, difference). `clocks` must not be empty.
pub(super) fn outliers(
    mut clocks: Vec<(&str, Estimate)>,
    limit: f64,
) -> Vec<(&str, &str, Estimate)> {
    clocks.sort_by(|a, b| a.1.value.total_cmp(&b.1.value));
    let (median, mut found) = (clocks[clocks.len() / 2].1.value, Vec::new());
    loop {
        let at_least = |at: &usize| clocks[*at].1.value - clocks[*at].1.uncertainty;
        let at_most = |at: &usize| clocks[*at].1.value + clocks[*at].1.uncertainty;
        let high =
            (0..clocks.len()).max_by(|a, b| at_least(a).total_cmp(&at_least(b))).unwrap_or(0);
        let low = (0..clocks.len()).min_by(|a, b| at_most(a).total_cmp(&at_most(b))).unwrap_or(0);
        if at_least(&high) - at_most(&low) <= limit {
            return found;
        }
        let is_high = clocks[high].1.value - median >= median - clocks[low].1.value;
        let (outlier, (other, of_other)) =
            if is_high { (high, clocks[low]) } else { (low, clocks[high]) };
        let (name, own) = clocks.remove(outlier);
        let uncertainty = own.uncertainty + of_other.uncertainty;
        found.push((name, other, Estimate { value: own.value - of_other.value, uncertainty }));
    }
}
