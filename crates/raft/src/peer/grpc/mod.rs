//! Calls between nodes over gRPC: an implementation of [`crate::transport`].
//!
//! There is one long-lived connection for each peer and [lane](crate::transport::Lane), a class of
//! messages. Every call has a deadline, and every message a size limit. Caller and callee identify
//! themselves in gRPC metadata, which is verified before the message is read.
//!
//! This is the only module that needs tokio's timers. A [`Connector`](leasehold_net::Connector)
//! opens the outgoing connections.

mod client;
mod handshake;
mod server;

use bytes::Bytes;
use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::transport::PeerFault;

pub use client::transport;
pub use server::{GrpcPeers, peer_service};

/// Metadata keys of the [`handshake`], in the order of their use.
const HELLO: &str = "leasehold-hello-bin";
const GREETING: &str = "leasehold-greeting-bin";
const PROOF: &str = "leasehold-proof-bin";
/// Metadata key: the challenge that the proof covers. The listener uses it only to explain a refusal.
const CHALLENGE: &str = "leasehold-challenge-bin";
/// Metadata key: the identity of the caller, and the id of the node that it wants to reach.
const CALL: &str = "leasehold-call-bin";
/// Metadata key: the identity of the responding node.
const PEER_INFO: &str = "leasehold-peer-info-bin";
/// Metadata key: the fault that the peer's handler returned. Errors of the gRPC library itself do
/// not have it.
const FAULT: &str = "leasehold-peer-fault";

/// The error message for every caller without the cluster's secret. It gives no reason, because a
/// reason would help an attacker.
const REFUSAL: &str = "the call was refused; the reason is in the remote node's log";
const REJECTED: &str = "NOT_BELIEVED";
const MALFORMED: &str = "MALFORMED";
const STOPPING: &str = "STOPPING";

fn put(metadata: &mut MetadataMap, key: &'static str, message: &impl Message) {
    metadata.insert_bin(key, MetadataValue::from_bytes(&leasehold_api::seal(message)));
}

fn get<M: Message + Default>(metadata: &MetadataMap, key: &'static str) -> Result<M, PeerFault> {
    let malformed = |what: &str| PeerFault::Malformed { why: format!("metadata {key} {what}") };
    let value = metadata.get_bin(key).ok_or_else(|| malformed("is missing"))?;
    let bytes: Bytes = value.to_bytes().map_err(|_| malformed("is not base64"))?;
    leasehold_api::unseal(bytes).ok_or_else(|| malformed("does not match its checksum"))
}
