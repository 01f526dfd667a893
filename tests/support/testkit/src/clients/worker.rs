//! An application that acquires a lease on a counter, increments it a few times, and releases the
//! lease.

use std::future::IntoFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold_client::internal::without_own_tokens;
use leasehold_client::{Client, Error, LeaseGuard, Loss, LostReason, StoreClient};

use super::increments::{Incrementer, WriteMode};
use super::journal::Journal;
use super::race::{RACED, Racer, race};
use super::{Outcome, claim_name};
use leasehold_history::record::{
    Acquire, Belief, ClaimOptions, ClaimState, Outcome as Answer, Record, RefusalDetails, Release,
    ReleaseResult,
};

/// Backoff after a failed iteration.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(20);
/// Number of unfenced counters, which serve as a negative control.
const CONTROLS: u64 = 2;
/// The resource for shared and exclusive leases, and the resource for slots.
const FILE: &str = "kinds/file";
const POOL: &str = "kinds/pool";

/// The configuration of a worker's workload.
#[derive(Clone, Debug)]
pub struct WorkloadConfig {
    /// Number of counters.
    pub counters: u64,
    /// A suffix for the resource names of the counters, to test long names.
    pub suffix: String,
    /// One in n iterations uses an unfenced counter; 0 means none. These counters must lose
    /// increments, which shows that the check can detect a loss.
    pub unprotected_one_in: u32,
    /// Shortest and longest ttl.
    pub ttl: (Duration, Duration),
    /// How long an acquire may wait in the queue. The worker picks one of these.
    pub waits: Vec<Duration>,
    /// One in n acquires is dropped after up to two seconds; 0 means none.
    pub drops_one_in: u32,
    /// Maximum number of increments under one lease.
    pub increments_per_lease: u32,
    /// With probability 1/n, an increment pauses the process between the lease check and the write.
    /// 0 disables these pauses.
    pub stops_one_in: u32,
    /// Maximum pause before each acquire and each increment.
    pub pause: Duration,
    /// A planted bug: the worker uses a lease without checking it.
    pub never_checks: bool,
}

/// An application that increments counters under leases.
#[derive(Debug)]
pub struct Worker {
    workload: WorkloadConfig,
    /// Unique among all workers of a run.
    name: String,
    client: Client,
    stores: Vec<StoreClient>,
    journal: Journal,
    random: fastrand::Rng,
    asked: u64,
    increments: u64,
}

impl Worker {
    /// A worker with a name that no other worker of the run has.
    pub fn new(
        workload: WorkloadConfig,
        name: String,
        client: Client,
        stores: Vec<StoreClient>,
        journal: Journal,
        random: fastrand::Rng,
    ) -> Self {
        // The history records the token of each read, so the library must not add one.
        let stores = stores.iter().map(without_own_tokens).collect();
        Self { workload, name, client, stores, journal, random, asked: 0, increments: 0 }
    }

    /// Increments random counters until `ending` is set.
    ///
    /// # Errors
    /// A record could not be written.
    pub async fn work(mut self, ending: Arc<AtomicBool>) -> Outcome<()> {
        while !ending.load(Ordering::Relaxed) {
            pause(&self.journal, &mut self.random, self.workload.pause).await;
            let mode = match self.random.u8(..100) {
                _ if self.one_in(self.workload.unprotected_one_in) => WriteMode::Unfenced,
                ..60 => WriteMode::Library,
                _ => WriteMode::Explicit,
            };
            let counters =
                if mode == WriteMode::Unfenced { CONTROLS } else { self.workload.counters };
            let counter = self.random.u64(..counters);
            let times = self.random.u32(1..=self.workload.increments_per_lease);
            if self.acquire_and_increment(mode, counter, times).await? == 0 {
                self.journal.runtime.sleep(PAUSE_AFTER_FAILURE).await;
            }
        }
        Ok(())
    }

