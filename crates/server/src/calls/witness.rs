//! The calls with which stores check tokens, and their own databases.

use std::sync::Arc;

use futures_util::future::join_all;
use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::Problem;
use leasehold_api::pb::admin::v1 as pb;
use leasehold_core::{Answer, Command, LeaseState, StoreCounter};
use leasehold_host::{AuditGuard, Context};
use leasehold_types::{BadField, Caller, ClaimAnswer, Fault, FencingToken, LeaseKind, within};

use crate::pipeline::{Call, Pipeline, unexpected};

/// The number of tokens in one request, and of resources in one page.
const ITEMS_MAX: usize = 1_000;
/// The reason of a revocation in the history and the audit log.
const REFUSED: &str = "the store refuses its token";

/// A linearizable read. It does not wait in the fair queue of reads, because fenced writes wait for
/// it, and a store sends few.
async fn read<T: Send + 'static>(
    pipeline: &Pipeline,
    read: impl FnOnce(&LeaseState) -> T + Send + 'static,
) -> Result<T, Fault> {
    pipeline.node.barrier().await?;
    pipeline.node.query(read).await
}

/// The live lease that holds this name with this token, and its owner.
fn holder(state: &LeaseState, fenced_as: &str, token: u64) -> Option<(ClaimAnswer, Caller)> {
    let lease = state.lease_by_token(FencingToken::new(token)?);
    lease.filter(|(lease, _)| lease.fenced_as().as_str() == fenced_as)
}

impl Call for pb::PollRequest {
    const RPC: Rpc = rpcs::POLL;
    type Response = pb::PollResponse;

    async fn serve(self, pipeline: &Arc<Pipeline>, _: Context) -> Result<Self::Response, Problem> {
        let poll = move |state: &LeaseState| {
            let counter = state.store_counters().get(&self.counter_id).map(counter_to_wire);
            (counter, state.next_token().get(), state.now().0, state.proof_epoch())
        };
        let (counter, next_token, lease_time, epoch) = read(pipeline, poll).await?;
        let key =
            pipeline.prover.key_bytes(epoch).ok_or(Fault::NoLeader { leader_address: None })?;
        Ok(pb::PollResponse { next_token, proof_key: key.to_vec().into(), counter, lease_time })
    }
}

impl Call for pb::ListTokensRequest {
    const RPC: Rpc = rpcs::LIST_TOKENS;
    type Response = pb::ListTokensResponse;

    async fn serve(self, pipeline: &Arc<Pipeline>, _: Context) -> Result<Self::Response, Problem> {
        let after = Some(self.page_token).filter(|it| !it.is_empty());
        let page =
            read(pipeline, move |state| state.list_tokens(after.as_deref(), ITEMS_MAX)).await?;
        let last = page.get(ITEMS_MAX - 1).map(|(resource, _)| resource.to_string());
        let held = page.into_iter().filter(|(_, tokens)| !tokens.is_empty());
        let resources = held.map(|(resource, tokens)| pb::ResourceTokens {
            resource: resource.to_string(),
            tokens: tokens.into_iter().map(FencingToken::get).collect(),
        });
        let (resources, next_page_token) = (resources.collect(), last.unwrap_or_default());
        Ok(pb::ListTokensResponse { resources, next_page_token })
    }
}

impl Call for pb::ConfirmTokensRequest {
    const RPC: Rpc = rpcs::CONFIRM_TOKENS;
    type Response = pb::ConfirmTokensResponse;

    async fn serve(self, pipeline: &Arc<Pipeline>, _: Context) -> Result<Self::Response, Problem> {
        within("questions", self.questions.len(), 0, ITEMS_MAX)?;
        let answer = |state: &LeaseState, question: &pb::TokenQuestion| {
            let caller = Caller::from_number(question.caller);
            match holder(state, &question.fenced_as, question.token) {
                None => pb::TokenState::NotHeld,
                Some((lease, _)) if lease.kind == LeaseKind::Shared => pb::TokenState::Shared,
                Some((_, owner)) if owner.allows_token_use_by(caller) => pb::TokenState::Own,
                Some(_) => pb::TokenState::Foreign,
            }
        };
        let states = read(pipeline, move |state| {
            self.questions.iter().map(|question| answer(state, question).into()).collect()
        });
        Ok(pb::ConfirmTokensResponse { states: states.await? })
    }
}

