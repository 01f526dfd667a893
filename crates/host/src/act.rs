//! The audit line for an operator's act.

use crate::context::Context;
use crate::repeats::ACT;

/// An operator's act. Dropping it writes the audit line, because a client can cancel a call that
/// has had its effect. Such lines are never left out.
#[derive(Debug)]
pub struct Act {
    context: Context,
    what: &'static str,
    resource: String,
    reason: String,
    /// `None` if the act goes on after its call.
    outcome: Option<String>,
}

impl Act {
    /// Begins an act. `resource` is empty for an act on the whole cluster or store.
    pub fn begin(context: &Context, what: &'static str, resource: &str, reason: &str) -> Self {
        let outcome = Some("unknown, because the call ended early".to_owned());
        let (resource, reason) = (resource.to_owned(), shortened(reason));
        Self { context: context.clone(), what, resource, reason, outcome }
    }

    /// Sets the outcome.
    pub fn record<T>(&mut self, result: &Result<T, impl ToString>) {
        let error = result.as_ref().err().map(ToString::to_string);
        self.outcome = Some(shortened(error.as_deref().unwrap_or("done")));
    }

    /// Records that the act goes on. If there are many such lines, they are only counted, because
    /// the client asks again and again.
    pub fn record_progress(&mut self) {
        self.outcome = None;
    }

    /// Does the work, and writes the line with its outcome.
    pub async fn run<T, E: ToString>(
        mut self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let result = work.await;
        self.record(&result);
        result
    }
}

impl Drop for Act {
    fn drop(&mut self) {
        let Self { context, what, resource, reason, outcome } = &*self;
        let (principal, address) = context.identity();
        let Some(outcome) = outcome else {
            let outcome = "under way";
            return tracing::info!(target: "audit", %principal, address, reason, outcome, "{what}");
        };
        tracing::info!(
            name: ACT, target: "audit", %principal, address, resource, reason, outcome, "{what}"
        );
    }
}

/// A reason or an error can quote a field that is as long as a message.
fn shortened(text: &str) -> String {
    format!("{text:.1024}")
}
