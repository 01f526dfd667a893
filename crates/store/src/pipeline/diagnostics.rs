//! Observability of a store: metrics, readiness and diagnostics calls.

use std::time::Duration;

use leasehold_access::rpcs;
use leasehold_api::Problem;
use leasehold_api::pb::admin::v1 as pb;
use leasehold_host::{Context, Daemon, INCIDENT, Protection, Scrape, Timer};
use leasehold_limits::{FairLog, Limit, LogRecord};
use leasehold_types::{BadField, Source, StoreRefusal, resource_of_slot};
use tokio::sync::oneshot;

use super::{Answer, Call, Operation, Pipeline};

/// The maximum number of refusals in the history.
const REFUSALS_MAX: usize = 1_000;
/// Refusals of the same token are deduplicated within this many recent records of a caller, so that
/// a retrying client does not evict its other records from the history.
const DEDUPLICATION_WINDOW: usize = 32;
/// How long a probe waits for the disk or the database.
const PROBE_MAX: Duration = Duration::from_secs(2);

/// The requests that were refused because their leases had been lost.
#[derive(Debug)]
pub(super) struct StaleRefusals {
    /// The number of refusals per resource group.
    pub(super) counts: Vec<u64>,
    recent: FairLog<Refusal>,
}

impl StaleRefusals {
    pub(super) fn new(groups: usize) -> Self {
        Self { counts: vec![0; groups], recent: FairLog::new(REFUSALS_MAX) }
    }
}

#[derive(Debug)]
struct Refusal(pb::StaleRefusal);

impl LogRecord for Refusal {
    fn principal(&self) -> &str {
        &self.0.principal
    }

    fn resource(&self) -> &str {
        &self.0.resource
    }

    fn time_ms(&self) -> u64 {
        self.0.time_ms
    }
}

impl Pipeline {
    /// A stale sequence is not recorded, because an ordinary retry can cause it.
    pub(super) fn record_if_stale(
        &self,
        context: &Context,
        (resource, is_write): (String, bool),
        problem: &Problem,
    ) {
        use StoreRefusal::{BelowFloor, StaleToken};
        let &Problem::Store(
            StaleToken { token, mark_token: mark, .. } | BelowFloor { token, floor: mark },
        ) = problem
        else {
            return;
        };
        let StaleRefusals { counts, recent } = &mut *self.stale.lock();
        counts[self.monitor.prefixes.group_of(&resource)] += 1;
        let is_same = |it: &&mut pb::StaleRefusal| {
            (it.token, it.is_write) == (token, is_write) && it.resource == resource
        };
        let (principal, address) = context.identity();
        let last = recent.latest_mut(context.call.principal.as_str()).take(DEDUPLICATION_WINDOW);
        if let Some(earlier) = last.map(|it| &mut it.0).find(is_same) {
            (earlier.count, earlier.mark) = (earlier.count + 1, mark);
            return tracing::info!(
                target: "audit", %principal, address, %resource, token,
                "refused a stale token again"
            );
        }
        tracing::info!(
            name: INCIDENT, target: "audit", %principal, address, %resource, token, mark, is_write,
            "refused a stale token"
        );
        let (principal, count) = (principal.to_string(), 1);
        let time_ms = self.monitor.clock.wall_clock_ms();
        let refusal =
            pb::StaleRefusal { resource, token, mark, principal, time_ms, count, is_write };
        recent.push(Refusal(refusal));
    }

    /// Runs work of the engine on the store's own runtime, because a connection to the database is
    /// tied to the runtime that has opened it. `None` if the work takes too long.
    pub(super) async fn run_on_engine<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let Some(runtime) = &self.runtime else { return Some(work.await) };
        let (mut reply, answer) = oneshot::channel();
        runtime.spawn(async move {
            tokio::select! {
                () = reply.closed() => {}
                done = work => drop(reply.send(done)),
            }
        });
        tokio::time::timeout(PROBE_MAX, answer).await.ok()?.ok()
    }

    /// Returns whether the store is bound.
    async fn probe(&self, for_writes: bool) -> Result<bool, String> {
        let engine = self.store.engine.clone();
        match self.run_on_engine(async move { engine.probe(Source::NODE, for_writes).await }).await
        {
            Some(probed) => probed.map(|it| it.is_some()).map_err(|it| it.to_string()),
            None => Err(format!("its disk or database has not responded within {PROBE_MAX:?}")),
        }
    }
}

#[tonic::async_trait]
impl Daemon for Pipeline {
    fn protection(&self) -> &Protection {
        &self.protection
    }

    fn syncs(&self) -> Timer {
        self.store.health.syncs.clone()
    }

    /// An unbound store is ready, because the call that binds it must reach it.
    async fn check_ready(&self) -> Result<(), String> {
        self.probe(false).await.map(drop)
    }

