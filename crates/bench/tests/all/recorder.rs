//! Tests of percentiles and rates, and of the checks of settings.

use std::time::Duration;

use clap::ValueEnum;
use leasehold_bench::recorder::{OK, Recorder};
use leasehold_bench::{Error, Settings, Transport, Workload};

const US: Duration = Duration::from_micros(1);

fn is_close(got: f64, wanted: f64) -> bool {
    (got / wanted - 1.0).abs() <= 0.001
}

#[test]
fn percentiles_are_accurate_to_a_thousandth() {
    let recorder = Recorder::default();
    for number in (1..=10_000_u32).rev() {
        recorder.record("call", OK, Duration::ZERO, number * US);
    }
    let rows = recorder.read();
    let latency = rows[0].latency.expect("timed");
    for (got, wanted) in
        latency.all().into_iter().zip([5_000.0, 9_000.0, 9_900.0, 9_990.0, 10_000.0])
    {
        assert!(is_close(got, wanted), "{got} for {wanted}");
    }
    let baselines = latency.over(250.0);
    assert!(is_close(baselines.p50, 20.0) && is_close(baselines.max, 40.0), "{baselines:?}");
}

#[test]
fn each_outcome_has_its_own_percentiles() {
    let recorder = Recorder::default();
    recorder.record("call", OK, Duration::ZERO, 1_000 * US);
    recorder.record("call", "HELD", Duration::ZERO, 10 * US);
    recorder.record("call", "HELD", Duration::ZERO, 30 * US);
    recorder.count("call", "UNFINISHED", 3);
    let rows = recorder.read();
    let seen: Vec<_> = rows.iter().map(|row| (row.outcome, row.count)).collect();
    assert_eq!(seen, [(OK, 1), ("HELD", 2), ("UNFINISHED", 3)], "successes first");
    assert!(is_close(rows[0].latency.expect("timed").p50, 1_000.0), "quick refusals do not help");
    assert!(is_close(rows[1].latency.expect("timed").max, 30.0));
    assert_eq!((rows[2].latency, rows[2].per_second), (None, None));
}

#[test]
fn counts_and_rates_cover_only_the_measurement_window() {
    let window = Duration::from_secs(2)..Duration::from_secs(6);
    let recorder = Recorder::within(window);
    for (due, counts) in [(1_999, false), (2_000, true), (5_999, true), (6_000, false)] {
        let before = recorder.recorded_count();
        recorder.record_many("call", OK, Duration::from_millis(due), 10 * US, 6);
        assert_eq!(recorder.recorded_count() > before, counts, "due at {due} ms");
    }
    let rows = recorder.read();
    assert_eq!((rows[0].count, rows[0].per_second), (12, Some(3.0)));
}

#[test]
fn without_a_window_the_rate_spans_the_first_to_the_last_operation() {
    let recorder = Recorder::default();
    for second in [10, 11, 12] {
        recorder.record("call", OK, Duration::from_secs(second), Duration::from_secs(1));
    }
    assert_eq!(recorder.read()[0].per_second, Some(1.0), "three, from 10 s to 13 s");
}

#[test]
fn latencies_are_capped_at_an_hour() {
    let recorder = Recorder::default();
    recorder.record("call", OK, Duration::ZERO, Duration::from_secs(100_000));
    assert!(is_close(recorder.read()[0].latency.expect("timed").max, 3_600e6));
}

#[test]
fn an_invalid_setting_error_mentions_the_flag() {
    let settings = Settings {
        clients: 4,
        connections: 1,
        over: Transport::Session,
        rate: None,
        duration: Duration::from_secs(1),
        warmup: Duration::ZERO,
        resources: None,
        ttl: Duration::from_secs(10),
        timeout: Duration::from_secs(10),
        value_bytes: 100,
        kills: 1,
    };
    assert!(Workload::value_variants().iter().all(|workload| settings.check(*workload).is_ok()));
    let open = Settings { rate: Some(10.0), ..settings.clone() };
    let few = Settings { resources: Some(3), ..settings.clone() };
    let alone = Settings { clients: 1, ..settings };
    let table = [
        (Workload::Handover, open, "--rate"),
        (Workload::Pair, few.clone(), "--resources"),
        (Workload::Queue, few, "--clients"),
        (Workload::Handover, alone, "--clients"),
    ];
    for (workload, settings, blamed) in table {
        match settings.check(workload) {
            Err(Error::Setting { flag, why }) => {
                assert_eq!(flag, blamed);
                assert!(why.contains(&workload.to_string()), "{why}");
            }
            other => panic!("{workload:?}: {other:?}"),
        }
    }
}
