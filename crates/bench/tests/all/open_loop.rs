//! Tests of which operations and latencies the load generator counts, with a simulated clock.

use std::sync::Arc;
use std::time::Duration;

use leasehold_bench::load::Load;
use leasehold_bench::recorder::{MISSED, OK, Row, UNFINISHED};
use leasehold_bench::time::Clock;
use tokio::time::Instant;

/// The simulated clock of the test runtime.
#[derive(Clone)]
struct FakeClock(Instant);

impl Clock for FakeClock {
    fn now(&self) -> Duration {
        self.0.elapsed()
    }

    async fn until(&self, at: Duration) {
        tokio::time::sleep_until(self.0 + at).await;
    }
}

/// The interval in which the server does not respond.
type Stall = Option<(Duration, Duration)>;

/// A client of a simulated server. Every operation takes the same time, except during a stall.
async fn client(load: Arc<Load<FakeClock>>, clock: FakeClock, stall: Stall, takes: Duration) {
    while let Some(due) = load.next(1).await {
        if let Some((from, until)) = stall
            && clock.now() >= from
        {
            clock.until(until).await;
        }
        tokio::time::sleep(takes).await;
        load.recorder.record("call", OK, due, clock.now() - due);
    }
}

const MS: Duration = Duration::from_millis(1);

/// Runs one client for a second. The first 100 ms are warm-up.
async fn run(rate: Option<f64>, stall: Stall, takes: Duration) -> Vec<Row> {
    let clock = FakeClock(Instant::now());
    let load = Arc::new(Load::new("call", clock.clone(), rate, 100 * MS..1_000 * MS));
    load.drive(10_000 * MS, [client(Arc::clone(&load), clock, stall, takes)]).await;
    let rows = load.recorder.read();
    assert!(rows.iter().all(|row| row.outcome != UNFINISHED), "{rows:?}");
    rows
}

fn is_close(got: f64, wanted_ms: f64) -> bool {
    (got / (wanted_ms * 1e3) - 1.0).abs() < 0.002
}

#[tokio::test(start_paused = true)]
async fn open_loop_latency_is_measured_from_the_scheduled_start_time() {
    // An operation is due every 10 ms. The server stalls from 300 to 500 ms.
    let rows = run(Some(100.0), Some((300 * MS, 500 * MS)), 5 * MS).await;
    let [calls] = &rows[..] else { panic!("{rows:?}") };
    let latency = calls.latency.expect("timed");
    assert_eq!((calls.outcome, calls.count), (OK, 90), "one each 10 ms of the window");
    assert!(is_close(latency.max, 205.0), "due at 300, ended at 505: {latency:?}");
    assert!(is_close(latency.p50, 5.0), "most did not wait: {latency:?}");
    // 20 operations were due during the stall. The backlog of 200 ms shrinks by 5 ms every 10 ms.
    assert!(latency.p90 > 100e3, "operations due during the stall waited too: {latency:?}");
}

#[tokio::test(start_paused = true)]
async fn a_closed_loop_sees_a_stall_as_one_slow_response() {
    let rows = run(None, Some((300 * MS, 500 * MS)), 5 * MS).await;
    let latency = rows[0].latency.expect("timed");
    assert!(is_close(latency.max, 205.0) && is_close(latency.p99, 5.0), "{latency:?}");
    assert_eq!(rows[0].count, 140, "180 of 5 ms, less those that fit into 200 ms");
}

#[tokio::test(start_paused = true)]
async fn missed_operations_are_recorded_with_their_waiting_time() {
    // 300 operations per second is 1.5 times the capacity of one client.
    let rows = run(Some(300.0), None, 5 * MS).await;
    let (done, missed) = (&rows[0], &rows[1]);
    assert_eq!((done.outcome, missed.outcome), (OK, MISSED));
    assert_eq!((done.count, missed.count), (170, 100), "every instant of the window is there");
    let [late, waited] = [done, missed].map(|row| row.latency.expect("timed"));
    assert!(is_close(late.max, 336.67), "the last started operation was due at 663.3 ms: {late:?}");
    assert!(is_close(waited.max, 333.33), "the first missed one was due at 666.7 ms: {waited:?}");
}

#[tokio::test(start_paused = true)]
async fn a_hung_operation_is_counted_as_unfinished() {
    let clock = FakeClock(Instant::now());
    let load = Arc::new(Load::new("call", clock.clone(), None, Duration::ZERO..100 * MS));
    let clients = [10_000, 5].map(|ms| client(Arc::clone(&load), clock.clone(), None, ms * MS));
    load.drive(1_000 * MS, clients).await;
    let counts: Vec<_> = load.recorder.read().iter().map(|row| (row.outcome, row.count)).collect();
    assert_eq!(counts, [(OK, 20), (UNFINISHED, 1)], "the other client was not blocked");
}
