//! The path of every request, whatever its transport:
//!
//! ```text
//! Context -> authorize -> check fields -> witness -> admit -> engine -> audit, count, encode
//!            \------- prepare -------/    \--------- run ---------/     \----- finish -----/
//! ```
//!
//! [`Pipeline::prepare`] and [`Pipeline::finish`] are synchronous, so neither can wait for the
//! disk. `calls` implements the steps for each API call.

mod calls;
mod diagnostics;
mod fenced;
mod usage;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::Problem;
use leasehold_host::{AuditGuard, Context, Monitor, Protection};
use leasehold_limits::table::{STORE_BACKUPS, STORE_READS_WAITING};
use leasehold_limits::{FairSemaphore, Quota};
use leasehold_net::CLUSTER_ID_HEADER;
use leasehold_types::{BadField, ClusterId, RESOURCE_NAME_BYTES_MAX, StoreRefusal, exit_code};
use parking_lot::Mutex;

use crate::execution::Execution;
use crate::meter::Meter;
use crate::rules::{
    LowerFloor, Prune, PruneResult, Request, RequestResult, Reset, Restore, RestoreStep,
    check_cluster,
};
use crate::store::Store;
use crate::witness::Witness;
use diagnostics::StaleRefusals;
pub(crate) use fenced::FencedWrite;

/// Limit on concurrent read calls. Each one needs up to 3 MiB of memory until its response is sent.
const CONCURRENT_READS: usize = 4;
/// Limit on concurrent reads with a token. They have permits of their own, because in PostgreSQL
/// they wait until the high-water mark is durable.
const CONCURRENT_FENCED_READS: usize = 8;

/// A call of the API. Its request message implements this trait.
pub(crate) trait Call: Send {
    const RPC: Rpc;
    type Operation: Operation;
    type Response;

    fn authorize(&self, context: &Context) -> Result<(), Problem> {
        context.authorize(&Self::RPC, "")
    }

    /// The resource, if the request has a token that can be stale.
    fn fenced_resource(&self) -> Option<&str> {
        None
    }

    /// The database id that the client expects. 0 disables the check.
    fn database_id(&self) -> u64 {
        0
    }

    /// The field for the cluster that the client expects, if the request has one.
    fn cluster_id(&mut self) -> Option<&mut String> {
        None
    }

    fn check(self) -> Result<Self::Operation, BadField>;

    fn encode(answer: Answer<Self>, context: &Context) -> Self::Response;
}

pub(crate) type Answer<C> = <<C as Call>::Operation as Operation>::Answer;

/// A validated request. Several calls can share one operation type.
pub(crate) trait Operation {
    type Answer;

    /// The audit record for this operation. `None` unless it is an operator's call.
    fn audit(&self, _: &Context) -> Option<AuditGuard> {
        None
    }

    /// Admits the operation within its limits, and passes it to the engine.
    async fn run(self, pipeline: &Pipeline, context: &Context) -> Result<Self::Answer, Problem>;
}

/// The request details that [`Pipeline::finish`] needs.
pub(crate) struct RequestInfo {
    began: Instant,
    fenced: Option<String>,
}

impl RequestInfo {
    pub(crate) fn of(message: Option<&impl Call>) -> Self {
        // The resource name is not validated yet, and can be as long as a message.
        let fenced = message
            .and_then(Call::fenced_resource)
            .filter(|it| it.len() <= RESOURCE_NAME_BYTES_MAX);
        Self { began: Instant::now(), fenced: fenced.map(str::to_owned) }
    }
}

#[derive(Debug)]
pub(crate) struct Pipeline {
    pub(crate) store: Store,
    witness: Arc<Witness>,
    meter: Arc<Meter>,
    pub(crate) protection: Protection,
    monitor: Arc<Monitor>,
    /// The runtime of the store's tasks. `None` in a simulation.
    runtime: Option<tokio::runtime::Handle>,
    reads: FairSemaphore,
    fenced_reads: FairSemaphore,
    diagnoses: FairSemaphore,
    backups: Quota,
    /// Number of writes and reads that were refused as stale since the process started.
    stale_refused: AtomicU64,
    stale: Mutex<StaleRefusals>,
}

impl Pipeline {
    pub(crate) fn new(
        store: Store,
        witness: Arc<Witness>,
        protection: Protection,
        monitor: Arc<Monitor>,
    ) -> Arc<Self> {
        let stale = StaleRefusals::new(monitor.prefixes.labels().count());
        let is_real = matches!(store.execution, Execution::Threads);
        let pipeline = Arc::new(Self {
            runtime: tokio::runtime::Handle::try_current().ok().filter(|_| is_real),
            meter: Arc::new(Meter::new(store.engine.clone())),
            store,
            witness,
            protection,
            monitor,
            diagnoses: FairSemaphore::new(CONCURRENT_READS, STORE_READS_WAITING),
            reads: FairSemaphore::new(CONCURRENT_READS, STORE_READS_WAITING),
            fenced_reads: FairSemaphore::new(CONCURRENT_FENCED_READS, STORE_READS_WAITING),
            backups: Quota::new(STORE_BACKUPS, STORE_BACKUPS),
            stale_refused: AtomicU64::new(0),
            stale: Mutex::new(stale),
        });
        pipeline.monitor.attach(Arc::<Self>::downgrade(&pipeline));
        pipeline
    }

