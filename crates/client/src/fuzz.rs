//! Entry points for the fuzz targets in `tests/search/fuzz/`: the conversion of stream messages, the
//! claims of a client, and its timeouts. They exist only with the feature `fuzz` and are not part
//! of the public API.
#![allow(missing_docs, reason = "used only by the fuzz targets")]

use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_types::{BadField, NodeId, RequestId};

pub use crate::lease::rules::claim::{ClaimEvent, Settings};
pub use crate::lease::rules::claims::{ClaimKey, Claims};
pub use crate::lease::rules::message::{Command, PushedGrant, Reply};
use crate::lease::session::wire;
pub use crate::transport::timeouts::Timeouts;

/// A message that a node sent on the Session stream.
#[derive(Clone, Debug, PartialEq)]
pub enum NodeMessage {
    Answered(u64, Reply),
    Pushed(RequestId),
    Welcome { leader_id: Option<NodeId>, request_id_retention: Duration },
    Ignored,
}

pub fn node_message(response: pb::SessionResponse) -> Result<NodeMessage, BadField> {
    Ok(match wire::node_message(response)? {
        wire::NodeMessage::Answered(attempt, answer) => NodeMessage::Answered(attempt, answer),
        wire::NodeMessage::Pushed(request, _) | wire::NodeMessage::Disconnected(request) => {
            NodeMessage::Pushed(request)
        }
        wire::NodeMessage::Ignored => NodeMessage::Ignored,
        wire::NodeMessage::Welcome(wire::Welcome { leader_id, request_id_retention, .. }) => {
            NodeMessage::Welcome { leader_id, request_id_retention }
        }
    })
}

pub fn request(attempt: u64, command: Command) -> pb::SessionRequest {
    wire::request(attempt, command)
}
