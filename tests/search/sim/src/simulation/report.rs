//! Coverage statistics, which show whether the runs exercised enough events and faults.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use leasehold_history::record::Record;
use leasehold_raft::{Change, Role};
use leasehold_types::{EndReason, EventKind, LeaseKind};

use super::event::{SimEvent, is_removal};
use super::forger::Forgery;
use super::plan::FaultClass;
use leasehold_history::Counts;

/// Counts of events and faults, for one run or for several together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of runs.
    pub seeds: u64,
    /// Simulated time.
    pub simulated: Duration,
    /// Number of events.
    pub events: u64,
    /// Number of faults of each class.
    pub faults: BTreeMap<String, u64>,
    counts: BTreeMap<&'static str, u64>,
    last_index: u64,
}

/// Minimum counts per thousand seeds, about a third of the typical values.
const EXPECTED: [(&str, u64); 54] = [
    ("grants", 12_000),
    ("shared leases", 2_000),
    ("slots", 2_000),
    ("notes replaced", 2_000),
    ("claims queued", 14_000),
    ("waiters disconnected", 100),
    ("waiters reconnected", 100),
    ("expiries", 1_000),
    ("revocations", 1_000),
    ("expiries of revoked leases", 100),
    ("floors raised above live leases", 200),
    ("releases", 10_000),
    ("cancels", 2_500),
    ("waits timed out", 5_000),
    ("expiries deferred", 20),
    ("writes accepted", 20_000),
    ("writes refused as stale", 60),
    ("duplicate writes", 400),
    ("reads answered", 5_000),
    ("reads that raced with a write", 3_000),
    ("marks pruned", 2_000),
    ("prunes held back by a lease", 2_000),
    ("reads below a floor", 1_000),
    ("leader changes", 2_000),
    ("durability checks", 3_000),
    ("snapshots installed", 1_900),
    ("torn tails truncated", 10),
    ("log files removed", 20_000),
    ("nodes stopped by their disk", 800),
    ("dead holders", 100),
    ("dead holders through elections", 100),
    ("star topologies", 100),
    ("changes lost by services", 70_000),
    ("membership changes", 350),
    ("membership changes abandoned", 60),
    ("members added", 250),
    ("members removed", 200),
    ("members replaced", 80),
    ("nodes that noticed their removal", 20),
    ("token skips", 1_000),
    ("proof keys rotated", 200),
    ("tokens denied by the cluster", 1_000),
    ("too large tokens refused", 1_000),
    ("tokens of another resource refused", 1_000),
    ("shared tokens refused in a write", 1_000),
    ("forgeries with a proof refused", 1_500),
    ("forgeries without a proof refused", 1_500),
    ("released tokens refused", 1_000),
    ("store rollbacks", 100),
    ("old copies unbound", 50),
    ("clones started", 30),
    ("clones unbound", 25),
    ("adoptions", 50),
    ("cluster rollbacks", 200),
];
/// Minimum counts for access rules and proofs, in ordinary runs only.
const EXPECTED_SECURITY: [(&str, u64); 8] = [
    ("rule changes", 30_000),
    ("hostile messages served", 30_000),
    ("denials", 50_000),
    ("denials on open streams", 10_000),
    ("permissions revoked during watches", 2_000),
    ("permissions revoked during waiting claims", 300),
    ("bad proofs refused", 5_000),
    ("tokens of others refused", 4_000),
];
/// Minimum counts for delays and firewalls, in all runs.
const EXPECTED_SLOWNESS: [(&str, u64); 5] = [
    ("slow fsyncs", 5_000),
    ("messages on slow links", 50_000),
    ("slow connections", 1_000),
    ("slow DNS lookups", 100),
    ("drops by firewalls", 10_000),
];
/// Minimum counts for slow scenarios only.
const EXPECTED_IN_SLOW_SCENARIOS: [(&str, u64); 5] = [
    ("requests answered in time", 10_000),
    ("leases kept", 500),
    ("leaders replaced", 200),
    ("bad followers", 100),
    ("quick failovers", 50),
];
/// Minimum number of faults of each class, for a thousand seeds.
const EXPECTED_OF_EACH_FAULT: u64 = 60;

