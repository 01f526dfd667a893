//! What operators do with a store: bind, prune and back it up, and repair it after a loss or a
//! forged token.

use leasehold_api::pb::admin::v1::{NodeInfoRequest, NodeInfoResponse};
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_client::internal::{call_store, next_page, store_of_cluster};
use leasehold_client::{Listing, StoreClient, StoreStatus};
use leasehold_net::Channel;
use leasehold_types::{ClaimAnswer, Standing, StoreRefusal, check_prune_prefix, resource_of_slot};
use serde::Serialize;
use tonic::{Code, Response, Status};

use crate::error::Error;
use crate::handle::Admin;
use crate::membership::ClusterMembers;

/// The result of [`Admin::reset_mark`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MarkReset {
    /// The resource or slot.
    pub resource: String,
    /// The smallest token that can write now.
    pub token: u64,
    /// False if the high-water mark locked nobody out.
    pub was_needed: bool,
}

/// The result of [`Admin::adopt`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Adoption {
    /// The cluster that the store is bound to.
    pub cluster_id: String,
    /// The smallest token that the store accepts.
    pub floor: u64,
    /// Whether the store refuses leases that this cluster has granted.
    #[serde(skip)]
    pub refuses_holders: bool,
}

/// The result of [`Admin::prune`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PruneResult {
    /// The start of the names that were pruned.
    pub prefix: String,
    /// The store refuses smaller tokens for these names.
    pub floor: u64,
    /// The number of deleted marks.
    pub deleted: u64,
    /// The number of marks that stay, because they are not below the floor or guard data.
    pub kept: u64,
    /// The lease that holds the floor back. `None` if no lease under the prefix does.
    pub oldest_lease: Option<OldestLease>,
}

/// The live lease with the smallest token under a prefix. That token is the floor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct OldestLease {
    /// Its resource.
    pub resource: String,
    /// Its holder.
    pub holder: String,
}

impl Admin {
    /// Fails if a cluster id is configured, and the store belongs to another cluster.
    pub async fn check_cluster_of(&self, store: &StoreClient) -> Result<(), Error> {
        let presented = self.config.cluster_id.clone();
        if presented.is_empty() {
            return Ok(());
        }
        match store.status().await?.cluster_id {
            own if own.is_empty() || own == presented => Ok(()),
            cluster_id => Err(StoreRefusal::WrongCluster { presented, cluster_id }.into()),
        }
    }

    /// Binds an unbound store to the cluster that [`init`](Self::init) has just returned, if the
    /// store cannot have lost a mark of that cluster. Returns false if it can.
    ///
    /// `before` is the store's status from before that call.
    pub async fn bind_new_store(
        &self,
        store: &StoreClient,
        before: &StoreStatus,
        (addresses, cluster): (&[String], &ClusterMembers),
    ) -> Result<bool, Error> {
        let admin = self.at(addresses, &cluster.cluster_id);
        let NodeInfoResponse { first_token, grace_period_ms, .. } = admin.any_node_info().await?;
        // A grace period shows that an earlier cluster was lost, whose store may have a backup.
        if !cluster.changed
            && (grace_period_ms > 0 || admin.backup().await?.next_token > first_token)
        {
            return Ok(false);
        }
        send_adopt(store, before, &cluster.cluster_id, first_token).await.map(|()| true)
    }

    async fn any_node_info(&self) -> Result<NodeInfoResponse, Error> {
        self.ask(NodeInfoRequest {}, |mut to, it| async move { to.node_info(it).await }).await
    }

    /// Binds the store to the cluster at the endpoints, which must have this id.
    pub async fn adopt(&self, store: &StoreClient, cluster_id: &str) -> Result<Adoption, Error> {
        // The configured id may still be that of the lost cluster.
        let admin = self.at(&self.config.endpoints, "").identified().await?;
        let found = &admin.config.cluster_id;
        if found != cluster_id {
            return Err(Error::Usage(format!(
                "the nodes in --endpoints belong to cluster {found}, not to {cluster_id}; name the \
                 cluster that the store should follow, and its nodes"
            )));
        }
        // The store comes first, so that the next token is above all that it has seen or lost.
        let status = store.status().await?;
        let next_token = admin.backup().await?.next_token;
        let (first_token, highest) =
            (admin.any_node_info().await?.first_token, status.last_known_token());
        if highest >= next_token {
            return Err(Error::Usage(format!(
                "the store has seen token {highest}, but the next one of cluster {cluster_id} is \
                 {next_token}, so the store would refuse it; make a new cluster with `--above \
                 {highest}`, by `leasehold cluster restore` if this one went back to a snapshot. \
                 If no lease had that token, set its mark back with `leasehold data reset-mark`"
            )));
        }
        // An empty store may take the place of a lost one, whose marks nobody knows.
        let is_empty = status.highest_token == 0 && status.highest_prefix_floor == 0;
        let lacks_marks =
            status.cluster_id.is_empty() || is_empty && status.cluster_id != cluster_id;
        let floor = if lacks_marks { next_token } else { first_token };
        send_adopt(store, &status, cluster_id, floor).await?;
        let refuses_holders = floor > first_token.max(status.floor);
        Ok(Adoption {
            cluster_id: cluster_id.to_owned(),
            floor: floor.max(status.floor),
            refuses_holders,
        })
    }

