//! Explains why a request gets no answer: first while it is retried, and again when it fails.

use std::future::Future;
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};
use leasehold_client::{StoreClient, StoreConfig};

use crate::common::Common;
use crate::connect::connector;
use crate::diagnosis::Members;
use crate::exit::{Exit, Failure, OTHER, UNAVAILABLE};
use crate::output::{Format, say};
use crate::supervise::node::{self, NOT_A_LEASE_NODE};

/// After this time without an answer, this module looks for the reason. An election takes less.
const SOON: Duration = Duration::from_secs(1);
/// How long a server may take to say what kind of server it is.
const PATIENCE: Duration = Duration::from_millis(500);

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
    explained(common, verb.boxed_local(), async || cluster_reason(common).await).await
}

/// Runs a verb that needs the store. If the store does not answer, reports the reason.
pub(crate) async fn of_store(
    common: &Common,
    verb: impl Future<Output = Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    explained(common, verb.boxed_local(), async || store_reason(common).await).await
}

async fn explained(
    common: &Common,
    mut verb: LocalBoxFuture<'_, Result<Exit, Failure>>,
    reason: impl AsyncFn() -> Option<Reason>,
) -> Result<Exit, Failure> {
    let soon = async {
        tokio::time::sleep(SOON).await;
        reason().await
    };
    let ended = tokio::select! {
        ended = &mut verb => ended,
        found = soon => match found {
            Some(Reason::WrongServer(message)) => return Err(wrong_server(message)),
            Some(Reason::Silence(message)) => {
                // With JSON output, stderr gets exactly one object: the final error.
                if common.output != Format::Json {
                    say(&format!("leasehold: {message}; still trying"));
                }
                verb.await
            }
            None => verb.await,
        }
    };
    match ended {
        Err(failure) if failure.code == UNAVAILABLE => Err(match reason().await {
            Some(found) => failure.because_of(found),
            None => failure,
        }),
        ended => ended,
    }
}

impl Failure {
    /// Replaces the message with the reason why no server answered.
    pub(crate) fn because_of(self, found: Reason) -> Self {
        match found {
            Reason::WrongServer(message) => wrong_server(message),
            Reason::Silence(message) => Self { message, ..self },
        }
    }
}

/// Finds out why the cluster does not answer.
async fn cluster_reason(common: &Common) -> Option<Reason> {
    let members = Members::ask(common).await;
    // The client library reports that itself, and knows whether it stops the request.
    if members.other_clusters(&common.cluster_id).is_some() {
        return None;
    }
    let (first, _) = members.nodes().first()?;
    let is_other =
        |answer: &Result<_, String>| answer.as_ref().is_err_and(|why| why == NOT_A_LEASE_NODE);
    if members.nodes().iter().all(|(_, answer)| is_other(answer)) && is_store(first).await {
        return Some(Reason::WrongServer(format!(
            "{first} is a store, not a lease node (it does not serve leasehold.lease.v1.LeaseService); check \
             --endpoints"
        )));
    }
    let problem = members.problem().filter(|problem| !problem.serves)?;
    Some(Reason::Silence(problem.message))
}

/// Finds out why the store does not answer.
pub(crate) async fn store_reason(common: &Common) -> Option<Reason> {
    let address = common.store.first()?;
    match node::ask(address, PATIENCE).await {
        Ok(node) => Some(Reason::WrongServer(format!(
            "{address} is the lease node {}, not a store (it does not serve leasehold.store.v1.StoreService); \
             check --store",
            node.name
        ))),
        // The server answered and is a store, so the address is right.
        Err(why) if why == NOT_A_LEASE_NODE => None,
        Err(why) => Some(Reason::Silence(format!(
            "the store {address} does not answer ({why}); is the address right, and does the store run?"
        ))),
    }
}

/// The exit code is 1 and not 69, because a retry cannot help.
fn wrong_server(message: String) -> Failure {
    Failure::new(OTHER, "WRONG_SERVER", message)
}

async fn is_store(address: &str) -> bool {
    let config = StoreConfig {
        endpoints: vec![address.to_owned()],
        request_timeout: PATIENCE,
        connect_timeout: PATIENCE,
        connector: connector(),
        ..StoreConfig::default()
    };
    match StoreClient::with(config) {
        Ok(client) => client.status().await.is_ok(),
        Err(_) => false,
    }
}