impl Call for pb::ReportRefusalsRequest {
    const RPC: Rpc = rpcs::REPORT_REFUSALS;
    type Response = pb::ReportRefusalsResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        within("refusals", self.refusals.len(), 0, ITEMS_MAX)?;
        let live = read(pipeline, move |state| {
            let next_token = state.next_token().get();
            // A revocation helps only if the store will accept the next lease.
            let curable = self
                .refusals
                .into_iter()
                .filter(|it| it.token < it.smallest_accepted && it.smallest_accepted <= next_token);
            Vec::from_iter(curable.filter_map(|it| {
                let (lease, _) = holder(state, &it.fenced_as, it.token)?;
                (!lease.is_revoked).then_some((lease.resource, it.token))
            }))
        });
        let live = live.await?;
        let revocations = live.iter().map(|(resource, token)| {
            let (resource, token, reason) = (resource.to_string(), *token, REFUSED.into());
            let request = pb::RevokeRequest { resource, token, reason, validate_only: false };
            request.serve(pipeline, context.clone())
        });
        for revoked in join_all(revocations).await {
            // A refusal means that the lease has ended meanwhile.
            if let Err(Problem::Fault(fault)) = revoked {
                return Err(fault.into());
            }
        }
        Ok(pb::ReportRefusalsResponse {})
    }
}

impl Call for pb::SwapCounterRequest {
    const RPC: Rpc = rpcs::SWAP_COUNTER;
    type Response = pb::SwapCounterResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let (id, from) = (self.counter_id, self.from.map(counter_from_wire));
        let to = self.to.map(counter_from_wire);
        let to = to.ok_or_else(|| BadField::new("to", "nothing", "a counter"))?;
        let swap = pipeline.commit(&context, Command::SwapStoreCounter { id, from, to });
        let audit = || AuditGuard::begin(&context, "retires a database", "", &format!("{id:016x}"));
        let outcome = if to.is_retired { audit().run(swap).await } else { swap.await };
        match outcome?.answer {
            Answer::Swapped { done } => Ok(pb::SwapCounterResponse { done }),
            other => Err(unexpected(&other)),
        }
    }
}

impl Call for pb::ListCountersRequest {
    const RPC: Rpc = rpcs::LIST_COUNTERS;
    type Response = pb::ListCountersResponse;

    async fn serve(self, pipeline: &Arc<Pipeline>, _: Context) -> Result<Self::Response, Problem> {
        let counters = read(pipeline, |state| {
            state.store_counters().iter().map(|(id, it)| (*id, counter_to_wire(it))).collect()
        });
        Ok(pb::ListCountersResponse { counters: counters.await? })
    }
}

impl Call for pb::RotateProofKeyRequest {
    const RPC: Rpc = rpcs::ROTATE_PROOF_KEY;
    type Response = pb::RotateProofKeyResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let audit = AuditGuard::begin(&context, "replaces the key for proofs", "", "");
        match audit.run(pipeline.commit(&context, Command::RotateProofKey)).await?.answer {
            Answer::Rotated { epoch } => Ok(pb::RotateProofKeyResponse { rotations: epoch }),
            other => Err(unexpected(&other)),
        }
    }
}

const fn counter_to_wire(counter: &StoreCounter) -> pb::StoreCounter {
    let StoreCounter { count, value, floor, is_retired } = *counter;
    pb::StoreCounter { count, value, floor, is_retired }
}

const fn counter_from_wire(counter: pb::StoreCounter) -> StoreCounter {
    let pb::StoreCounter { count, value, floor, is_retired } = counter;
    StoreCounter { count, value, floor, is_retired }
}
