//! Sends large renewals as fast as the node accepts them.

use std::net::SocketAddr;
use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;

use crate::Outcome;
use crate::attacks::quotas::acquire;
use crate::target::Target;
use crate::wire::{self, ACQUIRE, Call, RENEW, RawClient, SESSION};

const TOKENS: usize = 5_000;

/// Floods sessions with renewals of unknown tokens.
pub(crate) async fn flood(
    target: Target,
    sessions: usize,
    through: fn(&Target, usize) -> SocketAddr,
) -> Outcome<()> {
    let attacker = move |target: Target, number| async move {
        let wire = RawClient::open(&target, through(&target, number)).await?;
        flood_session(&target, wire, unknown_tokens).await
    };
    target.run_attackers(sessions, attacker).await
}

/// Response amplification. Each connection holds a lease with names of maximum length, and lists it
/// `claims` times in each renewal. So a response is 30 times as large as its request. Half of the
/// connections use a session.
pub(crate) async fn large_responses(
    target: Target,
    connections: usize,
    claims: usize,
    through: fn(&Target, usize) -> SocketAddr,
) -> Outcome<()> {
    let attacker = move |target: Target, number: usize| async move {
        let mut wire = RawClient::with_window(&target, through(&target, number), 1 << 30).await?;
        let name = format!("{:0256}", fastrand::u64(..));
        let claim = acquire(&name, 0, Duration::from_secs(3_600));
        let request_ids = vec![claim.request_id.clone(); claims];
        let claim = pb::AcquireRequest { holder: name, ..claim };
        wire.call::<pb::AcquireResponse>(ACQUIRE, &claim).await?;
        let renew = pb::RenewRequest { tokens: Vec::new(), request_ids, max_commit_delay: None };
        if number % 4 < 2 {
            return flood_session(&target, wire, || renew.clone()).await;
        }
        let mut calls = tokio::task::JoinSet::new();
        loop {
            calls.spawn(wire.send(RENEW, &renew).await?.answer.discard());
            target.findings.count("renewals sent", 1);
            if calls.len() >= 16 {
                calls.join_next().await;
            }
        }
    };
    target.run_attackers(connections, attacker).await
}

async fn flood_session(
    target: &Target,
    mut wire: RawClient,
    renewal: impl Fn() -> pb::RenewRequest,
) -> Outcome<()> {
    let Call { mut outgoing, answer } = wire.begin(SESSION).await?;
    let send = async {
        for attempt in 1.. {
            let command = Some(pb::session_request::Command::Renew(renewal()));
            let message = wire::framed(&pb::SessionRequest { attempt, command });
            outgoing.push(message, false).await?;
            target.findings.count("renewals sent", 1);
        }
        Outcome::Ok(())
    };
    tokio::select! {
        sent = send => sent,
        read = answer.discard() => read,
    }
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

fn unknown_tokens() -> pb::RenewRequest {
    let tokens = std::iter::repeat_with(|| fastrand::u64(1 << 40..1 << 50)).take(TOKENS).collect();
    pb::RenewRequest { tokens, request_ids: Vec::new(), max_commit_delay: None }
}
