//! Attacks with long-lived sessions, watches and write streams, which cost a daemon memory and CPU
//! time.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::session_request::Command;
use tokio::task::JoinSet;

use crate::Outcome;
use crate::attacks::memory::until_closed;
use crate::attacks::quotas::acquire;
use crate::target::{Protocol, Target};
use crate::wire::{
    self, ACQUIRE, Call, REFLECTION, RawClient, SESSION, WATCH, WRITE_STREAM, Writer,
};
use crate::{flooder, http1};

const HOUR: Duration = Duration::from_secs(3_600);

/// Runs an attack, and kills the leader meanwhile. The honest holders must then reconnect.
pub(crate) async fn with_failover<A>(target: Target, attack: fn(Target) -> A) -> Outcome<()>
where
    A: Future<Output = Outcome<()>>,
{
    let leader = &target.cluster.nodes[target.leader];
    let kill = async {
        tokio::time::sleep((target.until - Instant::now()) * 2 / 5).await;
        target.findings.count("leaders ended", 1);
        leader.kill()
    };
    let (attacked, killed) = tokio::join!(attack(target.clone()), kill);
    killed?;
    leader.start()?;
    attacked
}

/// Opens 11,200 sessions on each node, and sends nothing.
pub(crate) async fn idle_sessions(target: Target) -> Outcome<()> {
    let attacker = |target: Target, number: usize| async move {
        let to = target.cluster.nodes[number / 16].address;
        keep_open(&target, to, SESSION, 700, Bytes::new).await
    };
    target.run_attackers(3 * 16, attacker).await
}

/// Opens 800 connections to each follower. Each has a session with a lease.
pub(crate) async fn hold_on_many_connections(target: Target) -> Outcome<()> {
    let attacker = |target: Target, number| async move {
        let claim = || request(Command::Acquire(Box::new(acquire(&random_resource(), 0, HOUR))));
        keep_open(&target, super::renewals::follower(&target, number), SESSION, 1, claim).await
    };
    target.run_attackers(2 * 800, attacker).await
}

/// Opens 256 write streams on each of 270 connections, and sends nothing.
pub(crate) async fn idle_writes(target: Target) -> Outcome<()> {
    let attacker = |target: Target, _| async move {
        keep_open(&target, target.store(), WRITE_STREAM, 256, Bytes::new).await
    };
    target.run_attackers(270, attacker).await
}

/// Each of 2,000 sessions sends one message of a megabyte, so that its buffer grows.
pub(crate) async fn grown_buffers(target: Target) -> Outcome<()> {
    let large = request(Command::Acquire(Box::new(acquire(&"x".repeat(1_000_000), 0, HOUR))));
    open_sessions_with(target, 2_000, large).await
}

/// Each of 8,000 sessions renews the same 2,000 leases once, and so subscribes to their events.
pub(crate) async fn subscriptions(target: Target) -> Outcome<()> {
    let tokens = acquire_leases(&target, 2_000, "").await?;
    let renew = pb::RenewRequest { tokens, request_ids: Vec::new(), max_commit_delay: None };
    open_sessions_with(target, 8_000, request(Command::Renew(renew))).await
}

/// Opens sessions one after another. Each sends this message and stays open.
async fn open_sessions_with(target: Target, sessions: usize, message: Bytes) -> Outcome<()> {
    let attacker = move |target: Target, _| {
        let message = message.clone();
        async move {
            keep_open(&target, target.leader(), SESSION, sessions / 80, || message.clone()).await
        }
    };
    target.run_attackers(80, attacker).await
}

