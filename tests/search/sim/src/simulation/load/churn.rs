//! The churn test: many short leases on the same connections. Any per-lease leak makes the memory
//! usage grow.

use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::{Failure, Problem};
use leasehold_client::{LeaseGuard, Mutation};
use leasehold_raft::AsyncRuntime;
use leasehold_types::{Fault, with_causes};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::super::process::ProcessRuntime;
use super::{
    CheckError, LONG, Outcome, RETENTION, SHORT, Scenario, TIMEOUT, all, failed_at, request, start,
};

/// Rounds before the first measurement of the memory in use.
const WARM_UP: usize = 150;
/// Rounds between the two measurements. Buffers alone cause a difference of up to 320 kB. The
/// allowed growth is proportional to the rounds, and is 390 kB for 600 rounds.
const ROUNDS: usize = 600;
/// Maximum memory growth per lease, in bytes. It is less than the size of one request id.
const LEAKED_BYTES_MAX: usize = 10;
/// The ttl of claims whose callers disconnect without cancelling.
const CALL_TTL: Duration = Duration::from_secs(2);
/// Number of pipelined requests of each kind on one session. It exceeds the session's in-flight
/// limit.
const BURST: u64 = 150;

impl Scenario {
    pub(super) async fn churn(self) -> Outcome<()> {
        self.begin().await?;
        let mut session = RawSession::open(&self).await?;
        let before = self.memory_after(0..WARM_UP, &mut session).await?;
        let after = self.memory_after(WARM_UP..WARM_UP + ROUNDS, &mut session).await?;
        let (kept, leases) = (after.saturating_sub(before), ROUNDS * self.names.len());
        if kept > leases * LEAKED_BYTES_MAX {
            return Err(CheckError(format!("{kept} bytes leaked after {leases} leases")));
        }
        match session.burst(BURST / 10).await? {
            done if done == 2 * (BURST / 10) => Ok(()),
            done => Err(CheckError(format!("a session still had room for only {done} requests"))),
        }
    }

    async fn round(&self, round: usize, session: &mut RawSession) -> Outcome<()> {
        let names = || self.names.iter().enumerate();
        let leavers = start(names().map(|(number, name)| {
            let timeout = Duration::from_millis(((7 * number + 3 * round) % 50) as u64);
            let acquire = self.successor.acquire(name).ttl(LONG).wait(LONG).into_future();
            async move { drop(ProcessRuntime::timeout(timeout, acquire).await) }
        }));
        let leases = all(names().map(|(_, name)| self.use_one_lease(name)));
        let calls = all(names().map(|(number, _)| self.call_once(number, round)));
        let watch =
            async { self.watcher.watch("", None).await.map(drop).map_err(failed_at("a watch")) };
        let all = async { tokio::try_join!(leases, calls, watch, session.burst(BURST)) };
        let done = ProcessRuntime::timeout(TIMEOUT, all).await;
        done.map_err(|_| CheckError(format!("round {round} did not end")))??;
        join_all(leavers).await;
        Ok(())
    }

    async fn use_one_lease(&self, name: &str) -> Outcome<()> {
        let lease =
            self.first.acquire(name).ttl(SHORT).wait(LONG).await.map_err(failed_at("a lease"))?;
        self.store.fenced(&lease).get("last").await.map_err(failed_at("a read"))?;
        self.write(&lease).await.map_err(failed_at("a write"))?;
        LeaseGuard::release(lease).await.map_err(failed_at("a release"))
    }

    /// Acquires and releases a lease with unary calls. A second caller waits for the same lease,
    /// and disconnects.
    async fn call_once(&self, number: usize, round: usize) -> Outcome<()> {
        let mut caller = self.callers[number % self.callers.len()].clone();
        let mut leaver = caller.clone();
        let ask = |who: u8| {
            let id = [&round.to_le_bytes()[..], &number.to_le_bytes()[..7], &[who]].concat();
            pb::AcquireRequest {
                request_id: id.into(),
                ..request(&format!("call/{number}"), CALL_TTL)
            }
        };
        let acquired = caller.acquire(ask(1)).await.map_err(failed_at("a call"))?.into_inner();
        let leaves = ProcessRuntime::timeout(Duration::from_millis(5), leaver.acquire(ask(2)));
        drop(leaves.await);
        let lease =
            acquired.lease.ok_or_else(|| CheckError("a call without a lease".to_owned()))?;
        let release = pb::ReleaseRequest {
            resource: lease.resource,
            token: lease.token,
            work_stopped: false,
            is_abandoned: false,
        };
        caller.release(release).await.map(drop).map_err(failed_at("a release by a call"))
    }

