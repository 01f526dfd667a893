//! S1 to S10: the records of all clients are a correct [history](leasehold_history).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::super::calls::SimConnector;
use super::super::client::store_client;
use super::super::network::Host;
use super::super::oracles::Violation;
use super::super::plan::FaultClass;
use super::super::process::true_time;
use super::super::random::{self, SeededRandom};
use super::super::world::World;
use super::new_violation;
use leasehold_history::record::{EventKind, Record};
use leasehold_history::{self as history, History, Property};
use leasehold_testkit::clients::{Outcome, RACED, counter, latest, raced_reads, total};

/// Timeout for reading all counters.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

impl World {
    pub(super) async fn check_client_history(&mut self) -> Result<(), Violation> {
        let mut records: Vec<Record> =
            std::mem::take(&mut self.records).into_values().flat_map(latest).collect();
        self.allow_for_clocks(&mut records);
        self.allow_for_forgotten_ids(&mut records);
        records.extend(self.totals().await?);
        // The racing calls are checked as a separate history. Their many refusals would otherwise
        // inflate the count of stale writes.
        let (races, records): (Vec<_>, Vec<_>) = records.into_iter().partition(is_race_record);
        self.stats.count_many("reads that raced with a write", raced_reads(&races));
        let mut report = history::check(&History::from_records(records));
        self.stats.observe_history(&report.counts);
        report.violations.extend(history::check(&History::from_records(races)).violations);
        // While clocks run too fast or too slow, a client may rely on a lease that has ended.
        let clocks_are_wrong = self.plan.has(FaultClass::ClockRatesBeyond);
        let excused = |property| clocks_are_wrong && property == Property::S4Beliefs;
        match report.violations.into_iter().find(|found| !excused(found.property)) {
            Some(found) => Err(new_violation(&found.property.to_string(), found.message)),
            None => Ok(()),
        }
    }

    /// Shortens the expected waits if clock faults are enabled, because a fast clock ends a wait
    /// early. A drift of 5 % and a slew of 8 % add up to 13 %.
    fn allow_for_clocks(&self, records: &mut [Record]) {
        let classes = [FaultClass::ClockRatesBeyond, FaultClass::ClockSlew];
        if !classes.into_iter().any(|class| self.plan.has(class)) {
            return;
        }
        for record in records {
            if let Record::Acquire(call) = record {
                call.wait_ms = call.wait_ms * 85 / 100;
            }
        }
    }

    /// Treats a request id as a new claim if it reappears after the cluster has forgotten it. This
    /// happens if a frozen node holds a copy of a request for longer than
    /// `request_id_retention_ms`.
    fn allow_for_forgotten_ids(&self, records: &mut [Record]) {
        // A fast clock shortens the retention time by up to 13 %.
        let memory_ns = self.plan.settings.request_id_retention_ms * 85 / 100 * 1_000_000;
        let mut ends = BTreeMap::new();
        for record in records {
            let Record::Event(event) = record else { continue };
            if let Some(&(revision, at_ns)) = ends.get(&event.request_id) {
                if event.revision > revision && event.received_ns >= at_ns + memory_ns {
                    event.request_id.push('+');
                }
            } else if matches!(event.event, EventKind::Released | EventKind::Expired) {
                ends.insert(event.request_id.clone(), (event.revision, event.received_ns));
            }
        }
    }

    /// The final value of each counter.
    async fn totals(&mut self) -> Result<Vec<Record>, Violation> {
        let connector = SimConnector { network: self.network.clone(), from: Host::Client(0) };
        let random = SeededRandom::new(random::stream(self.plan.seed, "reader"));
        let store = store_client(&connector, &(Arc::new(random) as _));
        let (counters, suffix) = (self.plan.resources, self.plan.suffix());
        let reading = async move {
            let mut totals = Vec::new();
            for number in 0..counters {
                totals.push(Record::Total(total(&store, &(counter(number) + &suffix)).await?));
            }
            Outcome::Ok(totals)
        };
        match self.run_until_ready(reading, true_time() + READ_TIMEOUT).await? {
            Some(Ok(totals)) => Ok(totals),
            Some(Err(error)) => Err(new_violation("L1 the store answers", error.to_string())),
            None => Err(new_violation("L1 the store answers", "not in time".to_owned())),
        }
    }
}

fn is_race_record(record: &Record) -> bool {
    match record {
        Record::Read(read) => read.resource.starts_with(RACED),
        Record::Write(write) => write.resource.starts_with(RACED),
        _ => false,
    }
}
