//! Explains why a request gets no answer: first while it is retried, and again when it fails.

use std::future::Future;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};
use leasehold_admin::Finding;
use tokio::time::{Instant, sleep, timeout};

use crate::common::Common;
use crate::exit::{Exit, Failure, OTHER, UNAVAILABLE};
use crate::output::{Format, human, say};

/// After this time without an answer, this module begins to look for the reason. The verb goes on
/// meanwhile.
const SOON: Duration = Duration::from_secs(1);

/// Runs a verb that needs the cluster. If the cluster does not answer, reports the reason.
pub(crate) async fn of_cluster(
    common: &Common,
    verb: impl Future<Output = Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    explained(&Common { store: Vec::new(), ..common.clone() }, verb.boxed_local()).await
}

/// Runs a verb that needs the store. If the store does not answer, reports the reason.
pub(crate) async fn of_store(
    common: &Common,
    verb: impl Future<Output = Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    explained(&Common { endpoints: Vec::new(), ..common.clone() }, verb.boxed_local()).await
}

async fn explained(
    common: &Common,
    mut verb: LocalBoxFuture<'_, Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    let delay = SOON.min(common.timeout / 2);
    // The first search ends when the verb's own timeout does.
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
        if let Ok(found) = timeout(SOON * 3, &mut search).await {
            return found;
        }
        notify(&format!("no answer for {}", human(delay + SOON * 3)));
        search.await
    });
    let (ended, first) = tokio::select! {
        ended = &mut verb => (ended, None),
        found = &mut first_search => {
            let found_at = Instant::now();
            if let Some(found) = &found {
                wrong_server(found).map_or(Ok(()), Err)?;
                notify(&found.to_string());
            }
            (verb.await, Some((found, found_at)))
        }
    };
    match ended {
        Err(failure) if failure.code == UNAVAILABLE => {
            let found = match first {
                None => first_search.await,
                Some((found, at)) if at.elapsed() < SOON * 2 => found,
                // The verb has used up its timeout, so this search must be short.
                Some(_) => outage(&Common { timeout: delay, ..common.clone() }).await,
            };
            Err(found.into_iter().fold(failure, because_of))
        }
        ended => ended,
    }
}

async fn outage(common: &Common) -> Option<Finding> {
    common.inspector().ok()?.outage().await
}

/// Replaces the message with the reason why no server answered.
fn because_of(failure: Failure, found: Finding) -> Failure {
    let doubt = if failure.may_have_applied { ". The request may have taken effect" } else { "" };
    wrong_server(&found).unwrap_or(Failure { message: format!("{found}{doubt}"), ..failure })
}

/// The exit code is 1 and not 69, because a retry cannot help.
fn wrong_server(found: &Finding) -> Option<Failure> {
    (found.reason == "WRONG_SERVER").then(|| Failure::new(OTHER, found.reason, found))
}
