//! Counts the stored bytes of each prefix that has a quota, in the same way for all engines.
//!
//! The meter measures a prefix by a scan of its keys, outside the writer. Then it adds the size of
//! each write, which is an upper bound. A write that fits within this bound needs nothing more.
//! Otherwise the meter waits for the prefix's other writes, measures again, and gives the write an
//! [`Allowance`] with the exact room. So only a prefix near its quota waits for scans.
//!
//! Several stores on one PostgreSQL do not see each other's writes until they measure again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use leasehold_access::Quota;
use leasehold_types::{CheckedWrite, Fault, Source, rule_covers};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::Instant;

use crate::engine::{Engine, QuotaBasis};
use crate::rules::allowance::{Allowance, Reservation, Room, growth_at_most};
use crate::rules::end_of;

/// A measurement is repeated after this time, or after [`AGE_FACTOR`] times its duration.
const AGE_MAX: Duration = Duration::from_secs(5);
const AGE_FACTOR: u32 = 100;
/// Near the quota, an exact count is repeated after this many times the duration of its scan,
/// because another store may have deleted data.
const TIGHT_AGE_FACTOR: u32 = 10;
/// The smallest default quota, so that a team with little data can write while any space is left.
const DEFAULT_QUOTA_MIN: u64 = 1 << 20;
/// A team that has more bytes than the disk has free may add this fraction of the free space.
const MARGIN_DIVISOR: u64 = 16;
/// Above this number, the accounts without a write in flight are forgotten.
const ACCOUNTS_MAX: usize = 10_000;

#[derive(Debug)]
pub(crate) struct Meter {
    engine: Arc<dyn Engine>,
    accounts: Mutex<HashMap<String, Arc<Account>>>,
}

#[derive(Debug, Default)]
struct Account {
    /// Orders the writes of the prefix. It stays locked during a scan.
    gate: Arc<tokio::sync::Mutex<()>>,
    count: watch::Sender<Count>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    /// An upper bound on the stored bytes, including those of the writes in flight.
    bytes: u64,
    /// The bytes at the first scan, or when they were last below the free space of the disk.
    base: u64,
    is_exact: bool,
    in_flight: usize,
    /// The end and the duration of the last scan.
    scan: Option<(Instant, Duration)>,
}

impl Count {
    fn is_younger_than(&self, age: impl Fn(Duration) -> Duration) -> bool {
        self.scan.is_some_and(|(ended, took)| ended.elapsed() < age(took))
    }
}

impl Meter {
    pub(crate) fn new(engine: Arc<dyn Engine>) -> Self {
        Self { engine, accounts: Mutex::default() }
    }

    /// The bytes that a quota allows now. `None` if it is unlimited.
    pub(crate) fn limit_of(&self, quota: &Quota<'_>) -> Option<u64> {
        let account = self.accounts.lock().get(quota.prefix).cloned();
        Some(account.unwrap_or_default().limit(self.basis_of(quota)?))
    }

    fn basis_of(&self, quota: &Quota<'_>) -> Option<QuotaBasis> {
        quota.bytes.map(QuotaBasis::Fixed).or_else(|| self.engine.default_quota())
    }