impl Stats {
    /// The statistics of one run at its start.
    pub(crate) fn of_one_seed() -> Self {
        Self { seeds: 1, ..Self::default() }
    }

    /// Counts one event.
    pub(crate) fn observe(&mut self, sim_event: &SimEvent) {
        self.events += 1;
        match sim_event {
            SimEvent::Applied { change, .. } => self.observe_change(change),
            SimEvent::RoleChanged { role: Role::Leader, serves: true, .. } => {
                self.count("leader changes")
            }
            SimEvent::Booted { outcome: Ok(_), .. } => self.count("nodes started"),
            SimEvent::Booted { outcome: Err(_), .. } => self.count("nodes that refused to start"),
            SimEvent::Failed { why, .. } if is_removal(why) => {
                self.count("nodes that noticed their removal");
            }
            SimEvent::Failed { .. } => self.count("nodes stopped by their disk"),
            SimEvent::Pruned { deleted, is_held_back } => {
                self.count_many("marks pruned", *deleted);
                self.count_many("prunes held back by a lease", u64::from(*is_held_back));
            }
            SimEvent::Recorded { record: Record::Read(read), .. }
                if read.outcome.refuses("BELOW_FLOOR") =>
            {
                self.count("reads below a floor");
            }
            SimEvent::Recorded { record: Record::Read(read), .. } => {
                let is_denied = read.outcome.refused().zip(read.token);
                let is_denied = is_denied.is_some_and(|(no, token)| no.is_unconfirmed(token));
                self.count_many("tokens denied by the cluster", is_denied.into());
            }
            SimEvent::Forged { attempt, is_accepted: false } => {
                self.count(match attempt.forgery {
                    Forgery::TooLarge => "too large tokens refused",
                    Forgery::OtherResource => "tokens of another resource refused",
                    Forgery::SharedWrite => "shared tokens refused in a write",
                    Forgery::Released { .. } => return self.count("released tokens refused"),
                });
                self.count(match attempt.has_proof {
                    true => "forgeries with a proof refused",
                    false => "forgeries without a proof refused",
                });
            }
            SimEvent::StoreWentBack => self.count("store rollbacks"),
            SimEvent::StoreCloned => self.count("clones started"),
            SimEvent::Adopting => self.count("adoptions"),
            SimEvent::ClusterWentBack => self.count("cluster rollbacks"),
            SimEvent::ProofKeyRotated => self.count("proof keys rotated"),
            SimEvent::RaisingFloor { .. } => self.count("floors raised above live leases"),
            SimEvent::FellBehind { .. } => self.count("changes lost by services"),
            SimEvent::State { state, .. } if state.ends_left => self.count("expiries deferred"),
            _ => {}
        }
    }

    /// Adds the counts from the history of the clients.
    pub(crate) fn observe_history(&mut self, counts: &Counts) {
        for (what, count) in [
            ("writes accepted", counts.writes),
            ("writes refused as stale", counts.stale_refused),
            ("duplicate writes", counts.duplicates_answered),
            ("reads answered", counts.reads),
            ("events watched", counts.events),
            ("increments", counts.increments),
            ("calls without an answer", counts.unknowns),
        ] {
            self.count_many(what, count);
        }
    }

