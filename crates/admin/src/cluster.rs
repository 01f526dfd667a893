//! Admin calls that any member can serve.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_api::pb::admin::v1 as pb;
use leasehold_api::pb::lease::v1::StatusRequest;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_api::{duration_from_response, duration_from_std, std_from_duration};
use leasehold_client::Client;
use leasehold_client::Error as RequestError;
use leasehold_client::internal::{call_cluster, unreadable};
use leasehold_net::Channel;
use leasehold_types::{ClaimState, Fault, FencingToken, Refusal, Revision};
use serde::Serialize;
use tonic::{Response, Status};

use crate::error::Error;
use crate::handle::{Admin, AdminService};
use crate::node::NodeReport;

/// The longest pause between two checks whether a revoked lease has ended.
const REVOCATION_POLL_MAX: Duration = Duration::from_secs(1);

/// The result of [`Admin::shorten_grace_period`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GracePeriod {
    /// The lease time until the cluster grants leases.
    pub remaining_ms: u64,
    /// False if the grace period was already short enough, or had ended.
    pub changed: bool,
}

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

    /// Ends the grace period after at most `remaining`. Never lengthens or restarts it.
    ///
    /// This is safe only if no client relies on a lease of the lost cluster after that time.
    pub async fn shorten_grace_period(&self, remaining: Duration) -> Result<GracePeriod, Error> {
        let request =
            pb::ShortenGracePeriodRequest { remaining: Some(duration_from_std(remaining)) };
        let admin = self.pinned_to_cluster().await?;
        let call = admin.call_any_member(request, |mut to, it| async move {
            to.shorten_grace_period(it).await
        });
        let pb::ShortenGracePeriodResponse { remaining, changed } = call.await?;
        let remaining_ms =
            u64::try_from(duration_from_response(remaining).as_millis()).unwrap_or(u64::MAX);
        Ok(GracePeriod { remaining_ms, changed })
    }

    /// Takes a lease away safely: no renewal extends it any more, and its holder gets a stop
    /// notice. `reason` goes to the node's log. Does not wait for the end of the lease.
    ///
    /// Returns the lease time until its deadline, or `None` if the lease has ended during this
    /// call. For a shared token, that is the time of the oldest reader.
    ///
    /// # Errors
    /// [`Refusal::NotHolder`] if the lease had ended before the call.
    pub async fn revoke(
        &self,
        resource: &str,
        token: FencingToken,
        reason: &str,
    ) -> Result<Option<Duration>, Error> {
        // Read first, because a retry cannot tell whether an earlier attempt has ended the lease.
        let (client, request) = (self.client()?, revoke_request(resource, token, reason));
        send_revoke(&client, &request).await?.ok_or(Refusal::NotHolder { token })?;
        send_revoke(&client, &pb::RevokeRequest { validate_only: false, ..request }).await
    }

    /// Waits until no lease has this token. Needs the `force` permission, and no other. Fails if
    /// the cluster does not respond within the timeout.
    pub async fn await_end(&self, resource: &str, token: FencingToken) -> Result<(), Error> {
        let client = self.client()?;
        let (request, mut pause) =
            (revoke_request(resource, token, "waiting"), REVOCATION_POLL_MAX / 64);
        while send_revoke(&client, &request).await?.is_some() {
            self.config.runtime.sleep(pause).await;
            pause = (pause + pause / 2).min(REVOCATION_POLL_MAX);
        }
        Ok(())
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
        let is_held = status.lease.is_some_and(|lease| lease.state == ClaimState::Held { token });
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

/// Returns the time that the lease has left, or `None` if it has ended. Attempts may run
/// concurrently, because the call is idempotent.
async fn send_revoke(
    client: &Client,
    request: &pb::RevokeRequest,
) -> Result<Option<Duration>, Error> {
    let attempt = |channel| async move {
        match AdminService::new(channel).revoke(request.clone()).await.map_err(Into::into) {
            Err(RequestError::Refused(Refusal::NotHolder { .. })) => Ok(None),
            answer => Ok(Some(answer?.into_inner().ends_in.unwrap_or_default())),
        }
    };
    let ends_in = call_cluster(client, attempt).await?;
    Ok(ends_in.map(|it| std_from_duration("ends_in", &it)).transpose().map_err(unreadable)?)
}

/// A request that only reads the lease.
fn revoke_request(resource: &str, token: FencingToken, reason: &str) -> pb::RevokeRequest {
    let (resource, reason) = (resource.to_owned(), reason.to_owned());
    pb::RevokeRequest { resource, token: token.get(), reason, validate_only: true }
}
