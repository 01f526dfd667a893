//! Explains why a request gets no response: first while it is retried, and again when it fails.

use std::future::Future;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};
use leasehold_admin::Finding;
use tokio::time::{Instant, sleep, timeout};

use crate::common::Common;
use crate::exit::{Exit, Failure, OTHER, UNAVAILABLE};
use crate::output::{Format, format_duration, say};

/// The diagnosis starts after this long without a response. The subcommand keeps running meanwhile.
const DIAGNOSIS_DELAY: Duration = Duration::from_secs(1);

/// Runs a subcommand that needs the cluster. If the cluster does not respond, reports the reason.
pub(crate) async fn diagnose_cluster(
    common: &Common,
    command: impl Future<Output = Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    run_with_diagnosis(&Common { store: Vec::new(), ..common.clone() }, command.boxed_local()).await
}

/// Runs a subcommand that needs the store. If the store does not respond, reports the reason.
pub(crate) async fn diagnose_store(
    common: &Common,
    command: impl Future<Output = Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    run_with_diagnosis(&Common { endpoints: Vec::new(), ..common.clone() }, command.boxed_local())
        .await
}

async fn run_with_diagnosis(
    common: &Common,
    mut command: LocalBoxFuture<'_, Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    let delay = DIAGNOSIS_DELAY.min(common.timeout / 2);
    // Shorten the timeout, so that the first diagnosis ends at the same time as the subcommand.
    let shortened = Common { timeout: common.timeout - delay, ..common.clone() };
    let waits = || !common.is_under_way.load(Ordering::Relaxed);
    // With JSON output, stderr gets exactly one object: the final error.
    let notify = |message: &str| {
        if waits() && common.output != Format::Json {
            say(&format!("leasehold: {message}; still trying"));
        }
    };
    let mut first_search = pin!(async {
        sleep(delay).await;
        let mut search = pin!(waits().then(|| outage(&shortened))?);
        if let Ok(found) = timeout(DIAGNOSIS_DELAY * 3, &mut search).await {
            return found;
        }
        notify(&format!("no response for {}", format_duration(delay + DIAGNOSIS_DELAY * 3)));
        search.await
    });
    let (ended, first) = tokio::select! {
        ended = &mut command => (ended, None),
        found = &mut first_search => {
            let found_at = Instant::now();
            if let Some(found) = &found {
                wrong_server_failure(found).map_or(Ok(()), Err)?;
                notify(&found.to_string());
            }
            (command.await, Some((found, found_at)))
        }
    };
    match ended {
        Err(failure) if failure.code == UNAVAILABLE => {
            let found = match first {
                None => first_search.await,
                Some((found, at)) if at.elapsed() < DIAGNOSIS_DELAY * 2 => found,
                // The subcommand has used up its timeout, so this diagnosis must be short.
                Some(_) => outage(&Common { timeout: delay, ..common.clone() }).await,
            };
            // Once the work has begun, the message says how far it got.
            let progress = (!waits()).then(|| format!("{failure}; "));
            let explain = |failure, found| {
                let explained = with_finding(failure, found);
                let progress = progress.as_deref().filter(|it| !it.starts_with(&explained.message));
                let message = format!("{}{}", progress.unwrap_or_default(), explained.message);
                Failure { message, ..explained }
            };
            Err(found.into_iter().fold(failure, explain))
        }
        ended => ended,
    }
}

async fn outage(common: &Common) -> Option<Finding> {
    common.inspector().ok()?.outage().await
}

/// Replaces the message with the reason why no server responded.
fn with_finding(failure: Failure, found: Finding) -> Failure {
    // The diagnosis can time out on a busy machine. It must not hide the library's hint about TLS,
    // or a server's response about the token.
    let names_setting =
        |text: &str| ["LEASEHOLD_CA", "LEASEHOLD_CERT"].iter().any(|it| text.contains(it));
    let hides_hint = names_setting(&failure.message) && !names_setting(&found.remedy);
    if found.reason == "NO_ANSWER" && (hides_hint || failure.reason.starts_with("BEARER_")) {
        return failure;
    }
    let doubt = if failure.may_have_applied { ". The request may have taken effect" } else { "" };
    wrong_server_failure(&found)
        .unwrap_or(Failure { message: format!("{found}{doubt}"), ..failure })
}

/// The failure for an address that reaches the wrong server. Its exit code is 1, not 69, because a
/// retry cannot help.
fn wrong_server_failure(found: &Finding) -> Option<Failure> {
    (found.reason == "WRONG_SERVER").then(|| Failure::new(OTHER, found.reason, found))
}

#[cfg(test)]
mod tests {
    use leasehold_admin::{Error, Severity};
    use leasehold_net::TlsRejection;
    use leasehold_types::Fault;

    use super::*;

    #[test]
    fn a_diagnosis_without_a_response_does_not_replace_a_hint_about_tls() {
        let (server, problem, remedy) = Default::default();
        let found =
            Finding { severity: Severity::Down, reason: "NO_ANSWER", server, problem, remedy };
        for rejection in [TlsRejection::PlainText, TlsRejection::UntrustedCertificate] {
            let failure = Failure::from(Fault::Unreachable { why: rejection.to_string() });
            assert_eq!(with_finding(failure.clone(), found.clone()), failure);
        }
    }

    #[test]
    fn a_diagnosis_still_says_whether_the_request_may_have_taken_effect() {
        let (server, problem, remedy) = Default::default();
        let found =
            Finding { severity: Severity::Down, reason: "NO_ANSWER", server, problem, remedy };
        for (fault, is_unknown) in [
            (Fault::OutcomeUnknown { why: String::new() }, true),
            (Fault::NodeRemoved { others: String::new() }, false),
        ] {
            let failure = with_finding(Error::Request(fault.into()).into(), found.clone());
            assert_eq!(failure.message.contains("may have taken effect"), is_unknown);
            assert_eq!(failure.reason == "OUTCOME_UNKNOWN", is_unknown);
        }
    }
}
