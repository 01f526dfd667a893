//! Holders that use the client library, which renews in time.

use std::time::Duration;

use leasehold_client::{Client, LeaseGuard};
use leasehold_history::record::{
    Acquire, Belief, ClaimState, Outcome as Answer, Record, Release, ReleaseResult,
};

use super::{Context, refusal_of_acquire};
use crate::Outcome;

/// How often a holder checks its lease.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Acquires a lease, and returns a task that keeps it until the load ends.
pub(super) async fn hold(
    context: &Context,
    client: &Client,
    ttl: Duration,
    number: u32,
) -> Outcome<impl Future<Output = Outcome<()>> + Send + use<>> {
    let resource = format!("held/{}s-{number}", ttl.as_secs());
    let guard = acquire(context, client, &resource, ttl).await?;
    Ok(keep(context.clone(), guard))
}

async fn keep(mut context: Context, guard: LeaseGuard) -> Outcome<()> {
    let journal = context.journal.clone();
    let from_ns = journal.now();
    let mut until_ns = from_ns;
    loop {
        let now_ns = journal.now();
        if let Err(reason) = guard.check() {
            let (resource, ttl, token) = (guard.resource(), guard.ttl(), guard.token());
            let what = format!("{resource}, ttl {ttl:?}, token {token}: {reason}");
            context.lost("lease lost", ttl, &what);
            break;
        }
        until_ns = now_ns;
        if tokio::time::timeout(CHECK_EVERY, context.stopped.changed()).await.is_ok() {
            break;
        }
    }
    journal.add(Record::Belief(Belief {
        client: guard.resource().to_owned(),
        resource: guard.resource().to_owned(),
        token: guard.token().into(),
        from_ns,
        until_ns,
        terms: Default::default(),
    }));
    release(&context, guard, until_ns).await;
    Ok(())
}

/// Acquires a lease through the library, and records the call in the history.
pub(super) async fn acquire(
    context: &Context,
    client: &Client,
    resource: &str,
    ttl: Duration,
) -> Result<LeaseGuard, leasehold_client::Error> {
    let journal = &context.journal;
    let mut call = Acquire {
        client: resource.to_owned(),
        request_id: resource.to_owned(),
        resource: resource.to_owned(),
        wait_ms: 0,
        retried: true,
        invoked_ns: journal.now(),
        answered_ns: None,
        outcome: Answer::Unknown,
        terms: Default::default(),
    };
    let index = journal.add(Record::Acquire(call.clone()));
    let answer = client.acquire(resource).ttl(ttl).await;
    call.answered_ns = Some(journal.now());
    call.outcome = match &answer {
        Ok(guard) => {
            Answer::Ok(ClaimState { token: Some(guard.token().into()), ..ClaimState::default() })
        }
        Err(error) => refusal_of_acquire(error),
    };
    journal.complete(index, Record::Acquire(call));
    answer
}

/// Releases a lease through the library, and records the call in the history. The library releases
/// a lost lease by itself, so that release is recorded as starting at `believed_ns`, when the lease
/// was last known to be held.
pub(super) async fn release(context: &Context, guard: LeaseGuard, believed_ns: u64) {
    let journal = &context.journal;
    let now_ns = journal.now();
    let mut call = Release {
        client: guard.resource().to_owned(),
        resource: guard.resource().to_owned(),
        token: guard.token().into(),
        invoked_ns: if guard.check().is_ok() { now_ns } else { believed_ns },
        answered_ns: None,
        outcome: Answer::Unknown,
    };
    let index = journal.add(Record::Release(call.clone()));
    if guard.release().await.is_ok() {
        call.answered_ns = Some(journal.now());
        call.outcome = Answer::Ok(ReleaseResult { was_held: true, revision: None });
        journal.complete(index, Record::Release(call));
    }
}
