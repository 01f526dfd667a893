//! A cluster that confirms every token, so that these tests see the store's own rules.

use leasehold_api::pb::admin::v1 as pb;
use leasehold_api::pb::admin::v1::witness_service_server::{WitnessService, WitnessServiceServer};
use leasehold_client::ClientConfig;
use parking_lot::Mutex;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

type Answer<T> = Result<Response<T>, Status>;

#[derive(Default)]
struct Cluster {
    counters: Mutex<std::collections::HashMap<u64, pb::StoreCounter>>,
}

/// Starts the cluster, and returns a store's settings for it.
pub fn start() -> ClientConfig {
    let _entered = super::own_runtime(1).enter();
    let incoming = TcpIncoming::bind(leasehold_testkit::free_address()).expect("a free port");
    let endpoints = vec![incoming.local_addr().expect("is bound").to_string()];
    let service = WitnessServiceServer::new(Cluster::default());
    let incoming = incoming.with_nodelay(Some(true));
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, incoming));
    ClientConfig { endpoints, ..ClientConfig::default() }
}

#[tonic::async_trait]
impl WitnessService for Cluster {
    async fn poll(&self, request: Request<pb::PollRequest>) -> Answer<pb::PollResponse> {
        let counter = self.counters.lock().get(&request.get_ref().counter_id).copied();
        // No token is below the next one, so the store prunes nothing.
        let (next_token, proof_key) = (1, vec![7; 32].into());
        Ok(pb::PollResponse { next_token, proof_key, counter, lease_time: 0 }.into())
    }

    async fn list_tokens(
        &self,
        _: Request<pb::ListTokensRequest>,
    ) -> Answer<pb::ListTokensResponse> {
        Ok(pb::ListTokensResponse::default().into())
    }

    async fn confirm_tokens(
        &self,
        request: Request<pb::ConfirmTokensRequest>,
    ) -> Answer<pb::ConfirmTokensResponse> {
        let states = vec![pb::TokenState::Own.into(); request.get_ref().questions.len()];
        Ok(pb::ConfirmTokensResponse { states }.into())
    }

    async fn report_refusals(
        &self,
        _: Request<pb::ReportRefusalsRequest>,
    ) -> Answer<pb::ReportRefusalsResponse> {
        Ok(pb::ReportRefusalsResponse {}.into())
    }

    async fn swap_counter(
        &self,
        request: Request<pb::SwapCounterRequest>,
    ) -> Answer<pb::SwapCounterResponse> {
        let pb::SwapCounterRequest { counter_id, to, .. } = request.into_inner();
        self.counters.lock().insert(counter_id, to.expect("a counter"));
        Ok(pb::SwapCounterResponse { done: true }.into())
    }

    async fn list_counters(
        &self,
        _: Request<pb::ListCountersRequest>,
    ) -> Answer<pb::ListCountersResponse> {
        Ok(pb::ListCountersResponse::default().into())
    }

    async fn rotate_proof_key(
        &self,
        _: Request<pb::RotateProofKeyRequest>,
    ) -> Answer<pb::RotateProofKeyResponse> {
        Err(Status::unimplemented("only operators call this"))
    }
}