    /// Takes one request through all steps.
    pub(crate) async fn call<C: Call>(
        &self,
        context: &Context,
        mut message: C,
    ) -> Result<C::Response, Problem> {
        let ticket = RequestInfo::of(Some(&message));
        let unchecked =
            context.expected_cluster.as_deref().filter(|_| message.cluster_id().is_none());
        let prepared = async {
            let operation = self.prepare(context, message)?;
            if let Some(expected) = unchecked.map(ClusterId::new).transpose()?
                && let Some(own) = self.store.engine.probe(context.source(), false).await?
            {
                check_cluster(Some(&own), Some(&expected))?;
            }
            Ok(operation)
        };
        let (audit, answer) = match prepared.await {
            Ok(operation) => (operation.audit(context), operation.run(self, context).await),
            Err(problem) => (None, Err(problem)),
        };
        self.finish::<C>(context, ticket, audit, answer)
    }

    /// Copies the expected cluster id into the request, because the engine checks it in a
    /// transaction.
    pub(crate) fn prepare<C: Call>(
        &self,
        context: &Context,
        mut message: C,
    ) -> Result<C::Operation, Problem> {
        if let Some((field, header)) = message.cluster_id().zip(context.expected_cluster.as_deref())
        {
            let header = ClusterId::new(header)?.to_string();
            if !field.is_empty() && *field != header {
                let allowed = format!("{header:?}, as in the header {CLUSTER_ID_HEADER}");
                let got = format!("{:?}", format!("{field:.256}"));
                return Err(BadField::new("cluster_id", got, allowed).into());
            }
            *field = header;
        }
        message.authorize(context)?;
        if ![0, self.store.engine.database_id()].contains(&message.database_id()) {
            return Err(StoreRefusal::WrongDatabase.into());
        }
        Ok(message.check()?)
    }

    pub(crate) fn finish<C: Call>(
        &self,
        context: &Context,
        ticket: RequestInfo,
        audit: Option<AuditGuard>,
        answer: Result<Answer<C>, Problem>,
    ) -> Result<C::Response, Problem> {
        if let Some(mut audit) = audit {
            audit.record(&answer);
        }
        if answer.as_ref().is_err_and(|problem| problem.codes().exit_code == exit_code::STALE) {
            self.stale_refused.fetch_add(1, Ordering::Relaxed);
        }
        if let (Some(resource), Err(problem)) = (ticket.fenced, &answer) {
            self.record_if_stale(context, (resource, C::RPC == rpcs::STORE_WRITE), problem);
        }
        self.monitor.count(&C::RPC, context.client(), answer.as_ref().err());
        self.monitor.time(&C::RPC, ticket.began.elapsed());
        answer.map(|answer| C::encode(answer, context))
    }
}

impl Operation for Request {
    type Answer = RequestResult;

    fn audit(&self, context: &Context) -> Option<AuditGuard> {
        let (what, details) = match self {
            Self::Write(..)
            | Self::Raise { .. }
            | Self::Prune(..)
            | Self::Restore(_)
            | Self::Counter(_) => {
                return None;
            }
            Self::Adopt { cluster_id, first_token, .. } => {
                ("adopts a cluster", format!("{cluster_id} from token {first_token}"))
            }
            Self::LowerFloor(LowerFloor { from, to, .. }) => {
                ("lowers a floor", format!("from {from} to token {to}"))
            }
            Self::Reset(Reset { from, to, .. }) => {
                ("resets a mark", format!("from {from} to token {to}"))
            }
        };
        Some(AuditGuard::begin(context, what, self.resource(), &details))
    }

    async fn run(
        mut self,
        pipeline: &Pipeline,
        context: &Context,
    ) -> Result<RequestResult, Problem> {
        if let Self::Adopt { counter_id, .. } = &mut self {
            *counter_id = pipeline.witness.random().max(1);
        }
        let binds = matches!(
            self,
            Self::Adopt { .. } | Self::Restore(Restore { step: RestoreStep::Finish { .. }, .. })
        );
        let outcome = pipeline.store.apply(context.source(), self).await;
        if binds {
            pipeline.witness.on_rebound();
            pipeline.meter.clear();
        }
        outcome
    }
}

impl Operation for Prune {
    type Answer = PruneResult;

    /// Audits only the first step, because a large prune has thousands of steps.
    fn audit(&self, context: &Context) -> Option<AuditGuard> {
        let details = format!("below token {}", self.floor);
        self.after
            .is_empty()
            .then(|| AuditGuard::begin(context, "prunes marks", &self.prefix, &details))
    }

    async fn run(self, pipeline: &Pipeline, context: &Context) -> Result<PruneResult, Problem> {
        Ok(Request::Prune(self).run(pipeline, context).await?.into_prune())
    }
}

impl Operation for Restore {
    /// The number of discarded rows.
    type Answer = u64;

    fn audit(&self, context: &Context) -> Option<AuditGuard> {
        let Self { id, cluster_id, step, .. } = self;
        let (what, details) = match step {
            RestoreStep::Begin { .. } => ("begins a restore", format!("{id:016x}")),
            RestoreStep::Part(_) => return None,
            RestoreStep::Finish { floor, .. } => {
                ("finishes a restore", format!("{id:016x} for {cluster_id} from token {floor}"))
            }
        };
        Some(AuditGuard::begin(context, what, "", &details))
    }

    async fn run(self, pipeline: &Pipeline, context: &Context) -> Result<u64, Problem> {
        let result = Request::Restore(self).run(pipeline, context).await?;
        Ok(if let RequestResult::Restore { discarded } = result { discarded } else { 0 })
    }
}
