//! Judges a campaign by its merged histories, its final counters and its logs.

use std::collections::BTreeSet;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use leasehold_history::record::{Increment, Record, Total};
use leasehold_history::{self as history, History};

use crate::Outcome;
use crate::counters::Account;
use crate::rig::Rig;
use crate::rig::dates;
use leasehold_testkit::clients::read_journal;

/// Adds the results to the tally and the complaints of the rig. `totals` are the final counters.
pub(crate) fn judge(rig: &mut Rig, totals: &[Total]) -> Outcome<()> {
    let mut records = Vec::new();
    for path in rig.crew.journals() {
        records.extend(read_journal(path)?);
    }
    for record in &records {
        if let Record::Belief(belief) = record {
            rig.tally.add("shared leases", belief.terms.shared.into());
            rig.tally.add("slots", belief.terms.slot.is_some().into());
            rig.tally.add("lock_delays", (belief.terms.lock_delay_ms > 0).into());
        }
    }
    let increments: Vec<Increment> = records.iter().filter_map(increment).cloned().collect();
    records.retain(|record| !increment(record).is_some_and(|one| is_control(&one.counter)));
    for total in totals {
        add_up(rig, total, &increments);
        if !is_control(&total.counter) {
            records.push(Record::Total(total.clone()));
        }
    }
    let path = rig.directory.join("history.jsonl");
    write(&path, &records)?;
    let report = history::check(&History::from_records(records));
    for name in ["grants", "expiries", "waits", "beliefs", "writes"] {
        rig.tally.add(name, report.counts.get(name).unwrap_or_default());
    }
    rig.tally.add("stale refused", report.counts.stale_refused);
    rig.tally.add("duplicates answered", report.counts.duplicates_answered);
    rig.tally.add("lines of history", report.counts.lines);
    rig.tally.add("unknown outcomes", report.counts.unknowns);
    if !report.is_clean() {
        rig.complaints.push(format!("{} (see {})", report, path.display()));
    }
    read_logs(rig);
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

fn add_up(rig: &mut Rig, total: &Total, increments: &[Increment]) {
    let account = Account::of(total, increments);
    if is_control(&total.counter) {
        rig.tally.add("increments of the control", account.acknowledged);
        rig.tally.add("lost by the control", account.lost());
        return;
    }
    rig.tally.add("acknowledged increments", account.acknowledged);
    rig.tally.add("increments unknown", account.unknown);
    rig.tally.add("increments refused", account.refused);
    rig.tally.add("lost increments", account.lost());
    if account.lost() > 0 || account.uncalled_for > 0 {
        rig.complaints.push(format!("{} is {}: {account:?}", total.counter, total.value));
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

fn read_logs(rig: &mut Rig) {
    let daemons = rig.cluster.daemons().map(|daemon| &**daemon);
    let daemons = daemons.chain(rig.crew.slots.iter().map(|slot| &slot.daemon));
    let (mut found, mut years) = (Vec::new(), BTreeSet::new());
    for daemon in daemons {
        let said = daemon.log();
        years.extend(dates::years(&said));
        if let Some(at) = said.find("panicked at") {
            let words: String = said[at..].chars().take(400).collect();
            found.push(format!("{} {words}", daemon.name));
        }
    }
    rig.complaints.extend(found);
    rig.tally.add("years in the logs", years.len() as u64);
}
