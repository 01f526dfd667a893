//! The calls that a store makes to its cluster.

use std::collections::BTreeMap;

use leasehold_api::pb::admin::v1 as pb;
use leasehold_api::pb::admin::v1::witness_service_client::WitnessServiceClient;
use leasehold_client::internal::call_cluster;
use leasehold_client::{Client, ClientConfig, Error};
use leasehold_net::Channel;
use leasehold_types::{BadField, ClusterId};
use tonic::{Response, Status};

/// A page of tokens can exceed the gRPC library's default limit if a semaphore has many slots.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A client that only the nodes of one cluster answer. Each call is retried until the request
/// timeout. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Cluster {
    pub(super) id: ClusterId,
    client: Client,
}

impl Cluster {
    pub(super) fn new(config: &ClientConfig, id: ClusterId) -> Result<Self, BadField> {
        let client = Client::new(ClientConfig { cluster_id: id.to_string(), ..config.clone() })?;
        Ok(Self { id, client })
    }

    pub(super) async fn poll(&self, counter_id: u64) -> Result<pb::PollResponse, Error> {
        self.call(pb::PollRequest { counter_id }, |mut to, it| async move { to.poll(it).await })
            .await
    }

    pub(super) async fn swap_counter(
        &self,
        request: pb::SwapCounterRequest,
    ) -> Result<bool, Error> {
        Ok(self.call(request, |mut to, it| async move { to.swap_counter(it).await }).await?.done)
    }

    pub(super) async fn list_counters(&self) -> Result<BTreeMap<u64, pb::StoreCounter>, Error> {
        let request = pb::ListCountersRequest {};
        let call = self.call(request, |mut to, it| async move { to.list_counters(it).await });
        Ok(call.await?.counters.into_iter().collect())
    }

    pub(super) async fn confirm(
        &self,
        questions: Vec<pb::TokenQuestion>,
    ) -> Result<Vec<pb::TokenState>, Error> {
        let request = pb::ConfirmTokensRequest { questions };
        let call = self.call(request, |mut to, it| async move { to.confirm_tokens(it).await });
        Ok(call.await?.states().collect())
    }

    pub(super) async fn report(&self, refusals: Vec<pb::RefusedToken>) -> Result<(), Error> {
        let request = pb::ReportRefusalsRequest { refusals };
        self.call(request, |mut to, it| async move { to.report_refusals(it).await }).await.map(drop)
    }

    /// Calls `each` for every resource with live leases, in byte order. A lease that is granted or
    /// ends meanwhile may be missing.
    pub(super) async fn list_tokens(
        &self,
        mut each: impl FnMut(pb::ResourceTokens),
    ) -> Result<(), Error> {
        let mut page_token = String::new();
        loop {
            let request = pb::ListTokensRequest { page_token };
            let page = self.call(request, |mut to, it| async move { to.list_tokens(it).await });
            let pb::ListTokensResponse { resources, next_page_token } = page.await?;
            resources.into_iter().for_each(&mut each);
            if next_page_token.is_empty() {
                return Ok(());
            }
            page_token = next_page_token;
        }
    }

    async fn call<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        request: R,
        send: impl Fn(WitnessServiceClient<Channel>, R) -> F,
    ) -> Result<T, Error> {
        let attempt = |channel| {
            let service = WitnessServiceClient::new(channel);
            let sent = send(service.max_decoding_message_size(RESPONSE_BYTES_MAX), request.clone());
            async move { Ok(sent.await?.into_inner()) }
        };
        call_cluster(&self.client, attempt).await
    }
}