    /// Holds leases of all kinds until `ending` is set.
    ///
    /// # Errors
    /// The same as for [`Self::work`].
    pub async fn mix_kinds(mut self, ending: Arc<AtomicBool>) -> Outcome<()> {
        self.workload.pause = self.workload.pause.max(Duration::from_millis(100));
        while !ending.load(Ordering::Relaxed) {
            pause(&self.journal, &mut self.random, self.workload.pause * 2).await;
            let (resource, terms) = random_claim(&mut self.random);
            if let Some(guard) = self.acquire(resource, terms).await? {
                self.hold(guard, terms).await?;
            }
        }
        Ok(())
    }

    /// Collects the tokens of several leases of one resource and lets them [`race`], until `ending`
    /// is set.
    ///
    /// # Errors
    /// The same as for [`Self::work`].
    pub async fn race_tokens(mut self, ending: Arc<AtomicBool>) -> Outcome<()> {
        let mut racers = Vec::new();
        while !ending.load(Ordering::Relaxed) {
            pause(&self.journal, &mut self.random, self.workload.pause).await;
            let Some(guard) = self.acquire(RACED, ClaimOptions::default()).await? else { continue };
            racers.push(Racer::of(&self.stores[0], &guard));
            self.release(guard, RACED.to_owned(), self.journal.begin()).await?;
            if racers.len() == 3 {
                race(&mut racers, &self.journal, &mut self.random).await?;
                // Keeps the newest token, which becomes the oldest one in the next race.
                racers.drain(..2);
            }
        }
        Ok(())
    }

    /// Uses the store under leases of all kinds, and later with their old tokens, until `ending` is
    /// set. These resources seldom have data.
    ///
    /// # Errors
    /// The same as for [`Self::work`].
    pub async fn process_orders(mut self, ending: Arc<AtomicBool>) -> Outcome<()> {
        let mut ended: Vec<(Racer, bool)> = Vec::new();
        while !ending.load(Ordering::Relaxed) {
            pause(&self.journal, &mut self.random, self.workload.pause * 2).await;
            let (name, terms) = match self.random.u8(..4) {
                0 => ("file", ClaimOptions { shared: true, ..ClaimOptions::default() }),
                1 => ("file", ClaimOptions::default()),
                2 => ("pool", ClaimOptions { slots: Some(2), ..ClaimOptions::default() }),
                _ => ("order", ClaimOptions::default()),
            };
            let Some(guard) = self.acquire(&format!("{RACED}/{name}"), terms).await? else {
                continue;
            };
            let mut racer = Racer::of(&self.stores[0], &guard);
            for _ in 0..2 {
                pause(&self.journal, &mut self.random, self.workload.pause).await;
                racer.step(&self.journal, &mut self.random, !terms.shared).await?;
            }
            // The guard ends its lease when it is dropped.
            drop(guard);
            ended.push((racer, !terms.shared));
            let age = self.random.usize(..ended.len().min(8));
            let (late, may_write) = ended.iter_mut().nth_back(age).expect("the index is in range");
            late.step(&self.journal, &mut self.random, *may_write).await?;
        }
        Ok(())
    }

    /// Relies on a lease for a while. Then releases or drops it.
    async fn hold(&mut self, guard: Arc<LeaseGuard>, mut terms: ClaimOptions) -> Outcome<()> {
        let from_ns = self.journal.begin();
        let mut until_ns = from_ns;
        for step in 0..4 {
            pause(&self.journal, &mut self.random, self.workload.pause).await;
            if self.one_in(10) {
                // Errors are ignored, because they change nothing that the history checker
                // verifies.
                let _ = guard.set_note(&format!("step {step}")).await;
            }
            let now_ns = self.journal.now();
            if guard.check().is_err() {
                break;
            }
            until_ns = now_ns;
        }
        let releases = !self.one_in(3);
        terms.slot = guard.slot();
        if releases && guard.check().is_ok() {
            terms.lock_delay_ms = 0;
        }
        let (client, resource) = (self.journal.client(), guard.resource().to_owned());
        let token = guard.token().into();
        self.journal.write(&Record::Belief(Belief {
            client,
            resource,
            token,
            terms,
            from_ns,
            until_ns,
        }))?;
        if let (true, Some(guard)) = (releases, Arc::into_inner(guard)) {
            // Errors are ignored, because the lease expires if the release fails.
            let _ = guard.release().await;
        }
        Ok(())
    }

