//! Records the calls and responses of the honest clients, for the history checker.

use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use leasehold_history::record::Record;
use leasehold_history::{self as history, History};
use parking_lot::Mutex;

use crate::Outcome;
use crate::findings::Findings;

/// A history that is being recorded.
#[derive(Clone, Debug)]
pub(super) struct Journal {
    began: Instant,
    records: Arc<Mutex<Vec<Record>>>,
}

/// The position of a call in the history, which is needed to add its outcome.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordIndex(usize);

impl Journal {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), records: Arc::default() }
    }

    /// Nanoseconds since the journal was created.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).expect("a trial takes less than 584 years")
    }

    /// Adds a record. A call is added before it is sent, with an unknown outcome.
    pub(super) fn add(&self, record: Record) -> RecordIndex {
        let mut records = self.records.lock();
        records.push(record);
        RecordIndex(records.len() - 1)
    }

    /// Replaces a call by the same call with its outcome.
    pub(super) fn complete(&self, index: RecordIndex, record: Record) {
        self.records.lock()[index.0] = record;
    }

    /// Writes the history to a file, and checks it.
    pub(super) fn check(&self, directory: &Path, findings: &Findings) -> Outcome<()> {
        let records = std::mem::take(&mut *self.records.lock());
        let path = directory.join("history.jsonl");
        let mut file = BufWriter::new(std::fs::File::create(&path)?);
        for record in &records {
            serde_json::to_writer(&mut file, record)?;
            file.write_all(b"\n")?;
        }
        file.flush()?;
        let report = history::check(&History::from_records(records));
        if !report.is_clean() {
            findings.harm("history violation", &format!("{report} (see {})", path.display()));
        }
        let grants = report.counts.get("grants").unwrap_or_default();
        findings.count("honest grants", usize::try_from(grants)?);
        Ok(())
    }
}