    /// Raises the floor of a prefix as far as the live leases allow, and deletes the marks below it
    /// that guard no data. The store accepts no token afterwards that it has refused before, and
    /// refuses no live lease.
    pub async fn prune(&self, store: &StoreClient, prefix: &str) -> Result<PruneResult, Error> {
        check_prune_prefix(prefix)?;
        let admin = self.identified().await?;
        let Listing { resources, next_token, .. } = admin.client()?.list(prefix).await?;
        // The first lease of a resource is its oldest, and has its smallest token.
        let leases = resources.into_iter().filter_map(|it| match it.lease {
            Some(ClaimAnswer { standing: Standing::Held { token }, resource, holder, .. }) => {
                Some((token.get(), resource, holder))
            }
            _ => None,
        });
        let oldest = leases.filter(|it| it.0 < next_token).min_by_key(|it| it.0);
        let floor = oldest.as_ref().map_or(next_token, |it| it.0);
        let oldest_lease = oldest.map(|(_, resource, holder)| OldestLease {
            resource: resource.to_string(),
            holder: holder.to_string(),
        });
        let (prefix, cluster_id) = (prefix.to_owned(), admin.config.cluster_id);
        let mut result =
            PruneResult { prefix: prefix.clone(), floor, deleted: 0, kept: 0, oldest_lease };
        let mut request = pb::PruneRequest { prefix, floor, cluster_id, page_token: String::new() };
        let mut progress = self.progress();
        loop {
            let call =
                ask_store(store, request.clone(), |mut to, it| async move { to.prune(it).await });
            let step = call.await?;
            result.deleted += step.deleted;
            result.kept += step.kept;
            if !next_page(&mut request.page_token, step.next_page_token)? {
                return Ok(result);
            }
            progress.report(format!("{} marks deleted, {} kept", result.deleted, result.kept));
        }
    }

    /// Sets a high-water mark back that no lease has set, to the token of a lease that is acquired
    /// for this.
    pub async fn reset_mark(
        &self,
        store: &StoreClient,
        resource: &str,
    ) -> Result<MarkReset, Error> {
        // The store refuses to show the mark if it belongs to another cluster, whose tokens say
        // nothing about it.
        let client = self.client()?;
        let store = store_of_cluster(store, client.cluster_id().await?);
        // Both are read before the lease is acquired. If they are still the same when the store
        // gets the call, it has accepted no token of a later lease. Otherwise it refuses the call.
        // Every key gives the mark.
        let StoreStatus { mark_resets, floor, .. } = store.status().await?;
        let mark = store.get(resource, "mark", None).await?.mark;
        // No client can choose its slot, but an exclusive lease keeps all slots empty.
        let whole = resource_of_slot(resource).unwrap_or(resource);
        let lease = client.acquire(whole).wait(self.timeout()).await?;
        let (resource, token) = (resource.to_owned(), lease.token().get());
        let from = Some(pb::Mark { token: mark.token, sequence: mark.sequence });
        let request = pb::ResetMarkRequest { resource: resource.clone(), from, token, mark_resets };
        let reset = ask_store(&store, request, |mut to, it| async move { to.reset_mark(it).await });
        // No reset lowers a floor, so the store then answers with the reason.
        let was_needed = mark.token.max(floor) > token;
        let done = if was_needed { reset.await.map(drop) } else { Ok(()) };
        // If the release fails, the lease expires.
        let _ = self.in_time(lease.release()).await;
        done.map(|()| MarkReset { resource, token, was_needed })
    }
}

/// `status` must have been read before `floor`.
async fn send_adopt(
    store: &StoreClient,
    status: &StoreStatus,
    cluster_id: &str,
    floor: u64,
) -> Result<(), Error> {
    let (cluster_id, database_id) = (cluster_id.to_owned(), status.database_id);
    let request = pb::AdoptRequest { cluster_id, first_token: floor, database_id };
    ask_store(store, request, |mut to, it| async move { to.adopt(it).await }).await.map(drop)
}

/// The store's explanation, if its engine does not have a call.
pub(crate) fn unsupported(status: &Status) -> Option<Error> {
    (status.code() == Code::Unimplemented && !status.message().is_empty())
        .then(|| Error::Failed(status.message().to_owned()))
}

/// Sends a request to any one of the stores.
async fn ask_store<R: Clone, T, Fut: Future<Output = Result<Response<T>, Status>>>(
    store: &StoreClient,
    request: R,
    send: impl Fn(StoreAdminServiceClient<Channel>, R) -> Fut,
) -> Result<T, Error> {
    let attempt = |channel: Channel| async {
        match send(StoreAdminServiceClient::new(channel), request.clone()).await {
            Ok(answer) => Ok(Ok(answer.into_inner())),
            Err(status) => unsupported(&status).map(Err).ok_or_else(|| status.into()),
        }
    };
    call_store(store, attempt).await?
}
