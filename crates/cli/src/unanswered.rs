//! Explains why a request gets no answer: first while it is retried, and again when it fails.

use std::future::Future;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};
use leasehold_admin::Error;
use tokio::time::{Instant, sleep, timeout};

use crate::common::Common;
use crate::exit::{Exit, Failure, OTHER, UNAVAILABLE};
use crate::output::{Format, human, say};

/// After this time without an answer, this module begins to look for the reason. The verb goes on
/// meanwhile.
const SOON: Duration = Duration::from_secs(1);

pub(crate) enum Reason {
    /// The address belongs to another kind of server. A retry cannot help.
    WrongServer(String),
    /// Too few servers answer.
    Silence(String),
}

/// Runs a verb that needs the cluster. If the cluster does not answer, reports the reason.
pub(crate) async fn of_cluster(
    common: &Common,
    verb: impl Future<Output = Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    explained(common, verb.boxed_local(), cluster_reason).await
}

/// Runs a verb that needs the store. If the store does not answer, reports the reason.
pub(crate) async fn of_store(
    common: &Common,
    verb: impl Future<Output = Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    explained(common, verb.boxed_local(), store_reason).await
}

async fn explained(
    common: &Common,
    mut verb: LocalBoxFuture<'_, Result<Exit, Failure>>,
    reason: impl AsyncFn(&Common) -> Option<Reason>,
) -> Result<Exit, Failure> {
    let delay = SOON.min(common.timeout / 2);
    // The first search ends when the verb's own timeout does.
    let shortened = Common { timeout: common.timeout - delay, ..common.clone() };
    let waits = || !common.has_acquired.load(Ordering::Relaxed);
    // With JSON output, stderr gets exactly one object: the final error.
    let notify = |message: &str| {
        if waits() && common.output != Format::Json {
            say(&format!("leasehold: {message}; still trying"));
        }
    };
    let mut first_search = pin!(async {
        sleep(delay).await;
        let mut search = pin!(waits().then(|| reason(&shortened))?);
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
            match &found {
                Some(Reason::WrongServer(message)) => return Err(wrong_server(message.clone())),
                Some(Reason::Silence(message)) => notify(message),
                None => {}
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
                Some(_) => reason(&Common { timeout: delay, ..common.clone() }).await,
            };
            Err(found.into_iter().fold(failure, Failure::because_of))
        }
        ended => ended,
    }
}

impl Failure {
    /// Replaces the message with the reason why no server answered.
    pub(crate) fn because_of(self, found: Reason) -> Self {
        match found {
            Reason::WrongServer(message) => wrong_server(message),
            Reason::Silence(message) if self.may_have_applied => {
                Self { message: format!("{message}; the request may have taken effect"), ..self }
            }
            Reason::Silence(message) => Self { message, ..self },
        }
    }
}

/// Finds out why the cluster does not answer.
async fn cluster_reason(common: &Common) -> Option<Reason> {
    let diagnosis = common.admin().diagnose().await;
    // The client library reports that itself, and knows whether it stops the request.
    if diagnosis.conflict().is_some() {
        return None;
    }
    let (first, _) = diagnosis.nodes().first()?;
    if diagnosis.nodes().iter().all(|(_, answer)| *answer == Err(Error::WrongService))
        && is_store(common, first).await
    {
        return Some(Reason::WrongServer(format!(
            "{first} is a store, not a lease node (it does not serve \
             leasehold.lease.v1.LeaseService); check --endpoints"
        )));
    }
    let problem = diagnosis.problem().filter(|problem| !problem.serves)?;
    Some(Reason::Silence(problem.message))
}

/// Finds out why the store does not answer.
pub(crate) async fn store_reason(common: &Common) -> Option<Reason> {
    let address = common.store.first()?;
    match common.admin().node_status(address).await {
        Ok(node) => Some(Reason::WrongServer(format!(
            "{address} is the lease node {}, not a store (it does not serve \
             leasehold.store.v1.StoreService); check --store",
            node.name
        ))),
        // The server answered and is a store, so the address is right.
        Err(Error::WrongService) => None,
        Err(why) => Some(Reason::Silence(format!(
            "the store {address} does not answer ({why}); is the address right, and does the store \
             run?"
        ))),
    }
}

/// The exit code is 1 and not 69, because a retry cannot help.
fn wrong_server(message: String) -> Failure {
    Failure::new(OTHER, "WRONG_SERVER", message)
}

async fn is_store(common: &Common, address: &str) -> bool {
    match (Common { store: vec![address.to_owned()], ..common.clone() }).store_client("") {
        Ok(client) => client.status().await.is_ok(),
        Err(_) => false,
    }
}