    fn observe_change(&mut self, change: &Change) {
        let batch = match change {
            Change::SnapshotInstalled { .. } => return self.count("snapshots installed"),
            Change::Batch(batch) if batch.log_index > self.last_index => batch,
            Change::Batch(_) => return,
        };
        self.last_index = batch.log_index;
        self.count_many("token skips", batch.skipped_revisions.is_some().into());
        for event in &batch.events {
            self.count(match &event.kind {
                EventKind::Granted { .. } if event.lease_kind == LeaseKind::Shared => {
                    "shared leases"
                }
                EventKind::Granted { .. } if event.slot.is_some() => "slots",
                EventKind::NoteSet { .. } => "notes replaced",
                EventKind::Revoked { .. } => "revocations",
                EventKind::Granted { .. } => "grants",
                EventKind::Queued { .. } => "claims queued",
                EventKind::Disconnected => "waiters disconnected",
                EventKind::Reconnected => "waiters reconnected",
                EventKind::Ended { why: EndReason::Expired, .. } if event.details.was_revoked => {
                    "expiries of revoked leases"
                }
                EventKind::Ended { why: EndReason::Expired, .. } => "expiries",
                EventKind::Ended { why: EndReason::Released | EndReason::Forced, .. } => "releases",
                EventKind::Ended { why: EndReason::Cancelled, .. } => "cancels",
                EventKind::Ended { why: EndReason::WaitOver, .. } => "waits timed out",
            });
        }
    }

    pub(crate) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    pub(crate) fn count_many(&mut self, what: &'static str, many: u64) {
        *self.counts.entry(what).or_default() += many;
    }

    pub(crate) fn fault(&mut self, class: FaultClass, times: u64) {
        if times > 0 {
            *self.faults.entry(class.to_string()).or_default() += times;
        }
    }

    /// Adds the statistics of other runs.
    pub fn add(&mut self, other: &Self) {
        self.seeds += other.seeds;
        self.simulated += other.simulated;
        self.events += other.events;
        for (class, count) in &other.faults {
            *self.faults.entry(class.clone()).or_default() += count;
        }
        for (what, count) in &other.counts {
            *self.counts.entry(what).or_default() += count;
        }
    }

    /// Describes each count that is too small for this number of runs.
    pub fn missing(&self) -> Vec<String> {
        let least = |of_a_thousand: u64| (self.seeds * of_a_thousand / 1_000).max(1);
        let is_slow = self.of("slow scenarios") > 0;
        let expected = if is_slow { &EXPECTED_IN_SLOW_SCENARIOS[..] } else { &EXPECTED };
        let counts = expected.iter().chain(&EXPECTED_SLOWNESS);
        let counts = counts.chain(EXPECTED_SECURITY.iter().filter(|_| !is_slow));
        let counts = counts.map(|(what, often)| (*what, self.of(what), least(*often)));
        let faults = FaultClass::all()
            .filter(|_| !is_slow)
            .map(|class| (class.to_string(), least(EXPECTED_OF_EACH_FAULT)));
        let faults = faults.map(|(class, least)| {
            let injected = self.faults.get(&class).copied().unwrap_or(0);
            (format!("fault {class}"), injected, least)
        });
        let counts = counts.map(|(what, seen, least)| (what.to_owned(), seen, least));
        let few = counts.chain(faults).filter(|(_, seen, least)| seen < least);
        few.map(|(what, seen, least)| format!("{what}: {seen}, at least {least} expected"))
            .collect()
    }

    /// Number of faults of all classes.
    pub fn faults_total(&self) -> u64 {
        self.faults.values().sum()
    }

    /// The count with this name, or 0.
    pub fn of(&self, what: &str) -> u64 {
        self.counts.get(what).copied().unwrap_or(0)
    }
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hours = self.simulated.as_secs_f64() / 3_600.0;
        writeln!(f, "{} seeds, {hours:.2} simulated hours, {} events", self.seeds, self.events)?;
        let list = |counts: Vec<(String, u64)>| {
            let parts = counts.into_iter().map(|(what, count)| format!("{what} {count}"));
            parts.collect::<Vec<_>>().join(", ")
        };
        let faults = self.faults.iter().map(|(class, count)| (class.clone(), *count)).collect();
        writeln!(f, "faults: {}", list(faults))?;
        let counts = self.counts.iter().map(|(what, count)| ((*what).to_owned(), *count)).collect();
        write!(f, "seen: {}", list(counts))
    }
}
