//! Checks the merged histories, the final counters and the logs of a run.

use std::collections::BTreeSet;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use leasehold_history::record::{Increment, Record, Total};
use leasehold_history::{self as history, History};

use crate::Outcome;
use crate::counters::CounterAudit;
use crate::testbed::Testbed;
use crate::testbed::clocks;
use leasehold_testkit::clients::read_journal;

/// Runs the checks, and adds their counts and failures to the testbed. `totals` are the final
/// counters.
pub(crate) fn check(testbed: &mut Testbed, totals: &[Total]) -> Outcome<()> {
    let mut records = Vec::new();
    for path in testbed.clients.journals() {
        records.extend(read_journal(path)?);
    }
    for record in &records {
        if let Record::Belief(belief) = record {
            testbed.tally.add("shared leases", belief.terms.shared.into());
            testbed.tally.add("slots", belief.terms.slot.is_some().into());
            testbed.tally.add("lock_delays", (belief.terms.lock_delay_ms > 0).into());
        }
    }
    let increments: Vec<Increment> = records.iter().filter_map(increment).cloned().collect();
    records.retain(|record| !increment(record).is_some_and(|one| is_control(&one.counter)));
    for total in totals {
        audit_counter(testbed, total, &increments);
        if !is_control(&total.counter) {
            records.push(Record::Total(total.clone()));
        }
    }
    let path = testbed.directory.join("history.jsonl");
    write(&path, &records)?;
    let report = history::check(&History::from_records(records));
    for name in ["grants", "expiries", "waits", "beliefs", "writes"] {
        testbed.tally.add(name, report.counts.get(name).unwrap_or_default());
    }
    testbed.tally.add("stale refused", report.counts.stale_refused);
    testbed.tally.add("duplicates answered", report.counts.duplicates_answered);
    testbed.tally.add("lines of history", report.counts.lines);
    testbed.tally.add("unknown outcomes", report.counts.unknowns);
    if !report.is_clean() {
        testbed.failures.push(format!("{} (see {})", report, path.display()));
    }
    read_logs(testbed);
    Ok(())
}

fn is_control(counter: &str) -> bool {
    counter.starts_with("control/")
}

fn increment(record: &Record) -> Option<&Increment> {
    match record {
        Record::Increment(increment) => Some(increment),
        _ => None,
    }
}

fn audit_counter(testbed: &mut Testbed, total: &Total, increments: &[Increment]) {
    let audit = CounterAudit::of(total, increments);
    if is_control(&total.counter) {
        testbed.tally.add("increments of the control", audit.acknowledged);
        testbed.tally.add("lost by the control", audit.lost());
        return;
    }
    testbed.tally.add("acknowledged increments", audit.acknowledged);
    testbed.tally.add("increments unknown", audit.unknown);
    testbed.tally.add("increments refused", audit.refused);
    testbed.tally.add("lost increments", audit.lost());
    if audit.lost() > 0 || audit.unexpected > 0 {
        testbed.failures.push(format!("{} is {}: {audit:?}", total.counter, total.value));
    }
}

fn write(path: &Path, records: &[Record]) -> Outcome<()> {
    let mut file = BufWriter::new(std::fs::File::create(path)?);
    for record in records {
        serde_json::to_writer(&mut file, record)?;
        file.write_all(b"\n")?;
    }
    Ok(file.flush()?)
}

fn read_logs(testbed: &mut Testbed) {
    let daemons = testbed.cluster.daemons().map(|daemon| &**daemon);
    let daemons = daemons.chain(testbed.clients.slots.iter().map(|slot| &slot.daemon));
    let (mut found, mut years) = (Vec::new(), BTreeSet::new());
    for daemon in daemons {
        let text = daemon.log();
        years.extend(clocks::years(&text));
        if let Some(at) = text.find("panicked at") {
            let logs: String = text[at..].chars().take(400).collect();
            found.push(format!("{} {logs}", daemon.name));
        }
    }
    testbed.failures.extend(found);
    testbed.tally.add("years in the logs", years.len() as u64);
}
