//! One client uses up a limit that all clients share.

use std::future::IntoFuture as _;
use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_client::{Error, LeaseGuard};

use crate::Outcome;
use crate::honest;
use crate::target::{Origin, Protocol, Target};
use crate::wire::{self, ACQUIRE, CANCEL, Call, RELEASE, RawClient, SESSION, WATCH};

/// The maximum number of remembered request ids in the attacked cluster. It is lower than by
/// default, so that the attack takes only seconds.
pub(crate) const ENDED_IDS_MAX: usize = 5_000;
/// The limit of claims that wait for one resource in the attacked cluster.
pub(crate) const WAITERS_MAX: usize = 2_000;

/// Tries to evict an honest client's ended request id, by cancelling unknown ids and letting claims
/// expire. A late duplicate of the honest acquire must still be refused.
pub(crate) async fn forget_ended_ids(target: Target) -> Outcome<()> {
    let honest = Target { from: Origin::HonestAddress, ..target.clone() };
    let mut wire = RawClient::open(&honest, target.leader()).await?;
    let request = acquire("quota/duplicate", 0, Duration::from_secs(30));
    let granted: pb::AcquireResponse = wire.call(ACQUIRE, &request).await?;
    let token = granted.lease.ok_or("a grant without a lease")?.token;
    let release = pb::ReleaseRequest {
        resource: request.resource.clone(),
        token,
        work_stopped: false,
        is_abandoned: false,
    };
    let _: pb::ReleaseResponse = wire.call(RELEASE, &release).await?;

    let cancel = |target: Target, _| async move {
        let mut wire = RawClient::open(&target, target.leader()).await?;
        while !target.is_over() && target.findings.get("cancels") < 3 * ENDED_IDS_MAX as u64 {
            let request_id = random_id();
            let _: pb::CancelResponse = wire
                .call(
                    CANCEL,
                    &pb::CancelRequest { request_id, work_stopped: false, is_abandoned: false },
                )
                .await?;
            let claim = acquire(&format!("quota/{}", fastrand::u64(..)), 0, Duration::from_secs(1));
            let _: pb::AcquireResponse = wire.call(ACQUIRE, &claim).await?;
            target.findings.count("cancels", 1);
        }
        tokio::time::sleep_until(target.until.into()).await;
        Ok(())
    };
    let duplicate = async {
        while !target.is_over() && target.findings.get("cancels") < 3 * ENDED_IDS_MAX as u64 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        // Waits until the last claims have expired.
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        if let Ok(again) = wire.call::<pb::AcquireResponse>(ACQUIRE, &request).await {
            let token = again.lease.map(|lease| lease.token);
            let what = format!("{} was granted again, with token {token:?}", request.resource);
            target.findings.harm("late duplicate granted", &what);
        }
    };
    tokio::join!(target.run_attackers(200, cancel), duplicate).0
}

/// Opens as many watches as possible. Another client must still get one.
pub(crate) async fn take_all_watches(target: Target) -> Outcome<()> {
    let open = |target: Target, _| async move {
        let mut wire = RawClient::open(&target, target.leader()).await?;
        let mut watches = Vec::new();
        for _ in 0..3_000 {
            let request =
                pb::WatchRequest { prefix: String::new(), after_revision: None, exact: false };
            watches.push(wire.send(WATCH, &request).await?);
        }
        tokio::time::sleep_until(target.until.into()).await;
        Ok(())
    };
    let honest = async {
        tokio::time::sleep((target.until - std::time::Instant::now()) / 2).await;
        let client = honest::client(vec![target.leader().to_string()])?;
        match tokio::time::timeout(Duration::from_secs(5), client.watch("", None)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => target.findings.harm("no watch", &error.to_string()),
            Err(_) => target.findings.harm("no watch", "no answer within 5 s"),
        }
        Outcome::Ok(())
    };
    let (opened, watched) = tokio::join!(target.run_attackers(8, open), honest);
    opened.and(watched)
}

/// Fills the queue behind an honest holder. Another client must still be queued.
pub(crate) async fn fill_a_queue(target: Target) -> Outcome<()> {
    const RESOURCE: &str = "quota/queue";
    const DAY: Duration = Duration::from_secs(24 * 3_600);
    let client = honest::client(vec![target.leader().to_string()])?;
    let held: LeaseGuard = client.acquire(RESOURCE).await?;
    let queue = |target: Target, _| async move {
        let mut wire = RawClient::open(&target, target.leader()).await?;
        // Over HTTP, each waiting claim needs its own open call.
        if target.protocol == Protocol::Http {
            let mut calls = Vec::new();
            for _ in 0..2 * WAITERS_MAX {
                calls.push(wire.send(ACQUIRE, &acquire(RESOURCE, DAY.as_secs(), DAY)).await?);
                target.findings.count("claims queued", 1);
            }
            return std::future::pending().await;
        }
        let Call { mut outgoing, answer } = wire.begin(SESSION).await?;
        let send = async {
            for attempt in 1..=2 * WAITERS_MAX as u64 {
                let claim = acquire(RESOURCE, DAY.as_secs(), DAY);
                let command = Some(pb::session_request::Command::Acquire(Box::new(claim)));
                let request = pb::SessionRequest { attempt, command };
                outgoing.push(wire::framed(&request), false).await?;
                target.findings.count("claims queued", 1);
                // Stays below the limit of unanswered requests in a session.
                if attempt % 500 == 0 {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
            }
            tokio::time::sleep_until(target.until.into()).await;
            Outcome::Ok(())
        };
        tokio::select! {
            sent = send => sent,
            read = answer.discard() => read,
        }
    };
    let honest = async {
        tokio::time::sleep((target.until - std::time::Instant::now()) * 2 / 3).await;
        let other = honest::client(vec![target.leader().to_string()])?;
        let waits = other.acquire(RESOURCE).wait(Duration::from_secs(1)).into_future().await;
        match waits {
            // Expected: the claim was queued, and the resource is still held.
            Err(Error::WaitOver(_)) => {}
            Err(error) => target.findings.harm("not queued", &format!("{RESOURCE}: {error}")),
            Ok(_) => target.findings.harm("two holders", RESOURCE),
        }
        Outcome::Ok(())
    };
    let (queued, waited) = tokio::join!(target.run_attackers(1, queue), honest);
    held.release().await?;
    queued.and(waited)
}

pub(crate) fn random_id() -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(&fastrand::u128(..).to_be_bytes())
}

/// A claim that waits for at most this many seconds.
pub(crate) fn acquire(resource: &str, wait_seconds: u64, ttl: Duration) -> pb::AcquireRequest {
    let seconds = |seconds: u64| Some(prost_types::Duration { seconds: seconds as i64, nanos: 0 });
    pb::AcquireRequest {
        resource: resource.to_owned(),
        holder: "attacker".to_owned(),
        request_id: random_id(),
        ttl: seconds(ttl.as_secs()),
        wait: seconds(wait_seconds),
        ..Default::default()
    }
}
