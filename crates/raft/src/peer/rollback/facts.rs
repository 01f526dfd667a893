//! Converts between a node's [`Start`] and the identity message that it sends to peers.

use bytes::Bytes;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_disk::{BootId, Start, StartHistory};
use leasehold_types::NodeId;

use crate::peer::transport::PeerFault;

/// Whether both messages come from the same incarnation of a node, at the same addresses. They may
/// differ in the synced log position.
pub(crate) fn is_same_start(one: &pb::Facts, other: &pb::Facts) -> bool {
    let pb::Facts {
        node_id,
        name,
        client_address,
        peer_address,
        incarnation,
        boot_id,
        past,
        recovered,
        reached: _,
        cluster_id: _,
        data_version: _,
    } = one;
    (boot_id, node_id, incarnation, recovered, past)
        == (&other.boot_id, &other.node_id, &other.incarnation, &other.recovered, &other.past)
        && (name, client_address, peer_address)
            == (&other.name, &other.client_address, &other.peer_address)
}

pub(crate) fn start_to_facts(node_id: NodeId, start: &Start, reached: u64) -> pb::Facts {
    pb::Facts {
        node_id: node_id.0,
        incarnation: start.incarnation,
        boot_id: Bytes::copy_from_slice(&start.boot_id.0),
        past: Bytes::copy_from_slice(start.past.bytes()),
        recovered: start.recovered,
        reached,
        ..pb::Facts::default()
    }
}

pub(crate) fn parse_start(facts: &pb::Facts) -> Result<Start, PeerFault> {
    let (incarnation, past) = (facts.incarnation, &facts.past);
    let boot_id = facts.boot_id[..].try_into().map(BootId).map_err(|_| {
        malformed("facts.boot_id", &format!("{} bytes, not 16", facts.boot_id.len()))
    })?;
    let past = StartHistory::read(incarnation, past).ok_or_else(|| {
        malformed("facts.past", &format!("{} bytes for incarnation {incarnation}", past.len()))
    })?;
    let recovered = facts.recovered;
    if recovered > facts.reached || recovered == Start::UNOPENED {
        let got = format!("{recovered}, but facts.reached is {}", facts.reached);
        return Err(malformed("facts.recovered", &got));
    }
    Ok(Start { incarnation, boot_id, recovered, past })
}

pub(crate) fn malformed(field: &str, got: &str) -> PeerFault {
    PeerFault::Malformed { why: format!("{field}: {got}") }
}
