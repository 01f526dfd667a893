//! Recorded histories. A line survives an encoding round trip. No history crashes the checker. The
//! order of the lines does not affect the result.

use std::collections::BTreeSet;

use leasehold_history::{History, Property, check as check_history, search};

const LINES_MAX: usize = 64;
const SEARCHED_MAX: usize = 8;

/// The input is a text with one JSON object in each line.
pub fn check(bytes: &[u8]) {
    let Ok(mut history) = History::read(bytes) else { return };
    history.lines.truncate(LINES_MAX);
    let text: String = history.lines.iter().map(|line| json(&line.record) + "\n").collect();
    let again = History::read(text.as_bytes()).expect("what was written can be read");
    let records = |history: &History| -> Vec<_> {
        history.lines.iter().map(|line| line.record.clone()).collect()
    };
    assert_eq!(records(&again), records(&history));
    let clean = is_clean(&history);
    history.lines.reverse();
    assert_eq!(is_clean(&history), clean, "only times and revisions count");
    if history.lines.len() <= SEARCHED_MAX {
        let verdicts = search::search(&history);
        history.lines.reverse();
        assert_eq!(search::search(&history), verdicts);
    }
}

fn json(record: &leasehold_history::record::Record) -> String {
    serde_json::to_string(record).expect("a record can be written")
}

/// Whether the history breaks no property. A wrong history can break several, and the order of its
/// lines may change which of them are reported. The order must not change whether any is reported.
fn is_clean(history: &History) -> bool {
    let report = check_history(history);
    let broken = Property::ALL.iter().any(|property| report.breaks(*property));
    assert_eq!(report.is_clean(), !broken);
    let lines: BTreeSet<usize> = history.lines.iter().map(|line| line.number).collect();
    for violation in &report.violations {
        assert!(violation.lines.iter().all(|line| lines.contains(line)), "{violation}");
    }
    report.is_clean()
}