    async fn limits(&self) -> Vec<(Limit, usize)> {
        let engine = self.store.engine.clone();
        self.run_on_engine(async move { engine.limits().await }).await.unwrap_or_default()
    }

    async fn export(&self, scrape: &mut Scrape) {
        if self.store.engine.supports_backups() {
            self.monitor.export_last_backup(scrape);
        }
        let probed = self.probe(true).await;
        let (is_writable, is_unbound) = (probed == Ok(true), probed == Ok(false));
        scrape.gauge(
            "store_unbound",
            "1 if the store is not bound to a cluster",
            is_unbound.into(),
        );
        scrape.gauge("store_writable", "1 if the store accepts writes", is_writable.into());
        let prefixes = self.monitor.prefixes.labels().map(|prefix| [prefix]);
        let (help, counts) =
            ("Requests refused because of a stale token", self.stale.lock().counts.clone());
        scrape.counters("stale_refusals", help, ["prefix"], prefixes.zip(counts));
    }
}

impl Call for pb::DiagnoseRequest {
    const RPC: rpcs::Rpc = rpcs::DIAGNOSE;
    type Operation = Self;
    type Response = pb::DiagnoseResponse;

    fn check(self) -> Result<Self, BadField> {
        Ok(self)
    }

    fn encode(answer: Answer<Self>, _: &Context) -> Self::Response {
        answer
    }
}

impl Operation for pb::DiagnoseRequest {
    type Answer = pb::DiagnoseResponse;

    async fn run(self, pipeline: &Pipeline, context: &Context) -> Result<Self::Answer, Problem> {
        if self.only_clocks {
            return Ok(pipeline.monitor.clocks());
        }
        context
            .call
            .keep_until_answered(context.call.acquire_response_permit(&pipeline.diagnoses).await?);
        let unready = match pipeline.probe(true).await {
            Ok(true) => String::new(),
            Ok(false) => StoreRefusal::Unbound.to_string(),
            Err(why) => why,
        };
        let witness = &pipeline.witness;
        let cluster_error =
            if unready.is_empty() { witness.cluster_error().await } else { String::new() };
        let has_cluster_gone_back = witness.has_cluster_gone_back();
        Ok(pb::DiagnoseResponse {
            unready,
            cluster_error,
            has_cluster_gone_back,
            full_prefixes: pipeline.full_prefixes(context).await,
            ..pipeline.monitor.diagnose(context).await
        })
    }
}

impl Call for pb::RecordBackupRequest {
    const RPC: rpcs::Rpc = rpcs::RECORD_BACKUP;
    type Operation = Self;
    type Response = pb::RecordBackupResponse;

    fn check(self) -> Result<Self, BadField> {
        Ok(self)
    }

    fn encode((): Answer<Self>, _: &Context) -> Self::Response {
        pb::RecordBackupResponse {}
    }
}

impl Operation for pb::RecordBackupRequest {
    type Answer = ();

    async fn run(self, pipeline: &Pipeline, _: &Context) -> Result<(), Problem> {
        pipeline.monitor.record_backup();
        Ok(())
    }
}

impl Call for pb::HistoryRequest {
    const RPC: rpcs::Rpc = rpcs::HISTORY;
    type Operation = Self;
    type Response = pb::HistoryResponse;

    /// A request for the history of one resource needs permission only for that resource.
    fn authorize(&self, context: &Context) -> Result<(), Problem> {
        context.authorize(if self.exact { &rpcs::GET } else { &Self::RPC }, &self.prefix)
    }

    fn check(self) -> Result<Self, BadField> {
        self.checked()
    }

    fn encode(mut answer: Answer<Self>, context: &Context) -> Self::Response {
        for pb::StaleRefusal { resource, principal, .. } in &mut answer.refusals {
            if !context.may_see_principals(resource_of_slot(resource).unwrap_or(resource)) {
                principal.clear();
            }
        }
        answer
    }
}

impl Operation for pb::HistoryRequest {
    type Answer = pb::HistoryResponse;

    async fn run(self, pipeline: &Pipeline, context: &Context) -> Result<Self::Answer, Problem> {
        context
            .call
            .keep_until_answered(context.call.acquire_response_permit(&pipeline.reads).await?);
        let (stale, now_ms) = (pipeline.stale.lock(), pipeline.monitor.clock.wall_clock_ms());
        // Ignores `to_ms`, because a stale write is refused only after its lease has ended.
        let is_asked =
            |it: &&pb::StaleRefusal| it.time_ms >= self.from_ms && self.covers(&it.resource);
        let mut refusals =
            Vec::from_iter(stale.recent.iter().map(|it| &it.0).filter(is_asked).cloned());
        refusals.sort_by_key(|it| it.time_ms);
        Ok(pb::HistoryResponse {
            now_ms,
            is_store: true,
            since_ms: stale
                .recent
                .complete_after_ms(&self.prefix)
                .max(pipeline.monitor.started_ms()),
            refusals,
            ..Default::default()
        })
    }
}
