//! Converts between a start of a node and the message that describes it.

use bytes::Bytes;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_disk::{BootId, Past, Start};
use leasehold_types::NodeId;

use crate::peer::transport::PeerFault;

/// Whether both come from the same start of a node, at the same addresses. They may differ in how
/// far the log is synced.
pub(crate) fn is_same(one: &pb::Facts, other: &pb::Facts) -> bool {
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

pub(crate) fn facts_of(node_id: NodeId, start: &Start, reached: u64) -> pb::Facts {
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

pub(crate) fn start_in(facts: &pb::Facts) -> Result<Start, PeerFault> {
    let (incarnation, past) = (facts.incarnation, &facts.past);
    let boot_id = facts.boot_id[..].try_into().map(BootId).map_err(|_| {
        malformed("facts.boot_id", &format!("{} bytes, not 16", facts.boot_id.len()))
    })?;
    let past = Past::read(incarnation, past).ok_or_else(|| {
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
