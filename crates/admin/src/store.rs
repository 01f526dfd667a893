//! Admin operations on a store: binding, pruning, and repair after data loss or a forged token.

use leasehold_api::duration_from_response;
use leasehold_api::pb::admin::v1::{BackupResponse, NodeInfoRequest, NodeInfoResponse};
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_client::internal::{
    call_store, check_one_database, next_page, store_with_cluster_id, without_own_tokens,
};
use leasehold_client::{Error as RequestError, StoreClient, StoreStatus};
use leasehold_net::Channel;
use leasehold_types::{AccessRefusal, StoreRefusal, check_prune_prefix, resource_of_slot};
use serde::Serialize;
use tonic::{Code, Response, Status};

use crate::error::Error;
use crate::handle::Admin;
use crate::live_leases::{LiveLeases, OldestLease};
use crate::membership::ClusterMembers;
use crate::token_lead::{TokenLead, wait_for_clock};
use crate::witness::Replaces;

/// The result of [`Admin::reset_mark`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MarkReset {
    /// The resource or slot.
    pub resource: String,
    /// The smallest token that can write now.
    pub token: u64,
    /// False if no reset was needed, because the old high-water mark did not block valid tokens.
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
    /// Whether the store was unbound although it has data, because its database was restored.
    #[serde(skip)]
    pub was_restored: bool,
    /// Whether the store was already bound to this cluster. It then refuses no further tokens.
    #[serde(skip)]
    pub was_bound: bool,
}

/// The result of [`Admin::lower_floor`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LoweredFloor {
    /// The highest floor before, of the store or of a prefix.
    pub from: u64,
    /// The highest floor now. The same as `from` if no floor was above the cluster's next token.
    pub floor: u64,
}

