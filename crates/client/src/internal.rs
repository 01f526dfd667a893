//! Internal API for the CLI, the admin client and the simulator. This module can change with any
//! version.

use leasehold_api::pb::store::v1::StatusRequest;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
pub use leasehold_net::{Channel, Runtime, Tokio};
pub use leasehold_types::with_causes;
use leasehold_types::{Address, ClusterId, Fault, FencingToken};

pub use crate::config::{file_setting, parse_endpoints, split_endpoints};
use crate::error::{Error, Loss};
pub use crate::error::{outcome_unknown, unreadable};
pub use crate::grant::token_from_text;
pub use crate::lease::handles::acquire::TTL_DEFAULT;
use crate::lease::handles::client::Client;
use crate::lease::handles::guard::LeaseGuard;
use crate::lease::handles::nesting;
use crate::lease::handles::unary::Listing;
pub use crate::lease::rules::claim::WorkReport;
pub use crate::lease::rules::validity::{Moment, Validity, valid_until_from_response};
use crate::lease::session::EndRequest;
pub use crate::random::Random;
pub use crate::recipes::shards::Offer;
use crate::recipes::shards::Shards;
pub use crate::sql::fence::{SqlFailure, SqlFence};
use crate::store::client::StoreClient;
use crate::store::types::Entry;
use crate::transport::channels::Link;
use crate::transport::identity::Purpose;
pub use crate::transport::identity::find_conflict;
pub use crate::transport::pages::next_page;

/// Calls any member of the client's cluster, and retries after each fault.
///
/// # Errors
/// The first refusal from `attempt`, or [`Error::Fault`] after the request timeout.
pub async fn call_cluster<T, Fut: Future<Output = Result<T, Error>>>(
    client: &Client,
    attempt: impl Fn(Channel) -> Fut,
) -> Result<T, Error> {
    client.call(Purpose::Read, attempt).await
}

/// Calls any of the stores. Retries only if the call definitely had no effect, because a repeated
/// high-water mark reset would be refused.
///
/// # Errors
/// The error of `attempt`, or [`Error::Store`] if the stores have different databases.
pub async fn call_store<T, Fut: Future<Output = Result<T, Error>>>(
    store: &StoreClient,
    attempt: impl Fn(Channel) -> Fut,
) -> Result<T, Error> {
    // Fail if the stores have different databases, because any of the stores can get the request.
    store.database_id().await?;
    store.retrier().call(None, |link| attempt(link.channel), Fault::surely_not_applied).await
}

/// The address of a reachable store, for a call that needs a dedicated connection.
///
/// # Errors
/// [`Error::Fault`] if no store responds, or [`Error::Store`] if their databases differ.
pub async fn address_of_store(store: &StoreClient) -> Result<Address, Error> {
    store.database_id().await?;
    let attempt = |Link { address, channel, .. }| async {
        StoreServiceClient::new(channel).status(StatusRequest { only_database_id: true }).await?;
        Ok(address)
    };
    store.retrier().call(None, attempt, |_| true).await
}

/// Reads one page of [`Client::list_of`], and advances `page_token`. The token is empty before the
/// first page, and after the last one.
///
/// # Errors
/// As for `list_of`.
pub async fn page_of_resources(
    client: &Client,
    prefix: &str,
    principal: &str,
    page_token: &mut String,
) -> Result<Listing, Error> {
    client.list_page(prefix, principal, page_token).await
}

/// Reads one page of [`StoreClient::list`], and advances `page_token` as [`page_of_resources`] does.
///
/// # Errors
/// As for `list`.
pub async fn page_of_entries(
    store: &StoreClient,
    resource: &str,
    prefix: &str,
    token: Option<FencingToken>,
    page_token: &mut String,
) -> Result<Vec<Entry>, Error> {
    store.list_page(resource, prefix, token, page_token).await
}

/// Returns a clone of `store` that sends this cluster id with its tokens.
pub fn store_with_cluster_id(store: &StoreClient, cluster_id: ClusterId) -> StoreClient {
    store.clone().with_cluster(Some(cluster_id))
}

/// Releases a lease whose work has not begun, so `hold_at_least` does not apply. The
/// lease ends with this call, and the future only waits for the response.
///
/// # Errors
/// As for [`LeaseGuard::release`].
pub fn discard(lease: &LeaseGuard) -> impl Future<Output = Result<(), Error>> + use<> {
    lease.discard()
}

/// Like [`discard`], but the caller reports what has happened to the work.
///
/// # Errors
/// As for [`LeaseGuard::release`].
pub fn end_with(
    lease: &LeaseGuard,
    report: WorkReport,
) -> impl Future<Output = Result<(), Error>> + use<> {
    lease.send_end(report)
}

/// Calls [`LeaseGuard::end`] on each lease of a set. If one has a
/// [stop reason](LeaseGuard::stop_reason), the cluster's history says "abandoned" for all.
pub fn end_all(
    leases: &[&LeaseGuard],
    work_stopped: bool,
) -> Vec<impl Future<Output = Result<(), Error>> + use<>> {
    LeaseGuard::end_all(leases, work_stopped)
}

/// The loss that follows if no further renewal succeeds. For a program that stops its work without
/// a stop notice.
pub fn expected_loss(lease: &LeaseGuard) -> Loss {
    lease.lease().view.expected_loss()
}

/// Logs and counts the lease's [stop reason](LeaseGuard::stop_reason) as its loss, unless a loss is
/// already logged. Call it before you report work that a stop notice has interrupted as a lost
/// lease. It also works after the release. Without a stop reason, it does nothing. Returns the
/// stop reason.
pub fn report_interruption(lease: &LeaseGuard) -> Option<Loss> {
    lease.lease().view.report_interruption()
}

/// Runs `work` as if it were the work of [`run`](crate::AcquireBuilder::run) under these leases.
pub fn as_work_of<F: Future>(
    leases: &[&LeaseGuard],
    work: F,
) -> impl Future<Output = F::Output> + use<F> {
    nesting::as_work_of(leases.iter().map(|it| it.lease().clone()).collect(), work)
}

/// Ends all leases of a client, although their work may still run. For the end of a test.
pub fn abandon_all(client: &Client) {
    client.session().end(EndRequest::AbandonAll);
}

/// Returns a clone of `store` whose reads without a token are never fenced.
pub fn without_own_tokens(store: &StoreClient) -> StoreClient {
    store.without_own_tokens()
}

/// Like [`Shards::next`], but the shard counts as started only when its offer is accepted.
///
/// # Errors
/// As for `next`.
pub async fn next_offer(shards: &Shards) -> Result<Option<Offer>, Error> {
    shards.next_offer().await
}

/// Fails with `WRONG_DATABASE` if the client's stores do not all use the same database.
pub async fn check_one_database(store: &StoreClient) -> Result<(), Error> {
    store.database_id().await.map(drop)
}

/// Whether this process runs under `leasehold lock` of this resource.
pub fn runs_under_lock(client: &Client, resource: &str) -> bool {
    client.runs_under_lock(resource)
}
