//! Audit logging of admin operations.

use crate::context::Context;
use crate::repeats::ADMIN_OPERATION;

/// A guard that writes the audit line of an admin operation. It writes on drop, because a client
/// can cancel a call that has already taken effect. These lines are never rate-limited.
#[derive(Debug)]
pub struct AuditGuard {
    context: Context,
    what: &'static str,
    resource: String,
    reason: String,
    /// `None` if the operation continues after its call returns.
    outcome: Option<String>,
}

impl AuditGuard {
    /// Begins an operation. `resource` is empty if it applies to the whole cluster or store.
    pub fn begin(context: &Context, what: &'static str, resource: &str, reason: &str) -> Self {
        let outcome = Some("unknown, because the call ended early".to_owned());
        let (resource, reason) = (resource.to_owned(), truncate_for_log(reason));
        Self { context: context.clone(), what, resource, reason, outcome }
    }

    /// Sets the outcome.
    pub fn record<T>(&mut self, result: &Result<T, impl ToString>) {
        let error = result.as_ref().err().map(ToString::to_string);
        self.outcome = Some(truncate_for_log(error.as_deref().unwrap_or("done")));
    }

    /// Records that the operation is still in progress. These lines are rate-limited, because the
    /// client polls.
    pub fn record_progress(&mut self) {
        self.outcome = None;
    }

    /// Runs the operation, and writes the audit line with its outcome.
    pub async fn run<T, E: ToString>(
        mut self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let result = work.await;
        self.record(&result);
        result
    }
}

impl Drop for AuditGuard {
    fn drop(&mut self) {
        let Self { context, what, resource, reason, outcome } = &*self;
        let (principal, address) = context.identity();
        let Some(outcome) = outcome else {
            let outcome = "in progress";
            return tracing::info!(target: "audit", %principal, address, reason, outcome, "{what}");
        };
        tracing::info!(
            name: ADMIN_OPERATION, target: "audit",
            %principal, address, resource, reason, outcome, "{what}"
        );
    }
}

/// Truncates a reason or an error, which may quote a very long request field.
fn truncate_for_log(text: &str) -> String {
    format!("{text:.1024}")
}