    /// Runs these rounds, waits until their claims are forgotten, and returns the memory in use.
    async fn memory_after(&self, rounds: Range<usize>, session: &mut RawSession) -> Outcome<usize> {
        for round in rounds {
            self.round(round, session).await?;
        }
        // A write with many keys makes the store do a checkpoint. Both measurements need a
        // checkpoint, because the store keeps changed pages in memory until then.
        let deletes = Vec::from_iter((0..100).map(|key| Mutation::delete(key.to_string())));
        let lease = self.first.acquire("checkpoint").await.map_err(failed_at("a lease"))?;
        self.store.fenced(&lease).write(deletes).await.map_err(failed_at("a write"))?;
        lease.release().await.map_err(failed_at("a release"))?;
        ProcessRuntime::sleep(2 * CALL_TTL).await;
        let listing = self.watcher.list("").await.map_err(failed_at("a list"))?;
        if let Some(left) = listing.resources.first() {
            return Err(CheckError(format!("an abandoned resource is still held: {left:?}")));
        }
        ProcessRuntime::sleep(RETENTION).await;
        Ok(self.disks.memory_excluding_disks())
    }
}

/// A session on which the test itself sends requests.
struct RawSession {
    requests: mpsc::UnboundedSender<pb::SessionRequest>,
    answers: Streaming<pb::SessionResponse>,
    last: u64,
}

impl RawSession {
    async fn open(scenario: &Scenario) -> Outcome<Self> {
        let (requests, mut sent) = mpsc::unbounded_channel();
        let sent = futures_util::stream::poll_fn(move |context| sent.poll_recv(context));
        let answers =
            scenario.callers[0].clone().session(sent).await.map_err(failed_at("a session"))?;
        Ok(Self { requests, answers: answers.into_inner(), last: 0 })
    }

    /// Pipelines `count` renewals and `count` cancels. The node must answer each exactly once.
    /// Returns the number of accepted requests.
    async fn burst(&mut self, count: u64) -> Outcome<u64> {
        let mut unanswered = HashSet::new();
        for _ in 0..count {
            let id = || vec![7; 16].into();
            let renew = pb::RenewRequest { request_ids: vec![id()], ..Default::default() };
            let cancel =
                pb::CancelRequest { request_id: id(), work_stopped: false, is_abandoned: false };
            for command in [Command::Renew(renew), Command::Cancel(cancel)] {
                self.last += 1;
                unanswered.insert(self.last);
                let request = pb::SessionRequest { attempt: self.last, command: Some(command) };
                self.requests.send(request).map_err(failed_at("a session"))?;
            }
        }
        let mut done = 0;
        while !unanswered.is_empty() {
            let answer = self.answers.message().await.map_err(failed_at("a session"))?;
            let answer = answer.ok_or_else(|| CheckError("a session ended".to_owned()))?;
            if answer.attempt != 0 && !unanswered.remove(&answer.attempt) {
                return Err(CheckError(format!("a duplicate or unsolicited response: {answer:?}")));
            }
            match answer.message {
                Some(Message::Renewed(_) | Message::Cancelled(_)) => done += 1,
                Some(Message::Welcome(_)) => {}
                Some(Message::Failed(failure)) => match Failure::from(*failure).problem() {
                    Problem::Fault(Fault::QueueFull { .. }) => {}
                    other => return Err(CheckError(with_causes(&other))),
                },
                other => return Err(CheckError(format!("an unexpected response: {other:?}"))),
            }
        }
        Ok(done)
    }
}
