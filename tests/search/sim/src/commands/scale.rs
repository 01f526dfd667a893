//! `leasehold-sim scale`: measures latency and throughput for different round-trip times, cluster
//! sizes and numbers of clients.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use leasehold_sim::simulation::{BenchConfig, Measurement, measure};
use serde_json::json;

use super::stats;

/// Measures clusters without faults in virtual time, for docs/scale.md
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Computation takes no virtual time, so this measures only round trips, fsyncs and queueing.
The same arguments give the same results on every machine.

Exit codes:
  0  success
  1  a cluster granted nothing
  2  invalid arguments, or the JSON file cannot be written

Examples:
  leasehold-sim scale
  leasehold-sim scale --round-trips 1000 --sync 2ms --json scale.json")]
pub(crate) struct ScaleArgs {
    /// Measurement duration for each cluster, in round trips
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    round_trips: u32,

    /// Duration of an fsync
    #[arg(long, default_value = "100us", value_parser = micros)]
    sync: Duration,

    /// Also write the statistics to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

const ROUND_TRIPS: [Duration; 3] =
    [Duration::from_micros(200), Duration::from_millis(2), Duration::from_millis(50)];

/// The (members, clients) pairs that are measured for each round-trip time.
const SIZES: [(u64, u64); 7] = [(3, 1), (3, 16), (3, 64), (3, 256), (5, 64), (7, 64), (3, 1_024)];

pub(crate) fn run(args: &ScaleArgs) -> ExitCode {
    println!(
        "| round trip | nodes | clients | acquire p50 | p99 | in round trips | grants/s | \
         grants per entry | node messages per grant |"
    );
    println!("|---|---|---|---|---|---|---|---|---|");
    let mut rows = Vec::new();
    for round_trip in ROUND_TRIPS {
        for (nodes, clients) in SIZES {
            let (sync, round_trips) = (args.sync, args.round_trips);
            let heartbeat = BenchConfig::heartbeat_for(round_trip);
            let config = BenchConfig { nodes, clients, round_trip, heartbeat, sync, round_trips };
            let measured = measure(config);
            if measured.grants == 0 || measured.entries == 0 {
                eprintln!("leasehold-sim: {config:?} granted nothing");
                return ExitCode::from(1);
            }
            println!("{}", row(&config, &measured));
            rows.push(line(&config, &measured));
        }
    }
    match stats::write(args.json.as_deref(), &rows.into()) {
        true => ExitCode::SUCCESS,
        false => ExitCode::from(2),
    }
}

fn row(config: &BenchConfig, measured: &Measurement) -> String {
    let ms = |duration: Duration| duration.as_secs_f64() * 1e3;
    let grants = measured.grants as f64;
    format!(
        "| {} ms | {} | {} | {:.2} ms | {:.2} ms | {:.1} | {:.0} | {:.1} | {:.2} |",
        ms(config.round_trip),
        config.nodes,
        config.clients,
        ms(measured.p50),
        ms(measured.p99),
        measured.p50.as_secs_f64() / config.round_trip.as_secs_f64(),
        grants / config.duration().as_secs_f64(),
        grants / measured.entries as f64,
        measured.messages as f64 / grants,
    )
}

fn line(config: &BenchConfig, measured: &Measurement) -> serde_json::Value {
    json!({
        "round_trip_us": config.round_trip.as_micros(),
        "sync_us": config.sync.as_micros(),
        "nodes": config.nodes,
        "clients": config.clients,
        "round_trips": config.round_trips,
        "grants": measured.grants,
        "acquire_p50_us": measured.p50.as_micros(),
        "acquire_p99_us": measured.p99.as_micros(),
        "entries": measured.entries,
        "node_messages": measured.messages,
    })
}

/// Parses microseconds or milliseconds, up to a second.
fn micros(text: &str) -> Result<Duration, String> {
    let allowed = || format!("{text:?}: expected a duration such as 100us or 2ms, up to 1000ms");
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit()).ok_or_else(allowed)?);
    let number: u64 = number.parse().map_err(|_| allowed())?;
    let duration = match unit {
        "us" => Duration::from_micros(number),
        "ms" => Duration::from_millis(number),
        _ => return Err(allowed()),
    };
    if duration > Duration::from_secs(1) { Err(allowed()) } else { Ok(duration) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fsync_duration_needs_a_unit_and_is_at_most_a_second() {
        assert_eq!(micros("100us"), Ok(Duration::from_micros(100)));
        assert_eq!(micros("2ms"), Ok(Duration::from_millis(2)));
        for wrong in ["", "2", "2s", "us", "-1ms", "1001ms", "99999999999999999999us"] {
            assert!(micros(wrong).is_err_and(|why| why.contains("100us")), "{wrong}");
        }
    }
}
