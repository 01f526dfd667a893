//! Admin calls that any member can serve.

use std::collections::BTreeMap;

use leasehold_api::pb::admin::v1 as pb;
use leasehold_api::pb::lease::v1::StatusRequest;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_client::Error as RequestError;
use leasehold_client::internal::call_cluster;
use leasehold_net::Channel;
use leasehold_types::{Fault, FencingToken, Refusal, Revision, Standing};
use tonic::{Response, Status};

use crate::error::Error;
use crate::handle::{Admin, AdminService};
use crate::node::NodeReport;

impl Admin {
    /// The settings of the cluster, with values in config file syntax.
    pub async fn settings(&self) -> Result<BTreeMap<String, String>, Error> {
        self.set("", "").await
    }

    /// Changes one setting of the cluster. Returns all settings.
    pub async fn set(&self, setting: &str, value: &str) -> Result<BTreeMap<String, String>, Error> {
        let request = pb::ConfigureRequest { setting: setting.to_owned(), value: value.to_owned() };
        let call =
            self.call_any_member(request, |mut to, it| async move { to.configure(it).await });
        Ok(call.await?.settings.into_iter().collect())
    }

    /// Ends the lease of another client. `reason` goes to the node's log. With `work_stopped` the
    /// lock-delay is skipped, or ended if it has begun. That option also needs the `inspect`
    /// permission.
    pub async fn force_release(
        &self,
        resource: &str,
        token: FencingToken,
        reason: &str,
        work_stopped: bool,
    ) -> Result<Revision, Error> {
        if work_stopped {
            self.refuse_if_readers_hold(resource, token).await?;
        }
        let (resource, reason) = (resource.to_owned(), reason.to_owned());
        let request =
            pb::ForceReleaseRequest { resource, token: token.get(), reason, work_stopped };
        let call =
            self.call_any_member(request, |mut to, it| async move { to.force_release(it).await });
        Ok(Revision(call.await?.revision))
    }

    /// Fails if one shared lease with `token` is in lock-delay while others are still held. A
    /// forced release would also end the live leases, and skip their lock-delays.
    async fn refuse_if_readers_hold(&self, name: &str, token: FencingToken) -> Result<(), Error> {
        let status = self.client()?.get(name).await?;
        let is_held = status.lease.is_some_and(|lease| lease.standing == Standing::Held { token });
        if is_held && status.lock_delays.iter().any(|lease| lease.token == token) {
            return Err(Error::Failed(format!(
                "token {token} is in lock-delay, but shared leases with this token still hold \
                 {name}; retry after these leases end, or first force-release them without \
                 --work-stopped"
            )));
        }
        Ok(())
    }

    /// Sends a request to any member, with retries.
    ///
    /// A mutex lets only one attempt at a time send the request, because a duplicate forced release
    /// would be refused. Each attempt asks for the node's status before it takes the mutex, so that
    /// a hung node does not block other attempts.
    pub(crate) async fn call_any_member<
        R: Clone,
        T,
        Fut: Future<Output = Result<Response<T>, Status>>,
    >(
        &self,
        request: R,
        send: impl Fn(AdminService, R) -> Fut,
    ) -> Result<T, Error> {
        let may_be_applied = tokio::sync::Mutex::new(false);
        let attempt = |channel: Channel| async {
            let status =
                ClusterServiceClient::new(channel.clone()).status(StatusRequest {}).await?;
            let node = NodeReport::from(status.into_inner());
            if node.is_removed() {
                let others: Vec<_> = node.members.into_iter().map(|it| it.client_address).collect();
                return Err(Fault::NodeRemoved { others: others.join(",") }.into());
            } else if node.leader_id.is_none() {
                return Err(Fault::NoLeader { leader_address: None }.into());
            }
            let mut may_be_applied = may_be_applied.lock().await;
            let was_in_doubt = std::mem::replace(&mut *may_be_applied, true);
            match send(AdminService::new(channel), request.clone()).await.map_err(Into::into) {
                Err(RequestError::Refused(refusal @ Refusal::NotHolder { .. })) if was_in_doubt => {
                    Ok(Err(Error::Failed(format!(
                        "an earlier attempt got no response, and may have ended the lease: \
                         {refusal}"
                    ))))
                }
                Err(RequestError::Fault(fault)) if fault.surely_not_applied() => {
                    *may_be_applied = was_in_doubt;
                    Err(fault.into())
                }
                answer => Ok(Ok(answer?.into_inner())),
            }
        };
        call_cluster(&self.client()?, attempt).await?
    }
}
