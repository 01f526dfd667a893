//! The leader's side of forwarding: queues the commands of a follower, and answers each when its
//! outcome is known.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use leasehold_api::pb::peer::v1 as pb;
use leasehold_core::{DataVersion, Outcome, decode_commands, encode_outcomes};
use leasehold_types::{Caller, Fault, NodeId, Source};
use openraft_rt::Instant;

use super::proposal::Outcomes;
use super::queue::Queue;
use super::queued::Origin;
use crate::library::wire::fault_to_wire;
use crate::peer::transport::{PeerFault, Replies};

/// The number of low bits in a connection id that the follower chooses. The leader puts the low 16
/// bits of the follower's node id above them, so that connections to different nodes are unlikely
/// to share an id.
const CONNECTION_BITS: u32 = 48;

/// Queues the commands of a follower. Each command keeps its original caller and connection.
pub(crate) fn propose<I: Instant>(
    queue: &Queue<I>,
    follower: NodeId,
    request: pb::ForwardRequest,
) -> Result<Replies<pb::ForwardReply>, PeerFault> {
    let pb::ForwardRequest { commands, waited_ms, callers, connections } = request;
    // Respond in the request's data version, which the follower is known to support.
    let (version, commands) = decode_commands(&commands)
        .map_err(|error| PeerFault::Malformed { why: leasehold_types::with_causes(&error) })?;
    if callers.len() != commands.len() || connections.len() != commands.len() {
        let (sent, callers) = (commands.len(), callers.len().min(connections.len()));
        let why = format!(
            "{sent} commands with {callers} callers and connections; the numbers must be equal"
        );
        return Err(PeerFault::Malformed { why });
    }
    let waited = Duration::from_millis(waited_ms);
    let outcomes = Outcomes::default();
    let unanswered = commands.len();
    let mut refused = Vec::new();
    let sources = callers.into_iter().zip(connections);
    for (position, (command, (caller, connection))) in commands.into_iter().zip(sources).enumerate()
    {
        let connection = connection | follower.0 << CONNECTION_BITS;
        let source = Source { caller: Caller::from_number(caller), connection };
        let reply = outcomes.reply_for(position);
        if let Err(fault) = queue.submit(command, source, Origin::Peer, waited, reply) {
            refused.push(to_wire(version, position, Err(fault)));
        }
    }
    let replies =
        stream::unfold((outcomes, unanswered, refused), move |state| next_reply(version, state));
    Ok(replies.map(Ok).boxed())
}

/// Once a reply has this size, the remaining outcomes go into the next reply. The outcome of one
/// large renewal may take 3 MB, and a follower refuses a reply above its message size limit.
const REPLY_BYTES: usize = 256 << 10;

/// Waits for at least one outcome, and returns the outcomes known by then as one reply. Returns
/// `None` after the last outcome.
async fn next_reply(
    version: DataVersion,
    (mut outcomes, mut unanswered, mut known): (Outcomes, usize, Vec<pb::ForwardedOutcome>),
) -> Option<(pb::ForwardReply, (Outcomes, usize, Vec<pb::ForwardedOutcome>))> {
    if known.is_empty() && unanswered > 0 {
        let (position, outcome) = outcomes.next().await;
        known.push(to_wire(version, position, outcome));
    }
    let mut bytes: usize = known.iter().map(outcome_bytes).sum();
    while known.len() < unanswered
        && bytes < REPLY_BYTES
        && let Some((position, outcome)) = outcomes.try_next()
    {
        known.push(to_wire(version, position, outcome));
        bytes += known.last().map_or(0, outcome_bytes);
    }
    unanswered -= known.len();
    let is_over = known.is_empty();
    let reply = pb::ForwardReply { outcomes: known };
    (!is_over).then_some((reply, (outcomes, unanswered, Vec::new())))
}

fn outcome_bytes(outcome: &pb::ForwardedOutcome) -> usize {
    match &outcome.outcome {
        Some(pb::forwarded_outcome::Outcome::Applied(outcome)) => outcome.len(),
        Some(pb::forwarded_outcome::Outcome::Fault(_)) | None => 0,
    }
}

fn to_wire(
    version: DataVersion,
    position: usize,
    outcome: Result<Outcome, Fault>,
) -> pb::ForwardedOutcome {
    use pb::forwarded_outcome::Outcome as Wire;
    let outcome = match outcome {
        Ok(outcome) => Wire::Applied(encode_outcomes(version, &[outcome]).into()),
        Err(fault) => Wire::Fault(fault_to_wire(&fault)),
    };
    let position = u32::try_from(position).expect("a message has fewer than 4 billion commands");
    pb::ForwardedOutcome { position, outcome: Some(outcome) }
}
