//! Converts between a node's [`BootRecord`] and the identity message that it sends to peers.

use bytes::Bytes;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_disk::{BootHistory, BootId, BootRecord};
use leasehold_types::NodeId;

use crate::peer::transport::PeerFault;

/// Whether both messages come from the same incarnation of a node, at the same addresses. They may
/// differ in the synced log position.
pub(crate) fn is_same_incarnation(one: &pb::PeerInfo, other: &pb::PeerInfo) -> bool {
    let pb::PeerInfo {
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
        time_token: _,
    } = one;
    (boot_id, node_id, incarnation, recovered, past)
        == (&other.boot_id, &other.node_id, &other.incarnation, &other.recovered, &other.past)
        && (name, client_address, peer_address)
            == (&other.name, &other.client_address, &other.peer_address)
}

pub(crate) fn to_peer_info(node_id: NodeId, start: &BootRecord, reached: u64) -> pb::PeerInfo {
    pb::PeerInfo {
        node_id: node_id.0,
        incarnation: start.incarnation,
        boot_id: Bytes::copy_from_slice(&start.boot_id.0),
        past: Bytes::copy_from_slice(start.past.bytes()),
        recovered: start.recovered,
        reached,
        ..pb::PeerInfo::default()
    }
}

pub(crate) fn parse_incarnation(peer_info: &pb::PeerInfo) -> Result<BootRecord, PeerFault> {
    let (incarnation, past) = (peer_info.incarnation, &peer_info.past);
    let boot_id = peer_info.boot_id[..].try_into().map(BootId).map_err(|_| {
        malformed("peer_info.boot_id", &format!("{} bytes, not 16", peer_info.boot_id.len()))
    })?;
    let past = BootHistory::read(incarnation, past).ok_or_else(|| {
        malformed("peer_info.past", &format!("{} bytes for incarnation {incarnation}", past.len()))
    })?;
    let recovered = peer_info.recovered;
    if recovered > peer_info.reached || recovered == BootRecord::UNOPENED {
        let got = format!("{recovered}, but peer_info.reached is {}", peer_info.reached);
        return Err(malformed("peer_info.recovered", &got));
    }
    Ok(BootRecord { incarnation, boot_id, recovered, past })
}

pub(crate) fn malformed(field: &str, got: &str) -> PeerFault {
    PeerFault::Malformed { why: format!("{field}: {got}") }
}
