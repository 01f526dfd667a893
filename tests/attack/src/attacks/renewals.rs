//! Sessions that renew unknown tokens, as fast as the node accepts them.

use std::net::SocketAddr;

use leasehold_api::pb::lease::v1 as pb;

use crate::Outcome;
use crate::target::Target;
use crate::wire::{self, SESSION, Wire};

const TOKENS: usize = 5_000;

pub(crate) async fn flood(
    target: Target,
    sessions: usize,
    through: fn(&Target, usize) -> SocketAddr,
) -> Outcome<()> {
    let attacker = move |target: Target, number| async move {
        let mut wire = Wire::open(&target, through(&target, number)).await?;
        let (mut outgoing, answer) = wire.begin(SESSION).await?.split();
        let send = async {
            for attempt in 1.. {
                let message = wire::framed(&renewal(attempt));
                wire::push(&mut outgoing, message, false, &target.evidence).await?;
                target.evidence.count("renewals sent", 1);
            }
            Outcome::Ok(())
        };
        tokio::select! {
            sent = send => sent,
            read = wire::discard(answer) => read,
        }
    };
    target.swarm(sessions, attacker).await
}

/// Sends every session to the leader.
pub(crate) fn leader(target: &Target, _session: usize) -> SocketAddr {
    target.leader()
}

/// Sends every session to one of the two followers.
pub(crate) fn follower(target: &Target, session: usize) -> SocketAddr {
    let nodes = &target.cluster.nodes;
    nodes[(target.leader + 1 + session % (nodes.len() - 1)) % nodes.len()].address
}

fn renewal(attempt: u64) -> pb::SessionRequest {
    let tokens = std::iter::repeat_with(|| fastrand::u64(1 << 40..1 << 50)).take(TOKENS).collect();
    let renew = pb::RenewRequest { tokens, request_ids: Vec::new() };
    pb::SessionRequest { attempt, command: Some(pb::session_request::Command::Renew(renew)) }
}