    /// Increments every counter once. Never pauses the process, because the test would not resume
    /// it.
    ///
    /// # Errors
    /// The same as for [`Self::work`].
    pub async fn close(mut self) -> Outcome<()> {
        self.workload.stops_one_in = 0;
        for number in 0..self.workload.counters {
            while self.acquire_and_increment(WriteMode::Library, number, 1).await? == 0 {
                self.journal.runtime.sleep(PAUSE_AFTER_FAILURE).await;
            }
        }
        Ok(())
    }

    fn one_in(&mut self, many: u32) -> bool {
        many > 0 && self.random.u32(..many) == 0
    }

    /// Acquires one lease and makes up to `times` increments under it. Returns the number of
    /// acknowledged increments.
    async fn acquire_and_increment(
        &mut self,
        mode: WriteMode,
        number: u64,
        times: u32,
    ) -> Outcome<u32> {
        let (counter, store) = self.place(mode, number);
        let resource = match mode {
            WriteMode::Unfenced => format!("{counter}/lock"),
            WriteMode::Library | WriteMode::Explicit => counter.clone(),
        };
        let Some(guard) = self.acquire(&resource, ClaimOptions::default()).await? else {
            return Ok(0);
        };
        let from_ns = self.journal.begin();
        let fenced = self.stores[store].fenced(&guard);
        let mut incrementer = Incrementer {
            journal: &self.journal,
            client: &self.client,
            resource: &counter,
            store_name: format!("store-{}", store + 1),
            store: &self.stores[store],
            fenced,
            guard: &guard,
            mode,
            writes: 0,
            never_checks: self.workload.never_checks,
            believed_ns: from_ns,
        };
        let mut acknowledged = 0;
        for _ in 0..times {
            pause(&self.journal, &mut self.random, self.workload.pause).await;
            self.increments += 1;
            let id = format!("{}.{}", self.name, self.increments);
            // Pauses more often for unfenced counters, because only a pause makes them lose
            // updates.
            let stops_one_in = match mode {
                WriteMode::Unfenced => self.workload.stops_one_in.min(600) / 6,
                WriteMode::Library | WriteMode::Explicit => self.workload.stops_one_in,
            };
            let stops = stops_one_in > 0 && self.random.u32(..stops_one_in) == 0;
            if !incrementer.increment(&id, stops).await? {
                break;
            }
            acknowledged += 1;
        }
        let believed_ns = incrementer.believed_ns;
        drop(incrementer);
        self.journal.write(&Record::Belief(Belief {
            client: self.journal.client(),
            resource: resource.clone(),
            token: guard.token().into(),
            from_ns,
            until_ns: believed_ns,
            terms: Default::default(),
        }))?;
        // One lease in ten is only dropped. Then the client library must release it.
        if self.random.u8(..10) > 0 {
            self.release(guard, resource, believed_ns).await?;
        }
        Ok(acknowledged)
    }

