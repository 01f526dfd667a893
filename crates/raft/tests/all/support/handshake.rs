//! A caller that follows `peer.proto`, but does not verify the listener.

use leasehold_api::{seal, unseal};
use leasehold_raft::pb;
use leasehold_raft::pb::peer_service_client::PeerServiceClient;
use leasehold_types::Address;
use ring::hmac;
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

/// Opens a connection, and returns the listener's greeting for this nonce.
pub async fn connect_and_greet(
    address: &Address,
    nonce: &[u8],
) -> (PeerServiceClient<Channel>, pb::Greeting) {
    let mut client = PeerServiceClient::connect(format!("http://{address}")).await.unwrap();
    let mut request = Request::new(pb::IntroduceRequest::default());
    let hello = MetadataValue::from_bytes(&seal(&pb::Hello { nonce: nonce.to_vec().into() }));
    request.metadata_mut().insert_bin("leasehold-hello-bin", hello);
    let refusal = client.introduce(request).await.expect_err("a greeting comes in a refusal");
    let greeting = refusal.metadata().get_bin("leasehold-greeting-bin").unwrap();
    (client, unseal(greeting.to_bytes().unwrap()).unwrap())
}

pub fn prove(key: [u8; 16], parts: &[&[u8]]) -> Vec<u8> {
    let parts = parts.iter().flat_map(|it| [&(it.len() as u64).to_le_bytes()[..], it].concat());
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), &Vec::from_iter(parts)).as_ref().to_vec()
}

/// The proof for the calls that follow this greeting.
pub fn proof(key: [u8; 16], greeting: &pb::Greeting) -> Vec<u8> {
    prove(key, &[b"call", &greeting.node_id.to_le_bytes(), &greeting.challenge])
}

pub fn request<M>(call: &pb::Call, proof: &[u8], message: M) -> Request<M> {
    let mut request = Request::new(message);
    request.metadata_mut().insert_bin("leasehold-call-bin", MetadataValue::from_bytes(&seal(call)));
    request.metadata_mut().insert_bin("leasehold-proof-bin", MetadataValue::from_bytes(proof));
    request
}
