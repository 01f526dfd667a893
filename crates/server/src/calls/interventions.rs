//! Takes a lease away from its holder: by a revocation, or by a forced release.

use std::sync::Arc;

use futures_util::FutureExt;
use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::pb::admin::v1 as pb;
use leasehold_api::{Problem, duration_from_ms};
use leasehold_core::{Answer, Command, LeaseState, Outcome};
use leasehold_host::{AuditGuard, Context};
use leasehold_types::{BadField, Fault, FencingToken, Refusal, ResourceName, check_text};

use crate::pipeline::{Call, Pipeline, redact_other_lease, unexpected};

impl Call for pb::RevokeRequest {
    const RPC: Rpc = rpcs::REVOKE;
    type Response = pb::RevokeResponse;

    fn name(&self) -> &str {
        &self.resource
    }

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let Self { resource, token, reason, validate_only } = self;
        let act = Intervention::new(&resource, token, reason)?;
        let (resource, token) = (act.resource.clone(), act.token);
        let (revision, lease) = if validate_only {
            pipeline.node.barrier().await?;
            let asked = resource.clone();
            let read = move |it: &LeaseState| (it.revision(), it.lease_with_token(&asked, token));
            let (revision, lease) = pipeline.node.query(read).await?;
            (revision, lease.map_err(|refusal| redact_other_lease(&context, refusal))?)
        } else {
            let (own, caller) = (pipeline.clone(), context.clone());
            let commit =
                async move { own.commit(&caller, Command::Revoke { resource, token }).await };
            match act.run(pipeline, context, InterventionKind::Revocation, commit).await? {
                Outcome { revision, answer: Answer::Claim(lease), .. } => (revision, lease),
                other => return Err(unexpected(&other.answer)),
            }
        };
        let ends_in = Some(duration_from_ms(lease.valid_for_ms));
        Ok(pb::RevokeResponse { revision: revision.0, ends_in })
    }
}

impl Call for pb::ForceReleaseRequest {
    const RPC: Rpc = rpcs::FORCE_RELEASE;
    type Response = pb::ForceReleaseResponse;

    fn name(&self) -> &str {
        &self.resource
    }

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let Self { resource, token, reason, work_stopped } = self;
        let act = Intervention::new(&resource, token, reason)?;
        let (own, caller) = (pipeline.clone(), context.clone());
        let (resource, token) = (act.resource.clone(), act.token);
        let release =
            async move { release_in_steps(&own, &caller, &resource, token, work_stopped).await };
        act.run(pipeline, context, InterventionKind::ForcedRelease { work_stopped }, release).await
    }
}

/// An operator's request to revoke or force-release the lease of another client.
struct Intervention {
    resource: ResourceName,
    token: FencingToken,
    reason: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum InterventionKind {
    Revocation,
    ForcedRelease { work_stopped: bool },
}

impl InterventionKind {
    fn name_in_audit_log(self) -> &'static str {
        match self {
            Self::Revocation => "revocation",
            Self::ForcedRelease { work_stopped: false } => "forced release",
            Self::ForcedRelease { work_stopped: true } => "forced release without lock-delay",
        }
    }
}

impl Intervention {
    fn new(resource: &str, token: u64, reason: String) -> Result<Self, BadField> {
        let (resource, token) = (ResourceName::new(resource)?, FencingToken::from_wire(token)?);
        check_text("reason", &reason, 1..=256, "1 to 256 bytes without control characters")?;
        Ok(Self { resource, token, reason })
    }

    /// Runs `commit`, and records the operator's reason in the history and the audit log.
    async fn run<T: Send + 'static>(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
        kind: InterventionKind,
        commit: impl Future<Output = Result<T, Problem>> + Send + 'static,
    ) -> Result<T, Problem> {
        let Self { resource, token, reason } = self;
        let (own, (reply, outcome)) = (pipeline.clone(), tokio::sync::oneshot::channel());
        let task = async move {
            let result = commit.await;
            if result.is_ok() {
                own.history.on_intervention(pb::ForcedRelease {
                    resource: resource.to_string(),
                    token: token.get(),
                    principal: context.call.principal.to_string(),
                    reason: reason.clone(),
                    is_revocation: kind == InterventionKind::Revocation,
                });
            }
            let (action, reason) = (kind.name_in_audit_log(), format!("token {token}: {reason}"));
            AuditGuard::begin(&context, action, resource.as_str(), &reason).record(&result);
            drop(reply.send(result));
        };
        // Runs in a separate task, so that cancelling the call cannot leave shared leases partly
        // released or skip the audit line.
        pipeline.node.runtime().spawn(task.boxed());
        outcome.await.map_err(|_| Fault::OutcomeUnknown { why: "the node stopped".to_owned() })?
    }
}

/// Commits a forced release. A large group of shared leases needs several log entries.
async fn release_in_steps(
    pipeline: &Pipeline,
    context: &Context,
    resource: &ResourceName,
    token: FencingToken,
    work_stopped: bool,
) -> Result<pb::ForceReleaseResponse, Problem> {
    let first = Command::Release {
        resource: resource.clone(),
        token,
        caller: None,
        work_stopped,
        is_abandoned: false,
    };
    let mut outcome = pipeline.commit(context, first).await?;
    if let Answer::Released { was_held: false } = outcome.answer {
        return Err(Refusal::NotHolder { token }.into());
    }
    while let Answer::ReleasedPart { up_to } = outcome.answer {
        let next = Command::ReleaseRest { resource: resource.clone(), token, work_stopped, up_to };
        outcome = pipeline.commit(context, next).await.map_err(|problem| Fault::OutcomeUnknown {
            why: format!(
                "some shared leases have ended, but others may remain ({problem}); retry the call"
            ),
        })?;
    }
    Ok(pb::ForceReleaseResponse { revision: outcome.revision.0 })
}