    /// Reserves the bytes of a write. `quotas` must be sorted, so that two writes cannot deadlock.
    pub(crate) async fn reserve(
        &self,
        source: Source,
        write: &CheckedWrite,
        quotas: &[Quota<'_>],
    ) -> Result<Allowance, Fault> {
        if quotas.is_empty() {
            return Ok(Allowance::default());
        }
        let (growth, mut reservation) = (growth_at_most(write), Reservation::default());
        for quota in quotas {
            let Some(mut basis) = self.basis_of(quota) else { continue };
            let account = self.account(quota.prefix);
            let mut gate = account.gate.clone().lock_owned().await;
            let count = *account.count.borrow();
            let is_current = count.is_younger_than(|took| AGE_MAX.max(AGE_FACTOR * took));
            if growth > 0 && (!is_current || count.bytes + growth > account.limit(basis)) {
                gate = self.measure(source, quota.prefix, &account, gate).await?;
                basis = self.basis_of(quota).unwrap_or(basis);
            }
            let limit = account.limit(basis);
            let room = limit.saturating_sub(account.count.borrow().bytes);
            let reserved = growth.min(room);
            account.count.send_modify(|count| {
                (count.bytes, count.in_flight) = (count.bytes + reserved, count.in_flight + 1);
                if matches!(basis, QuotaBasis::FreeSpace(free) if count.bytes <= free) {
                    count.base = count.bytes;
                }
            });
            drop(gate);
            if room < reservation.room.as_ref().map_or(growth, |smallest| smallest.bytes) {
                let prefix = quota.prefix.to_owned();
                reservation.room = Some(Room { prefix, quota: limit, bytes: room });
            }
            reservation.settlements.push(Box::new(move |growth| account.settle(reserved, growth)));
        }
        Ok(reservation.into())
    }

    /// The prefixes that were written to, each with an upper bound on its bytes.
    pub(crate) fn bounds(&self) -> Vec<(String, u64)> {
        let accounts = self.accounts.lock();
        accounts.iter().map(|(prefix, it)| (prefix.clone(), it.count.borrow().bytes)).collect()
    }

    /// The exact bytes of a prefix.
    pub(crate) async fn bytes_of(&self, source: Source, prefix: &str) -> Result<u64, Fault> {
        let account = self.account(prefix);
        let gate = account.gate.clone().lock_owned().await;
        let _gate = self.measure(source, prefix, &account, gate).await?;
        Ok(account.count.borrow().bytes)
    }

    /// Forgets all counts, after a restore has replaced the data.
    pub(crate) fn clear(&self) {
        self.accounts.lock().clear();
    }

    fn account(&self, prefix: &str) -> Arc<Account> {
        let mut accounts = self.accounts.lock();
        if let Some(account) = accounts.get(prefix) {
            return account.clone();
        } else if accounts.len() >= ACCOUNTS_MAX {
            accounts.retain(|_, account| Arc::strong_count(account) > 1);
        }
        accounts.entry(prefix.to_owned()).or_default().clone()
    }

    /// Makes the count exact. The scan runs in a task of its own, because it can take longer than
    /// one call of a client.
    async fn measure(
        &self,
        source: Source,
        prefix: &str,
        account: &Arc<Account>,
        gate: OwnedMutexGuard<()>,
    ) -> Result<OwnedMutexGuard<()>, Fault> {
        let mut counts = account.count.subscribe();
        let settled = counts.wait_for(|count| count.in_flight == 0).await.map(|count| *count);
        let count = settled.expect("the account has the sender");
        if count.is_exact && count.is_younger_than(|took| TIGHT_AGE_FACTOR * took) {
            return Ok(gate);
        }
        let (engine, prefix, account) = (self.engine.clone(), prefix.to_owned(), account.clone());
        let scan = tokio::spawn(async move {
            let began = Instant::now();
            let bytes = stored_bytes(&*engine, source, &prefix).await?;
            let scan = Some((Instant::now(), began.elapsed()));
            let base = count.scan.map_or(bytes, |_| count.base.min(bytes));
            account.count.send_replace(Count { bytes, base, is_exact: true, in_flight: 0, scan });
            Ok(gate)
        });
        scan.await.unwrap_or(Err(Fault::ShuttingDown))
    }
}

impl Account {
    /// By default, a team may store as much as the disk has free. So it gets about half of what the
    /// others leave, however much the database adds to each byte. The margin keeps a team working
    /// if the writes of others have taken the free space below its size.
    fn limit(&self, basis: QuotaBasis) -> u64 {
        match basis {
            QuotaBasis::Fixed(bytes) => bytes,
            QuotaBasis::FreeSpace(free) => {
                free.max(self.count.borrow().base + free / MARGIN_DIVISOR).max(DEFAULT_QUOTA_MIN)
            }
        }
    }

    /// Ends a write that has reserved bytes. `growth` is what it has added, if that is known.
    fn settle(&self, reserved: u64, growth: Option<i64>) {
        self.count.send_modify(|count| {
            count.in_flight -= 1;
            match growth {
                Some(growth) => {
                    count.bytes = (count.bytes - reserved).saturating_add_signed(growth)
                }
                None => count.is_exact = false,
            }
        });
    }
}

/// Adds up the resources that `prefix` covers, which can also be a name with its slots.
async fn stored_bytes(engine: &dyn Engine, source: Source, prefix: &str) -> Result<u64, Fault> {
    let is_name = !(prefix.is_empty() || prefix.ends_with('/'));
    let end = end_of(&format!("{prefix}{}", if is_name { "#" } else { "" }));
    let (mut bytes, mut next) = (0, Some((prefix.to_owned(), String::new())));
    while let Some(after) = next {
        let sizes = engine.sizes(source, after, end.clone()).await?;
        let covered = sizes.resources.iter().filter(|(name, _)| rule_covers(prefix, name));
        bytes += covered.map(|(_, bytes)| bytes).sum::<u64>();
        next = sizes.next;
    }
    Ok(bytes)
}
