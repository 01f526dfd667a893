//! Reads and writes with a token. The witness testifies before the engine sees them.

use leasehold_api::Problem;
use leasehold_host::Context;
use leasehold_types::{CheckedWrite, GrantProof, ResourceName};

use super::{Operation, Pipeline};
use crate::rules::{Page, Query, Request, RequestResult, WriteResult, request_bytes};
use crate::witness::{Presented, Testimony};

/// An operation, and the proof that came with its token.
pub(crate) struct Fenced<T> {
    pub(super) operation: T,
    pub(super) proof: Option<GrantProof>,
}

pub(crate) type FencedWrite = Fenced<CheckedWrite>;

impl Pipeline {
    /// The problem for the client of a fenced request that the engine has not accepted.
    pub(crate) fn explain(
        &self,
        context: &Context,
        resource: &ResourceName,
        testimony: Testimony,
        problem: Problem,
    ) -> Problem {
        match self.witness.explain(resource, testimony, problem) {
            Problem::Access(refusal) => context.audit_refusal(refusal).into(),
            problem => problem,
        }
    }
}

impl FencedWrite {
    pub(crate) fn bytes(&self) -> usize {
        request_bytes(&self.operation.mutations)
    }

    /// The request for the engine, and the arguments for [`Pipeline::explain`].
    pub(crate) async fn with_testimony(
        self,
        pipeline: &Pipeline,
        context: &Context,
    ) -> Result<(Request, ResourceName, Testimony), Problem> {
        let Self { operation: write, proof } = self;
        let (resource, token, caller) = (write.resource.clone(), write.token, context.caller());
        let presented = Presented { resource: &resource, token, proof, caller, is_write: true };
        let testimony = pipeline.witness.testify(&presented).await;
        let quotas = pipeline.quotas_of(write.resource.as_str());
        let allowance = pipeline.meter.reserve(context.source(), &write, &quotas).await?;
        Ok((Request::Write(write, testimony.confirmation(), allowance), resource, testimony))
    }
}

impl Operation for FencedWrite {
    type Answer = WriteResult;

    async fn run(self, pipeline: &Pipeline, context: &Context) -> Result<WriteResult, Problem> {
        let (request, resource, testimony) = self.with_testimony(pipeline, context).await?;
        let outcome =
            pipeline.store.apply(context.source(), request).await.map(RequestResult::into_write);
        outcome.map_err(|problem| pipeline.explain(context, &resource, testimony, problem))
    }
}

impl Operation for Fenced<Query> {
    type Answer = Page;

    async fn run(self, pipeline: &Pipeline, context: &Context) -> Result<Page, Problem> {
        let Self { operation: mut query, proof } = self;
        let Some(token) = query.token else { return read(pipeline, context, query).await };
        let (resource, caller) = (query.resource.clone(), context.caller());
        let presented = Presented { resource: &resource, token, proof, caller, is_write: false };
        let testimony = pipeline.witness.testify(&presented).await;
        query.confirmation = testimony.confirmation();
        let page = read(pipeline, context, query).await;
        page.map_err(|problem| pipeline.explain(context, &resource, testimony, problem))
    }
}

async fn read(pipeline: &Pipeline, context: &Context, query: Query) -> Result<Page, Problem> {
    let reads = if query.token.is_some() { &pipeline.fenced_reads } else { &pipeline.reads };
    let permit = |bytes| async move {
        let _held = context.call.hold(bytes)?;
        Ok(context.call.acquire_response_permit(reads).await?)
    };
    let (page, permit) = pipeline.store.read(context.source(), query, permit).await?;
    context.call.keep_until_answered(permit);
    Ok(page)
}
