//! Fetches the backups of a cluster and of a store.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use http_body_util::BodyExt;
use leasehold_api::pb::admin::v1 as pb;
use leasehold_api::pb::admin::v1::diagnostics_service_client::DiagnosticsServiceClient;
use leasehold_api::pb::store::v1 as store;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_client::internal::{call_cluster, call_store};
use leasehold_client::{Error as RequestError, StoreClient};
use leasehold_net::{Channel, for_cluster};
use leasehold_types::Fault;
use tokio::sync::Notify;
use tonic::body::Body;
use tonic::codegen::http::Response;
use tower::ServiceExt;

use crate::error::Error;
use crate::handle::{Admin, AdminService};
use crate::store::unsupported;

/// One backup message may contain several values of 1 MiB.
const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The heartbeat interval. It must be shorter than the interval of the store's keepalive pings.
const HEARTBEAT: Duration = Duration::from_secs(2);

impl Admin {
    /// Fetches the state that is needed to restore the cluster if all its disks are lost.
    pub async fn backup(&self) -> Result<pb::BackupResponse, Error> {
        let request = pb::BackupRequest { local: false };
        self.call_any_member(request, |mut to, it| async move { to.backup(it).await }).await
    }

    /// A backup from the most up-to-date member among the endpoints. It needs no quorum, so it can
    /// be stale.
    pub async fn local_backup(&self) -> Result<pb::BackupResponse, Error> {
        let addresses =
            self.config.endpoints.iter().map(|it| self.with_timeout(self.addresses_of(it)));
        let addresses: Vec<_> = join_all(addresses).await.into_iter().flatten().flatten().collect();
        let answers =
            join_all(addresses.iter().map(|it| self.with_timeout(self.contact(it)))).await;
        let (mut members, mut others, wanted) = (Vec::new(), String::new(), self.cluster_id()?);
        for (address, answer) in addresses.iter().zip(answers) {
            let why = match answer {
                None => "no answer".to_owned(),
                Some(Err(error)) if error.is_denial() => return Err(error),
                Some(Err(error)) => error.to_string(),
                Some(Ok(node)) if node.report.members.is_empty() || node.report.is_removed() => {
                    "does not belong to a cluster".to_owned()
                }
                Some(Ok(node)) if wanted.iter().any(|id| id.as_str() != node.report.cluster_id) => {
                    format!("belongs to cluster {}", node.report.cluster_id)
                }
                Some(Ok(node)) => {
                    members.push(node);
                    continue;
                }
            };
            others += &format!("{address}: {why}; ");
        }
        let best = members.iter().max_by_key(|it| it.report.applied_index).ok_or_else(|| {
            Error::NoAnswer(format!(
                "no member responds; {others}list a surviving member in --endpoints"
            ))
        })?;
        let id = &best.report.cluster_id;
        if let Some(other) = members.iter().map(|it| &it.report.cluster_id).find(|it| *it != id) {
            return Err(Error::Usage(format!(
                "the endpoints belong to the clusters {id} and {other}; choose one with \
                 --cluster-id"
            )));
        }
        let mut node = AdminService::new(for_cluster(best.channel.clone(), wanted.as_ref()));
        self.await_response(node.backup(pb::BackupRequest { local: true })).await
    }

    /// Updates the last-backup metric of `store`, or of one node if `store` is `None`.
    pub async fn record_backup(&self, store: Option<&StoreClient>) -> Result<(), Error> {
        let attempt = |channel: Channel| async {
            let mut server = DiagnosticsServiceClient::new(channel);
            Ok(server.record_backup(pb::RecordBackupRequest {}).await.map(drop)?)
        };
        Ok(match store {
            Some(store) => call_store(store, attempt).await,
            None => call_cluster(&self.client()?, attempt).await,
        }?)
    }

    /// Passes all values of the store at `address` to `write`, in parts. The first part has only
    /// the store's status at the time of the backup.
    ///
    /// The request timeout acts as an idle timeout. It does not limit how long receiving a part or
    /// calling `write` may take.
    pub async fn back_up_store<E: From<Error>>(
        &self,
        address: &str,
        mut write: impl AsyncFnMut(&store::BackupResponse) -> Result<(), E>,
    ) -> Result<(), E> {
        let (channel, arrived) = (self.channel(address).map_err(Error::from)?, Arc::default());
        let mut store = StoreAdminServiceClient::new(notify_on_frames(channel.clone(), &arrived))
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        let early = || Error::Failed("the store ended the backup too early; retry".into());
        let transfer = async {
            let call =
                self.with_idle_timeout(&arrived, store.backup(store::BackupRequest {})).await?;
            let (mut parts, mut progress) = (call.into_inner(), self.progress());
            let (mut keys, mut total) = (0, u64::MAX);
            while keys < total {
                let part =
                    self.with_idle_timeout(&arrived, parts.message()).await?.ok_or_else(early)?;
                write(&part).await?;
                keys += part.entries.len() as u64;
                match part.status {
                    Some(status) => total = status.keys,
                    None => progress.report(format!("{keys} of {total} keys")),
                }
            }
            Ok(())
        };
        tokio::select! {
            biased;
            end = transfer => end,
            never = self.send_heartbeats(channel) => match never {},
        }
    }

    /// Waits for a response, with an idle timeout that restarts whenever `arrived` is notified.
    async fn with_idle_timeout<T>(
        &self,
        arrived: &Notify,
        answer: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, Error> {
        let silence = async { while self.with_timeout(arrived.notified()).await.is_some() {} };
        tokio::select! {
            biased;
            answer = answer => answer.map_err(backup_error),
            () = silence => Err(Error::NoAnswer(format!(
                "the store sent nothing for {:?}; retry, or raise --timeout",
                self.timeout()
            ))),
        }
    }

    /// Sends cheap calls so that the store does not send keepalive pings. On a slow link, a ping
    /// would be queued behind the backup data and time out, which closes the connection. For the
    /// same reason, `channel` must not send pings either.
    async fn send_heartbeats(&self, channel: Channel) -> ! {
        let (mut calls, mut due) = (FuturesUnordered::new(), self.config.runtime.sleep(HEARTBEAT));
        loop {
            tokio::select! {
                biased;
                // The transfer itself reports a broken connection.
                Some(_) = calls.next() => continue,
                () = &mut due => due = self.config.runtime.sleep(HEARTBEAT),
            }
            let mut store = DiagnosticsServiceClient::new(channel.clone());
            let request = pb::DiagnoseRequest { only_clocks: true };
            calls.push(async move { store.diagnose(request).await });
        }
    }
}

/// Converts the error of a store's backup. A backup changes nothing, so its outcome is never
/// unknown.
fn backup_error(status: tonic::Status) -> Error {
    match unsupported(&status).unwrap_or_else(|| status.into()) {
        Error::Request(RequestError::Fault(Fault::OutcomeUnknown { why })) => {
            Error::NoAnswer(format!("the connection to the store broke ({why}); retry the backup"))
        }
        error => error,
    }
}

/// Notifies `arrived` of each HTTP/2 frame of a response.
fn notify_on_frames(channel: Channel, arrived: &Arc<Notify>) -> Channel {
    let arrived = arrived.clone();
    Channel::new(channel.map_response(move |response: Response<Body>| {
        let notify = move |frame| {
            arrived.notify_one();
            frame
        };
        response.map(|body| Body::new(body.map_frame(notify)))
    }))
}
