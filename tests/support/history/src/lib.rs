//! A checker for histories. A history records the requests of clients, with their times and
//! responses.
//!
//! A history is a list of [`record::Record`]s with times from one clock. It is written by a
//! [`Recorder`], or by any program that follows `tests/support/history/README.md`. [`check`] finds
//! violations.
//!
//! Each of the files `s01` to `s10` and `revision_order` checks one property, in O(n log n) for n
//! lines. This is possible because every token and every revision is a position in a total order.
//! Without such positions, deciding linearizability is NP-complete (Gibbons and Korach, 1997).
//! [`search`] decides linearizability for small histories, without revisions. It serves as a
//! cross-check of these fast checks.
//!
//! A call with an unknown outcome may have taken effect at any time after it was sent, or never.
//! The checks report only contradictions. So there are no false positives, but a clean report does
//! not prove correctness.
//!
//! Reading order: [`record`] (the format), [`parse`](HistoryError), `index` with `grants`,
//! `lease_revisions`, `lease_times` and `watches` (shared by the checks), `s01` to `s10`, `kinds`,
//! `revision_order` with `real_time`, [`search`].

mod counts;
mod grants;
mod index;
pub mod kinds;
mod lease_revisions;
mod lease_times;
mod parse;
mod real_time;
pub mod record;
mod recorder;
mod report;
mod revision_order;
mod running_max;
mod s01_uniqueness;
mod s02_real_time;
mod s03_exclusion;
mod s04_beliefs;
mod s05_fenced_store;
mod s06_end_to_end;
mod s07_idempotence;
mod s08_definite_outcomes;
mod s09_reads;
mod s10_fifo;
pub mod search;
mod watches;

pub use counts::Counts;
pub use lease_times::safe_validity_ns;
pub use parse::HistoryError;
pub use recorder::Recorder;
pub use report::{Property, Report, Violation};

use index::IndexedHistory;
use record::Record;

/// The recorded lines in any order. The checks do not depend on the order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The lines.
    pub lines: Vec<Line>,
}

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The line number in the file, from 1.
    pub number: usize,
    /// The content of the line.
    pub record: Record,
}

impl History {
    /// The history of these records, numbered from 1.
    pub fn from_records(records: impl IntoIterator<Item = Record>) -> Self {
        let numbered = (1..).zip(records);
        Self { lines: numbered.map(|(number, record)| Line { number, record }).collect() }
    }
}

/// Checks every property.
pub fn check(history: &History) -> Report {
    let index = IndexedHistory::build(history);
    let checks = [
        s01_uniqueness::check,
        s02_real_time::check,
        s05_fenced_store::check,
        s06_end_to_end::check,
        s07_idempotence::check,
        s08_definite_outcomes::check,
        kinds::check,
        s10_fifo::check,
        revision_order::check,
    ];
    let mut violations: Vec<_> = checks.iter().flat_map(|check| check(&index)).collect();
    let plain = kinds::exclusive_only(history);
    let plain = plain.as_ref().map(IndexedHistory::build);
    for check in [s03_exclusion::check, s04_beliefs::check, s09_reads::check] {
        violations.extend(check(plain.as_ref().unwrap_or(&index)));
    }
    violations.sort_by_key(|violation| violation.property);
    Report { counts: Counts::of(&index), violations }
}