/// The result of [`Admin::prune`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PruneResult {
    /// The prefix that was pruned.
    pub prefix: String,
    /// The smallest token that the store now accepts under the prefix.
    pub floor: u64,
    /// The number of deleted high-water marks.
    pub deleted: u64,
    /// The number of high-water marks kept because they are not below the floor or their resource
    /// has data.
    pub kept: u64,
    /// The lease that keeps the floor from rising further. `None` if no lease under the prefix
    /// does.
    pub oldest_lease: Option<OldestLease>,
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

    /// Binds an unbound store to the cluster that [`init`](Self::init) has just returned. Returns
    /// false without binding if the store may have lost high-water marks of that cluster, or if
    /// another store is in use.
    ///
    /// `before` is the store's status from before the call to `init`.
    pub async fn bind_new_store(
        &self,
        store: &StoreClient,
        before: &StoreStatus,
        (addresses, cluster): (&[String], &ClusterMembers),
    ) -> Result<bool, Error> {
        let admin = self.with_endpoints(addresses, &cluster.cluster_id);
        let NodeInfoResponse { first_token, grace_period, .. } = admin.any_node_info().await?;
        if cluster.changed {
            return send_adopt(store, before, &cluster.cluster_id, (first_token, true))
                .await
                .map(|()| true);
        }
        // A grace period implies that an earlier cluster was lost. Its store may have to be
        // restored from a backup.
        if !duration_from_response(grace_period).is_zero() {
            return Ok(false);
        }
        let replaced = match admin.find_replaced(before, None, None).await {
            // Only the operator knows whether this store replaces another one.
            Err(Error::Usage(_)) => return Ok(false),
            replaced => replaced?,
        };
        let backup = admin.backup().await?;
        if backup.next_token.saturating_sub(backup.skipped_tokens) > first_token {
            return Ok(false);
        }
        admin.retire(replaced).await?;
        // A cluster that went back has forgotten its grants, but has skipped their tokens.
        send_adopt(store, before, &cluster.cluster_id, (backup.next_token, true))
            .await
            .map(|()| true)
    }

    async fn any_node_info(&self) -> Result<NodeInfoResponse, Error> {
        self.call_any_member(NodeInfoRequest {}, |mut to, it| async move { to.node_info(it).await })
            .await
    }

    /// Binds the store to the cluster at the endpoints, which must have this id. With
    /// `is_mistyped`, the operator confirms that the store's tokens above the cluster's are
    /// mistakes. They stay in the store. Retires the database that the store replaces.
    pub async fn adopt(
        &self,
        store: &StoreClient,
        cluster_id: &str,
        is_mistyped: bool,
        replaces: Option<Replaces>,
    ) -> Result<Adoption, Error> {
        // The configured id may still be that of the lost cluster.
        let admin = self.with_endpoints(&self.config.endpoints, "").pinned_to_cluster().await?;
        let found = &admin.config.cluster_id;
        if found != cluster_id {
            return Err(Error::Usage(format!(
                "the nodes in --endpoints belong to cluster {found}, not to {cluster_id}; pass the \
                 id and the endpoints of the cluster to bind the store to"
            )));
        }
        check_one_database(store).await?;
        // Read the store first, so that the next token is above every token that the store has seen
        // or lost.
        let status = admin.settled_status(store).await?;
        if status.is_restore_unfinished {
            return Err(StoreRefusal::RestoreUnfinished.into());
        }
        let next_token = admin.backup().await?.next_token;
        let (first_token, highest) =
            (admin.any_node_info().await?.first_token, status.last_known_token());
        if highest >= next_token && !is_mistyped {
            if let TokenLead::Brief { seconds } = TokenLead::of(highest, next_token) {
                return Err(Error::Usage(format!(
                    "the store has seen token {highest}, which cluster {cluster_id} has not \
                     reached; {}",
                    wait_for_clock(seconds)
                )));
            }
            return Err(Error::Usage(format!(
                "the store has seen token {highest}, so it would refuse the next token of cluster \
                 {cluster_id} ({next_token}). Create a new cluster with `--above {highest}`. If \
                 the cluster was rolled back to a disk snapshot, create the new one with \
                 `leasehold cluster restore`. If no cluster has issued token {highest}, pass \
                 --mistyped, and then follow `leasehold status`"
            )));
        }
        // An empty store may replace a lost store whose high-water marks are unknown.
        let is_empty = status.highest_token == 0 && status.highest_prefix_floor == 0;
        let lacks_marks =
            status.cluster_id.is_empty() || is_empty && status.cluster_id != cluster_id;
        let was_bound = status.cluster_id == cluster_id;
        if !was_bound {
            admin.retire(admin.find_replaced(&status, None, replaces).await?).await?;
        }
        // Read again, because the replaced store may have accepted tokens until now.
        let BackupResponse { next_token, skipped_tokens, .. } = admin.backup().await?;
        let floor = if lacks_marks { next_token } else { first_token };
        send_adopt(store, &status, cluster_id, (floor, false)).await?;
        let above_granted = next_token.saturating_sub(skipped_tokens);
        let refuses_holders = floor.min(above_granted) > first_token.max(status.floor);
        Ok(Adoption {
            cluster_id: cluster_id.to_owned(),
            floor: floor.max(status.floor),
            refuses_holders,
            was_restored: status.cluster_id.is_empty() && !is_empty,
            was_bound,
        })
    }

    /// Raises the floor of a prefix as far as the live leases allow, and deletes the lower
    /// high-water marks of resources without data. Stale tokens stay refused, and live leases stay
    /// accepted.
    pub async fn prune(&self, store: &StoreClient, prefix: &str) -> Result<PruneResult, Error> {
        check_prune_prefix(prefix)?;
        check_one_database(store).await?;
        let admin = self.pinned_to_cluster().await?;
        let mut listing = admin.list_oldest(prefix, 0).await;
        if let Err(RequestError::Denied(AccessRefusal::NotAllowed { permission, .. })) =
            &mut listing
        {
            // This permission includes `inspect`, and the next call needs it anyway.
            *permission = "prune".into();
        }
        let LiveLeases { cluster_id, floor, oldest_lease, .. } = listing?;
        let prefix = prefix.to_owned();
        let mut result =
            PruneResult { prefix: prefix.clone(), floor, deleted: 0, kept: 0, oldest_lease };
        let mut request = pb::PruneRequest { prefix, floor, cluster_id, page_token: String::new() };
        let mut progress = self.progress();
        loop {
            let call =
                call_any_store(
                    store,
                    request.clone(),
                    |mut to, it| async move { to.prune(it).await },
                );
            let step = call.await?;
            result.deleted += step.deleted;
            result.kept += step.kept;
            if !next_page(&mut request.page_token, step.next_page_token)? {
                return Ok(result);
            }
            progress.report(format!("{} marks deleted, {} kept", result.deleted, result.kept));
        }
    }

    /// Lowers each floor above the cluster's next token to that token. That needs `is_mistyped`,
    /// the operator's confirmation, because such a floor is right if the cluster was rolled back.
    pub async fn lower_floor(
        &self,
        store: &StoreClient,
        is_mistyped: bool,
    ) -> Result<LoweredFloor, Error> {
        check_one_database(store).await?;
        let admin = self.pinned_to_cluster().await?;
        admin.check_cluster_of(store).await?;
        let mut first = None;
        loop {
            // Read the store first, as `LowerFloorRequest` requires.
            let status = store.status().await?;
            let (from, token) = (status.highest_floor(), admin.backup().await?.next_token);
            let StoreStatus { mark_resets, database_id, .. } = status;
            let before = *first.get_or_insert(from);
            if from <= token {
                return Ok(LoweredFloor { from: before, floor: from });
            }
            if !is_mistyped {
                return Err(Error::Usage(format!(
                    "the floor {from} is above the cluster's next token, {token}. If the cluster \
                     was rolled back or replaced, the floor is right, and lowering it would let \
                     stale writes in: run `leasehold cluster restore` with `--above {from}`. If \
                     the floor is a mistake, pass --mistyped"
                )));
            }
            let cluster_id = admin.config.cluster_id.clone();
            let request = pb::LowerFloorRequest {
                expected_floor: from,
                token,
                mark_resets,
                cluster_id,
                database_id,
            };
            let lower =
                call_any_store(
                    store,
                    request,
                    |mut to, it| async move { to.lower_floor(it).await },
                );
            match lower.await {
                // The retry of an applied request is refused too, so read the floors again.
                Ok(_)
                | Err(Error::Request(RequestError::Store(StoreRefusal::FloorChanged { .. }))) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Resets a high-water mark that a forged token has raised. Acquires a lease, and uses its
    /// token as the new mark.
    pub async fn reset_mark(
        &self,
        store: &StoreClient,
        resource: &str,
    ) -> Result<MarkReset, Error> {
        // Pin the cluster id, so that the read fails if the store belongs to another cluster.
        // Tokens of different clusters are not comparable.
        let client = self.client()?;
        let store = store_with_cluster_id(store, client.cluster_id().await?);
        // Read the reset count and the high-water mark before acquiring the lease. The store
        // refuses the reset if either has changed, because it may have accepted a later lease's
        // token. A read of any key returns the mark.
        let StoreStatus { mark_resets, floor, .. } = store.status().await?;
        let mark = without_own_tokens(&store).get(resource, "mark", None).await?.mark;
        // A client cannot ask for a specific slot. So acquire the whole resource exclusively, which
        // keeps all slots empty.
        let whole = resource_of_slot(resource).unwrap_or(resource);
        let lease = client.acquire(whole).wait(self.timeout()).await?;
        let (resource, token) = (resource.to_owned(), lease.token().get());
        let from = Some(pb::Mark { token: mark.token, sequence: mark.sequence });
        let request = pb::ResetMarkRequest {
            resource: resource.clone(),
            expected_mark: from,
            token,
            mark_resets,
        };
        let reset =
            call_any_store(&store, request, |mut to, it| async move { to.reset_mark(it).await });
        // A reset cannot help if the floor is above the token. Send it anyway, so that the store's
        // refusal explains this.
        let was_needed = mark.token.max(floor) > token;
        let done = if was_needed { reset.await.map(drop) } else { Ok(()) };
        // If the release fails, the lease expires.
        let _ = self.with_timeout(lease.release()).await;
        done.map(|()| MarkReset { resource, token, was_needed })
    }
}

/// Sends the adopt request. The caller must read `status` from the store before it gets `floor`
/// from the cluster.
async fn send_adopt(
    store: &StoreClient,
    status: &StoreStatus,
    cluster_id: &str,
    (floor, is_new_cluster): (u64, bool),
) -> Result<(), Error> {
    let (cluster_id, database_id) = (cluster_id.to_owned(), status.database_id);
    let request = pb::AdoptRequest { cluster_id, first_token: floor, database_id, is_new_cluster };
    call_any_store(store, request, |mut to, it| async move { to.adopt(it).await }).await.map(drop)
}

/// The store's explanation, if its engine does not support a call.
pub(crate) fn unsupported(status: &Status) -> Option<Error> {
    (status.code() == Code::Unimplemented && !status.message().is_empty())
        .then(|| Error::Failed(status.message().to_owned()))
}

/// Sends a request to any one of the stores.
pub(crate) async fn call_any_store<
    R: Clone,
    T,
    Fut: Future<Output = Result<Response<T>, Status>>,
>(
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