    async fn acquire(
        &mut self,
        resource: &str,
        terms: ClaimOptions,
    ) -> Outcome<Option<Arc<LeaseGuard>>> {
        self.asked += 1;
        let (shortest, longest) = self.workload.ttl;
        let ttl = shortest + (longest - shortest).mul_f64(self.random.f64());
        let wait = self.workload.waits[self.random.usize(..self.workload.waits.len())];
        let limit = match self.one_in(self.workload.drops_one_in) {
            true => Duration::from_millis(self.random.u64(1..2_000)),
            false => Duration::from_secs(3_600),
        };
        let mut call = Acquire {
            client: self.journal.client(),
            request_id: format!("{}-{}", self.name, self.asked),
            resource: resource.to_owned(),
            wait_ms: wait.as_millis().try_into()?,
            retried: true,
            terms,
            invoked_ns: self.journal.begin(),
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        self.journal.write(&Record::Acquire(call.clone()))?;
        let asked = self.client.acquire(resource).ttl(ttl).wait(wait);
        let asked = match terms.slots {
            Some(slots) => asked.slots(slots),
            None if terms.shared => asked.shared(),
            None => asked,
        };
        let answer = asked.lock_delay(Duration::from_millis(terms.lock_delay_ms)).into_future();
        let Some(answer) = self.journal.runtime.timeout(limit, answer).await else {
            return Ok(None);
        };
        call.answered_ns = Some(self.journal.now());
        let (outcome, guard) = match answer {
            Ok(guard) => {
                call.request_id = claim_name(guard.request_id().as_bytes());
                let (token, slot) = (Some(guard.token().into()), guard.slot());
                (
                    Answer::Ok(ClaimState { token, slot, ..ClaimState::default() }),
                    Some(Arc::new(guard)),
                )
            }
            Err(no @ (Error::Refused(_) | Error::WaitOver(_))) => {
                (Answer::Refused(RefusalDetails::because(no.reason())), None)
            }
            Err(Error::Fault(_)) => (Answer::Unknown, None),
            Err(other) => return Err(other.into()),
        };
        call.outcome = outcome;
        self.journal.write(&Record::Acquire(call))?;
        if let Some(guard) = &guard {
            self.journal.env.granted(guard);
        }
        Ok(guard)
    }

    /// Releases the lease. The library releases a lost lease by itself, so that release is recorded
    /// as starting when the lease was last known to be valid.
    async fn release(
        &self,
        guard: Arc<LeaseGuard>,
        resource: String,
        believed_ns: u64,
    ) -> Outcome<()> {
        let now_ns = self.journal.begin();
        let mut call = Release {
            client: self.journal.client(),
            resource,
            token: guard.token().into(),
            invoked_ns: if guard.check().is_ok() { now_ns } else { believed_ns },
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        self.journal.write(&Record::Release(call.clone()))?;
        let guard = Arc::into_inner(guard).ok_or("another part of the program keeps the guard")?;
        let answer = guard.release().await;
        call.answered_ns = Some(self.journal.now());
        if let Ok(())
        | Err(Error::Lost(Loss {
            reason: LostReason::NotHolder | LostReason::Ended(_), ..
        })) = answer
        {
            call.outcome = Answer::Ok(ReleaseResult { was_held: answer.is_ok(), revision: None });
        }
        Ok(self.journal.write(&Record::Release(call))?)
    }

    fn place(&self, mode: WriteMode, number: u64) -> (String, usize) {
        let (name, store) = place(mode, number, self.stores.len());
        (name + &self.workload.suffix, store)
    }
}

/// Picks random options for a claim, and a resource for which all clients compete.
pub(super) fn random_claim(random: &mut fastrand::Rng) -> (&'static str, ClaimOptions) {
    let lock_delay_ms = if random.bool() { random.u64(1..1_000) } else { 0 };
    let terms = ClaimOptions { lock_delay_ms, ..ClaimOptions::default() };
    match random.u8(..20) {
        ..7 => (FILE, ClaimOptions { shared: true, ..terms }),
        7..10 => (FILE, terms),
        10 => (POOL, terms),
        11 => (POOL, ClaimOptions { slots: Some(1), ..terms }),
        _ => (POOL, ClaimOptions { slots: Some(2), ..terms }),
    }
}

/// Pauses for a random time.
async fn pause(journal: &Journal, random: &mut fastrand::Rng, longest: Duration) {
    if !longest.is_zero() {
        journal.runtime.sleep(longest.mul_f64(random.f64())).await;
    }
}

/// The resource of a counter, and the index of its store.
fn place(mode: WriteMode, number: u64, stores: usize) -> (String, usize) {
    let store = usize::try_from(number).unwrap_or_default() % stores;
    match mode {
        WriteMode::Unfenced => (control(number), store),
        WriteMode::Library | WriteMode::Explicit => (counter(number), store),
    }
}

/// The resource of a counter, in the lease cluster and in the store.
pub fn counter(number: u64) -> String {
    format!("counter/{number}")
}

/// The resource of a counter without fencing.
pub fn control(number: u64) -> String {
    format!("control/{number}")
}

/// The resources of all counters, each with the index of its store.
pub fn counter_locations(counters: u64, stores: usize) -> Vec<(String, usize)> {
    let protected = (0..counters).map(|number| place(WriteMode::Library, number, stores));
    protected
        .chain((0..CONTROLS).map(|number| place(WriteMode::Unfenced, number, stores)))
        .collect()
}