/// Opens write streams and reads no responses, so the store applies backpressure. Then fills the
/// flow control windows with one-byte frames.
pub(crate) async fn tiny_frames(target: Target) -> Outcome<()> {
    if target.protocol == Protocol::Http {
        return target
            .run_attackers(128, |target, _| async move { http1::tiny_chunks(&target).await })
            .await;
    }
    let attacker = |target: Target, _| async move {
        let mut wire = RawClient::open(&target, target.store()).await?;
        let mut streams = Vec::new();
        for _ in 0..16 {
            let mut stream = wire.begin(WRITE_STREAM).await?;
            // Five zero bytes encode an empty gRPC message.
            stream.push(vec![0; 5 * 2_000].into(), false).await?;
            let Writer::Http2(frames) = &mut stream.outgoing.writer else { break };
            for _ in 0..50 {
                for _ in 0..1_000 {
                    frames.send_data(Bytes::from_static(&[0]), false)?;
                }
                target.findings.count("frames", 1_000);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            streams.push(stream);
        }
        std::future::pending().await
    };
    target.run_attackers(8, attacker).await
}

/// Opens write streams and reads no responses, so the store applies backpressure. Then fills the
/// flow control windows with frames of the largest size.
pub(crate) async fn full_windows(target: Target) -> Outcome<()> {
    // Each five zero bytes encode an empty gRPC message.
    let window = Bytes::from(vec![0; 1 << 20]);
    let attacker = move |target: Target, _| {
        let window = window.clone();
        async move {
            let mut wire = RawClient::open(&target, target.store()).await?;
            let mut streams = Vec::new();
            for _ in 0..64 {
                let mut stream = wire.begin(WRITE_STREAM).await?;
                stream.push(window.clone(), false).await?;
                target.findings.count("windows", 1);
                streams.push(stream);
            }
            until_closed(&mut wire).await
        }
    };
    target.run_attackers(8, attacker).await
}

/// Reflection streams ask for the descriptors repeatedly, and read no response.
pub(crate) async fn reflection(target: Target) -> Outcome<()> {
    let attacker = |target: Target, number: usize| async move {
        let to = if number < 16 { target.leader() } else { target.store() };
        let mut wire = RawClient::open(&target, to).await?;
        // The field `file_containing_symbol`.
        let mut question = Vec::new();
        prost::encoding::string::encode(4, &"leasehold.lease.v1.Lease".to_owned(), &mut question);
        let questions = [&wire::prefix(question.len()), &question[..]].concat().repeat(20);
        let mut streams = Vec::new();
        loop {
            let mut stream = wire.begin(REFLECTION).await?;
            stream.push(questions.clone().into(), false).await?;
            streams.push(stream);
        }
    };
    target.run_attackers(2 * 16, attacker).await
}

/// 400 watches replay 5,000 events with notes of 1 kB, repeatedly.
pub(crate) async fn replay_watches(target: Target) -> Outcome<()> {
    acquire_leases(&target, 5_000, &"n".repeat(1_024)).await?;
    let message = || {
        let (prefix, after_revision) = ("streams/".to_owned(), Some(0));
        wire::framed(&pb::WatchRequest { prefix, after_revision, exact: false })
    };
    let connections = target.connections(40);
    let in_flight_max = 400 / connections;
    let watches = flooder::FloodRequest { method: WATCH, message, resets: false, in_flight_max };
    let attacker = move |target: Target, _| async move {
        let read = flooder::flood(&target, target.leader(), watches);
        target.findings.count("replays", watches.in_flight_max);
        let time = Duration::from_millis(fastrand::u64(500..1_500));
        tokio::time::timeout(time, read).await.unwrap_or(Ok(()))
    };
    target.run_attackers(connections, attacker).await
}

/// Each of eight sessions acquires as many leases as possible, with notes of this length.
pub(crate) async fn hoard_leases(target: Target, note_bytes: usize) -> Outcome<()> {
    let attacker = move |target: Target, _| async move {
        let mut wire = RawClient::open(&target, target.leader()).await?;
        let Call { mut outgoing, answer } = wire.begin(SESSION).await?;
        tokio::spawn(answer.discard());
        let claim = |_| {
            let claim = acquire(&random_resource(), 0, HOUR);
            request(Command::Acquire(Box::new(pb::AcquireRequest {
                note: "n".repeat(note_bytes),
                ..claim
            })))
        };
        loop {
            let claims: Vec<_> = (0..100).map(claim).collect();
            outgoing.push(claims.concat().into(), false).await?;
            target.findings.count("claims", 100);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    target.run_attackers(target.connections(8), attacker).await
}

/// Acquires leases. Returns their tokens.
async fn acquire_leases(target: &Target, count: usize, note: &str) -> Outcome<Vec<u64>> {
    let mut wire = RawClient::open(target, target.leader()).await?;
    let mut leases = Vec::new();
    while leases.len() < count {
        let mut calls = Vec::new();
        for _ in 0..50 {
            let claim =
                pb::AcquireRequest { note: note.into(), ..acquire(&random_resource(), 0, HOUR) };
            calls.push(wire.send(ACQUIRE, &claim).await?);
        }
        for mut call in calls {
            let pb::AcquireResponse { lease, .. } = call.answer.read().await?;
            leases.push(lease.ok_or("a grant without a lease")?.token);
        }
    }
    Ok(leases)
}

/// Keeps `count` streams open on a new connection, and replaces those that end. Each sends the
/// bytes of `first`, and reads all responses.
async fn keep_open(
    target: &Target,
    to: SocketAddr,
    method: &'static str,
    count: usize,
    first: impl Fn() -> Bytes,
) -> Outcome<()> {
    let mut wire = RawClient::open(target, to).await?;
    let mut streams = JoinSet::new();
    loop {
        while streams.len() < count {
            let mut stream = wire.begin(method).await?;
            stream.push(first(), false).await?;
            streams.spawn(async move {
                let Call { outgoing: _outgoing, answer } = stream;
                answer.discard().await
            });
        }
        if let Some(Ok(Err(error))) = streams.join_next().await {
            target.findings.attempt_failed(&*error);
        }
    }
}

fn random_resource() -> String {
    format!("streams/{}", fastrand::u64(..))
}

fn request(command: Command) -> Bytes {
    wire::framed(&pb::SessionRequest { attempt: 1, command: Some(command) })
}
