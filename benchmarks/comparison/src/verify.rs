//! Checks before a measurement that a system locks correctly: a resource has one holder at a time,
//! and the next client gets it after a release.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use leasehold_bench::Locks;
use leasehold_bench::locks::LockRequest;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const TTL: Duration = Duration::from_secs(10);
/// A generous timeout for the checks.
const TIMEOUT: Duration = Duration::from_secs(60);
const CONTENDERS: usize = 8;
const TURNS: usize = 5;
const HOLD: Duration = Duration::from_millis(2);

/// The features of a system's locking method.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capabilities {
    /// A second client can be refused immediately.
    pub(crate) refusals: bool,
    /// A second client can wait in a queue.
    pub(crate) line: bool,
    /// Locks can be renewed.
    pub(crate) renewals: bool,
}

/// Checks each capability of the system.
pub(crate) async fn verify<L: Locks>(
    links: &[L],
    capabilities: Capabilities,
) -> Result<(), String> {
    let asked = AtomicU64::new(1);
    if capabilities.refusals {
        check_second_is_refused(links, &asked).await?;
    }
    if capabilities.renewals {
        check_renewal(links, &asked).await?;
    }
    if capabilities.line {
        check_mutual_exclusion(links).await?;
    }
    Ok(())
}

fn lock_request(resource: &str, number: u64, wait: Duration) -> LockRequest {
    let request = Bytes::from(format!("verify-{number:09}").into_bytes());
    LockRequest { resource: resource.to_owned(), request, ttl: TTL, wait }
}

async fn check_second_is_refused<L: Locks>(links: &[L], asked: &AtomicU64) -> Result<(), String> {
    let resource = "verify/refuses";
    let next = || lock_request(resource, asked.fetch_add(1, Ordering::Relaxed), Duration::ZERO);
    let (first, second) = (&links[0], &links[links.len() - 1]);
    for _ in 0..TURNS {
        let held = first.acquire(next()).await.map_err(|why| format!("nobody held it: {why:?}"))?;
        if second.acquire(next()).await.is_ok() {
            return Err("two hold the same resource".into());
        }
        let released = first.release(resource, held).await;
        released.map_err(|why| format!("it was held, and not released: {why:?}"))?;
    }
    Ok(())
}

async fn check_renewal<L: Locks>(links: &[L], asked: &AtomicU64) -> Result<(), String> {
    let resource = "verify/renews";
    let claim = lock_request(resource, asked.fetch_add(1, Ordering::Relaxed), Duration::ZERO);
    let held = links[0].acquire(claim).await.map_err(|why| format!("nobody held it: {why:?}"))?;
    let renewed = links[0].renew(std::slice::from_ref(&held), Duration::ZERO).await;
    let renewed = renewed.map_err(|why| format!("it was held, and not renewed: {why:?}"))?;
    if (renewed.ok, renewed.lost) != (1, 0) {
        return Err(format!("it was held, and one renewal made {renewed:?}"));
    }
    let released = links[0].release(resource, held).await;
    released.map_err(|why| format!("it was held, and not released: {why:?}"))
}

async fn check_mutual_exclusion<L: Locks>(links: &[L]) -> Result<(), String> {
    let held = Arc::new(AtomicBool::new(false));
    let mut contenders = JoinSet::new();
    for contender in 0..CONTENDERS {
        let (link, held) = (links[contender % links.len()].clone(), Arc::clone(&held));
        contenders.spawn(async move {
            for turn in 0..TURNS {
                let number = 1_000_000 + contender * TURNS + turn;
                let claim = lock_request("verify/line", number as u64, TIMEOUT);
                let granted = link.acquire(claim).await.map_err(|why| format!("{why:?}"))?;
                if held.swap(true, Ordering::SeqCst) {
                    return Err("two hold the same resource".to_owned());
                }
                // This is long enough for another client to get the lock by mistake.
                sleep(HOLD).await;
                held.store(false, Ordering::SeqCst);
                let released = link.release("verify/line", granted).await;
                released.map_err(|why| format!("it was held, and not released: {why:?}"))?;
            }
            Ok(())
        });
    }
    let all = timeout(TIMEOUT, contenders.join_all()).await;
    all.map_err(|_| "the line does not move".to_owned())?.into_iter().collect()
}
