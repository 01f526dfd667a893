//! What operators do with a store: back it up, and repair it after a loss or a forged token.

use leasehold_api::pb::admin::v1::NodeInfoRequest;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_net::Channel;
use leasehold_types::{Fault, FencingToken, StoreRefusal, resource_of_slot};
use serde::Serialize;
use tonic::{Code, Response, Status};

use crate::admin::handle::Admin;
use crate::error::Error;
use crate::store::client::StoreClient;
use crate::store::types::StoreStatus;
use crate::transport::channels::Link;

/// A part of a backup may have several values of a megabyte.
const MESSAGE_BYTES_MAX: usize = 8 << 20;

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

    /// Passes all values of the store to `write`, in parts. Returns the state of the store at the
    /// moment of the backup.
    pub async fn back_up_store<E: From<Error>>(
        &self,
        store: &StoreClient,
        mut write: impl FnMut(&pb::BackupResponse) -> Result<(), E>,
    ) -> Result<StoreStatus, E> {
        self.check_cluster_of(store).await?;
        let call =
            ask_store(store, pb::BackupRequest {}, |mut to, it| async move { to.backup(it).await });
        let (mut parts, mut progress, mut keys) = (call.await?, self.progress(), 0);
        let timeout = self.timeout();
        let late =
            || format!("the store sent nothing for {timeout:?}; try again, or raise --timeout");
        let early = || Error::Failed("the store ended the backup too early; try again".into());
        loop {
            let next =
                self.in_time(parts.message()).await.ok_or_else(|| Error::NoAnswer(late()))?;
            let part = next.map_err(Error::from)?.ok_or_else(early)?;
            write(&part)?;
            if let Some(end) = part.end {
                return Ok(end.into());
            }
            keys += part.entries.len();
            progress.report(format!("{keys} keys"));
        }
    }

    /// Makes the store follow the cluster at the endpoints, which must have this id. Returns the
    /// smallest token that the store accepts from now on.
    pub async fn adopt(
        &self,
        store: &StoreClient,
        cluster_id: &str,
    ) -> Result<FencingToken, Error> {
        // The configured id may still be that of the lost cluster.
        let admin = self.at(&self.config.endpoints, "").identified().await?;
        let found = &admin.config.cluster_id;
        if found != cluster_id {
            return Err(Error::Usage(format!(
                "the nodes in --endpoints belong to cluster {found}, not to {cluster_id}; name the \
                 cluster that the store should follow, and its nodes"
            )));
        }
        let next_token = admin.backup().await?.next_token;
        let node =
            admin.ask(NodeInfoRequest {}, |mut to, it| async move { to.node_info(it).await });
        let first_token = node.await?.first_token;
        let highest = store.status().await?.highest_token;
        if highest >= next_token {
            return Err(Error::Usage(format!(
                "the store has seen token {highest}, but the next one of cluster {cluster_id} is \
                 {next_token}, so the store would refuse it; initialise the cluster again with \
                 `--above {highest}`, or, if no lease had that token, set its mark back with \
                 `leasehold data reset-mark`"
            )));
        }
        // An empty store may take the place of a lost one, whose marks nobody knows.
        let floor = FencingToken::from_wire(if highest == 0 { next_token } else { first_token })?;
        let request =
            pb::AdoptRequest { cluster_id: cluster_id.to_owned(), first_token: floor.get() };
        ask_store(store, request, |mut to, it| async move { to.adopt(it).await }).await?;
        Ok(floor)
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
        let store = store.clone().with_cluster(Some(client.cluster_id().await?));
        // Both are read before the lease is acquired. If they are still the same when the store
        // gets the call, it has accepted no token of a later lease. Otherwise it refuses the call.
        // Every key gives the mark.
        let mark_resets = store.status().await?.mark_resets;
        let mark = store.get(resource, "mark", None).await?.mark;
        // No client can choose its slot, but an exclusive lease keeps all slots empty.
        let whole = resource_of_slot(resource).unwrap_or(resource);
        let lease = client.acquire(whole).wait(self.timeout()).await?;
        let (resource, token) = (resource.to_owned(), lease.token().get());
        let from = Some(pb::Mark { token: mark.token, sequence: mark.sequence });
        let request = pb::ResetMarkRequest { resource: resource.clone(), from, token, mark_resets };
        let reset = ask_store(&store, request, |mut to, it| async move { to.reset_mark(it).await });
        let was_needed = mark.token > token;
        let done = if was_needed { reset.await.map(drop) } else { Ok(()) };
        // If the release fails, the lease expires.
        let _ = self.in_time(lease.release()).await;
        done.map(|()| MarkReset { resource, token, was_needed })
    }
}

/// Repeats the request only if it surely had no effect, because a second reset would be refused.
async fn ask_store<R: Clone, T, Fut: Future<Output = Result<Response<T>, Status>>>(
    store: &StoreClient,
    request: R,
    send: impl Fn(StoreAdminServiceClient<Channel>, R) -> Fut,
) -> Result<T, Error> {
    // Stores with different databases are an error, because any of them can get the request.
    store.database_id().await?;
    let attempt = |link: Link| async {
        let service = StoreAdminServiceClient::new(link.channel);
        match send(service.max_decoding_message_size(MESSAGE_BYTES_MAX), request.clone()).await {
            Ok(answer) => Ok(answer.into_inner()),
            // The store says why its engine does not have this call.
            Err(status) if status.code() == Code::Unimplemented && !status.message().is_empty() => {
                Err(Error::Failed(status.message().to_owned()))
            }
            Err(status) => Err(status.into()),
        }
    };
    store.retrier().call(None, attempt, Fault::surely_not_applied).await
}
