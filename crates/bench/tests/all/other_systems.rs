//! Tests of workloads on a system other than Leasehold.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use leasehold_bench::locks::{LockRequest, OpError, RenewSummary};
use leasehold_bench::{Error, Locks, Report, Settings, Transport, Workload, run_over};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// A lock in memory, with a queue.
#[derive(Clone, Default)]
struct InMemoryLock {
    line: Arc<Mutex<LockState>>,
    renewed: Arc<Notify>,
    /// If true, each acquire waits until a renewal arrives.
    is_slow: bool,
}

#[derive(Default)]
struct LockState {
    held: bool,
    waiting: VecDeque<oneshot::Sender<()>>,
}

impl Locks for InMemoryLock {
    type Held = ();

    async fn acquire(&self, ask: LockRequest) -> Result<(), OpError> {
        tokio::task::yield_now().await;
        if self.is_slow {
            self.renewed.notified().await;
        }
        if ask.wait.is_zero() {
            return Ok(());
        }
        let grant = {
            let mut line = self.line.lock();
            if !line.held {
                line.held = true;
                return Ok(());
            }
            let (free, grant) = oneshot::channel();
            line.waiting.push_back(free);
            grant
        };
        grant.await.map_err(|_| OpError("GONE"))
    }

    async fn renew(&self, held: &[()], _: Duration) -> Result<RenewSummary, OpError> {
        tokio::task::yield_now().await;
        if !held.is_empty() {
            self.renewed.notify_one();
        }
        Ok(RenewSummary {
            ok: held.len() as u64,
            lost: 0,
            valid_for: Duration::MAX,
            commit_delay: Duration::ZERO,
        })
    }

    async fn release(&self, _resource: &str, (): ()) -> Result<(), OpError> {
        tokio::task::yield_now().await;
        let mut line = self.line.lock();
        line.held = line.waiting.pop_front().is_some_and(|next| next.send(()).is_ok());
        Ok(())
    }
}

fn settings() -> Settings {
    Settings {
        clients: 4,
        connections: 1,
        over: Transport::Unary,
        rate: None,
        duration: Duration::from_millis(20),
        warmup: Duration::ZERO,
        resources: None,
        ttl: Duration::from_secs(10),
        timeout: Duration::from_secs(10),
        value_bytes: 0,
        kills: 0,
    }
}

/// Runs a workload until `measure` has succeeded. Repeats it, because a busy machine can stall for
/// a whole run.
async fn run(workload: Workload, measure: &str) -> Report {
    for _ in 0..100 {
        let links = [InMemoryLock::default()];
        match run_over(workload, "memory", &settings(), &links).await {
            Ok(report) if count(&report, measure, "ok") > 0 => return report,
            Ok(_) | Err(Error::Unavailable(_)) => {}
            Err(error) => panic!("{error}"),
        }
    }
    panic!("no {measure} was counted");
}

fn count(report: &Report, measure: &str, outcome: &str) -> u64 {
    let mut rows = report.rows.iter();
    rows.find(|row| (row.measure, row.outcome) == (measure, outcome)).map_or(0, |row| row.count)
}

#[tokio::test]
async fn results_for_another_system_are_reported_under_its_name() {
    let pairs = run(Workload::Pair, "pair").await;
    assert_eq!(pairs.setup.over, Some("memory"));
    run(Workload::Renew, "renew").await;
}

#[tokio::test]
async fn a_client_renews_its_leases_while_another_client_is_still_acquiring() {
    let quick = InMemoryLock::default();
    let links = [InMemoryLock { is_slow: true, ..quick.clone() }, quick];
    let settings =
        Settings { clients: 2, resources: Some(2), ttl: Duration::from_secs(1), ..settings() };
    let run = run_over(Workload::Renew, "memory", &settings, &links);
    let report = tokio::time::timeout(Duration::from_secs(60), run).await.expect("a renewal");
    assert!(!matches!(report, Err(Error::Setting { .. })), "{report:?}");
}

#[tokio::test]
async fn the_handover_workload_runs_on_another_system() {
    let line = run(Workload::Handover, "handover").await;
    let (handed_over, waited) = (count(&line, "handover", "ok"), count(&line, "wait", "ok"));
    assert!(handed_over <= waited, "{line:?}");
}

#[tokio::test]
async fn leasehold_only_workloads_are_refused_on_other_systems() {
    let links = [InMemoryLock::default()];
    let refused = run_over(Workload::Failover, "memory", &settings(), &links).await;
    assert!(matches!(refused, Err(Error::Setting { .. })), "{refused:?}");
}
