//! Counts the requests of a daemon, and remembers which clients have reached a limit.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leasehold_access::Principal;
use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::Problem;
use leasehold_api::pb::admin::v1::LimitRefusal;
use leasehold_limits::table::{
    NODE_BUFFERS, NODE_SETTINGS, OF_NODES, OF_PORTS, OF_STORES, REPLICATED,
};
use leasehold_types::{Fault, LimitReached};
use parking_lot::Mutex;

use super::scrape::{Histogram, Scrape};
use super::{DaemonKind, Monitor};
use crate::context::Context;

const OUTCOMES: [&str; 3] = ["ok", "refused", "fault"];
/// The maximum number of tracked (client, limit) pairs, and their retention time.
const REFUSALS_MAX: usize = 64;
const REFUSALS_KEPT_MS: u64 = 15 * 60_000;

/// Identifies a client in reports: by its principal, or else by its address.
pub(super) type Client = (Principal, Option<IpAddr>);

pub(super) struct Requests {
    /// For each row of [`rpcs::ALL`]: a count for each of the [`OUTCOMES`], and the durations.
    methods: Vec<([AtomicU64; 3], Histogram)>,
    problems: Mutex<Problems>,
}

struct Problems {
    by_reason: BTreeMap<&'static str, u64>,
    by_limit: BTreeMap<Cow<'static, str>, u64>,
    /// Refusals per client and limit, with their count and latest time. The most recent is last.
    refusals: VecDeque<(Client, LimitReached, u64, u64)>,
}

impl Requests {
    /// Creates all counters in advance with the value 0, because Prometheus would miss the first
    /// increase of a new series.
    pub(super) fn new(kind: DaemonKind) -> Self {
        let limits = match kind {
            DaemonKind::Node => {
                [NODE_SETTINGS, NODE_BUFFERS, OF_NODES, REPLICATED, OF_PORTS].concat()
            }
            DaemonKind::Store => [OF_STORES, OF_PORTS].concat(),
        };
        let problems = Mutex::new(Problems {
            by_reason: Problem::reasons().into_iter().map(|reason| (reason, 0)).collect(),
            by_limit: limits.iter().map(|limit| (limit.name.into(), 0)).collect(),
            refusals: VecDeque::new(),
        });
        let methods = rpcs::ALL.iter().map(|_| (Default::default(), Histogram::short()));
        Self { methods: methods.collect(), problems }
    }

    pub(super) fn export(&self, kind: DaemonKind, scrape: &mut Scrape) {
        let methods = rpcs::ALL.iter().zip(&self.methods).filter_map(|(rpc, method)| {
            let (service, name) = rpc.method.split_once('/')?;
            let is_own = service.contains(".store.") == (kind == DaemonKind::Store);
            (is_own || service.ends_with("DiagnosticsService")).then_some((name, method))
        });
        let counts = methods.clone().flat_map(|(name, (counts, _))| {
            let counts = counts.iter().map(|count| count.load(Ordering::Relaxed));
            OUTCOMES.map(|outcome| [name, outcome]).into_iter().zip(counts)
        });
        let help = "Completed requests, including requests on streams";
        scrape.counters("requests", help, ["method", "outcome"], counts);
        let durations = methods.map(|(name, (_, seconds))| ([name], seconds.clone()));
        let help =
            "Request latency, excluding the wait for a resource and the commit delay of a renewal";
        scrape.add("request_duration_seconds", help, ["method"], durations);
        let Problems { by_reason, by_limit, .. } = &*self.problems.lock();
        let reasons = by_reason.iter().map(|(reason, count)| ([*reason], *count));
        scrape.counters("errors", "Failed requests, by error reason", ["reason"], reasons);
        let limits = by_limit.iter().map(|(name, count)| ([&**name], *count));
        scrape.counters("limit_reached", "Requests refused because of a limit", ["limit"], limits);
    }
}

impl Monitor {
    /// Records how long a request took.
    #[inline]
    pub fn time(&self, rpc: &Rpc, took: Duration) {
        self.requests.methods[rpc.index].1.observe(took);
    }

    /// Counts an answered request.
    #[inline]
    pub fn count(
        &self,
        rpc: &Rpc,
        client: (&Principal, Option<IpAddr>),
        problem: Option<&Problem>,
    ) {
        let outcome = problem.map_or(0, |problem| self.count_problem(client, problem));
        self.requests.methods[rpc.index].0[outcome].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the index into [`OUTCOMES`]. A client's own mistake counts as a refusal, because
    /// otherwise any client could trigger an alert.
    fn count_problem(&self, client: (&Principal, Option<IpAddr>), problem: &Problem) -> usize {
        let Problems { by_reason, by_limit, refusals } = &mut *self.requests.problems.lock();
        *by_reason.entry(problem.reason()).or_default() += 1;
        if let Some(reached) = problem.limit() {
            *by_limit.entry(reached.name.clone()).or_default() += 1;
            let (client, now) = (client_of(client), self.clock.wall_clock_ms());
            let known = refusals.iter().rposition(|it| it.0 == client && it.1.name == reached.name);
            let earlier = known.and_then(|at| refusals.remove(at));
            let earlier = earlier.filter(|(.., last)| last + REFUSALS_KEPT_MS > now);
            refusals.push_back((client, reached.clone(), earlier.map_or(1, |it| it.2 + 1), now));
            refusals.drain(..refusals.len().saturating_sub(REFUSALS_MAX));
        }
        match problem {
            _ if problem.limit().is_some_and(|reached| reached.per_caller) => 1,
            Problem::Fault(Fault::OtherCluster { .. }) => 1,
            Problem::Fault(fault) if fault.is_lapse() => 1,
            Problem::Fault(_) => 2,
            _ => 1,
        }
    }

    /// The recent refusals caused by limits. Only operators see the names of other clients.
    pub(super) fn limit_refusals(&self, context: &Context, is_operator: bool) -> Vec<LimitRefusal> {
        let (own, now) = (client_of(context.client()), self.clock.wall_clock_ms());
        let problems = self.requests.problems.lock();
        let recent = problems.refusals.iter().filter(|(.., last)| last + REFUSALS_KEPT_MS > now);
        let to_wire = |(client, reached, count, time_ms): &(Client, LimitReached, u64, u64)| {
            let whose = if reached.per_caller { "one client" } else { "all clients together" };
            let name = client.1.map_or_else(|| client.0.to_string(), |it| it.to_string());
            LimitRefusal {
                name: reached.name.to_string(),
                client: if is_operator || *client == own { name } else { String::new() },
                limit: format!("{} {} for {whose}", reached.limit, reached.unit),
                count: *count,
                time_ms: *time_ms,
            }
        };
        recent.map(to_wire).collect()
    }
}

fn client_of((principal, address): (&Principal, Option<IpAddr>)) -> Client {
    (principal.clone(), address.filter(|_| *principal == Principal::ANONYMOUS))
}
