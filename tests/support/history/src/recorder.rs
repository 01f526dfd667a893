//! Records a history from many threads and processes of one machine.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;

use leasehold_clock::{Clock, MachineClock};

use super::record::Record;

/// Appends records to a file, as one JSON object per line.
///
/// Each line is written with a single append, which the OS does not interleave with other appends.
/// So clones, threads and other processes can write to the same file without a lock. Times come
/// from `CLOCK_MONOTONIC`, which all processes of a machine share. [`Recorder::record`] returns
/// when the line is in the file, so the line survives if the process is killed.
///
/// ```
/// use leasehold_history::{History, Recorder};
/// use leasehold_history::record::{Outcome, Record, Release, ReleaseResult, Token};
///
/// # let dir = tempfile::tempdir()?;
/// # let path = dir.path().join("history.jsonl");
/// let recorder = Recorder::create(&path)?;
/// let invoked_ns = recorder.now_ns(); // before the call is sent
/// let answer = ReleaseResult { was_held: true, revision: Some(12) };
/// recorder.record(&Record::Release(Release {
///     client: "c1".into(),
///     resource: "jobs/nightly".into(),
///     token: Token::new(7).expect("not 0"),
///     invoked_ns,
///     answered_ns: Some(recorder.now_ns()), // after the answer came
///     outcome: Outcome::Ok(answer),
/// }))?;
/// let history = History::read(std::io::BufReader::new(std::fs::File::open(&path)?))?;
/// assert_eq!(history.lines.len(), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Recorder {
    file: Arc<File>,
}

impl Recorder {
    /// Starts an empty history. Deletes the previous content of the file.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn create(path: &Path) -> io::Result<Self> {
        File::create(path)?;
        Self::append(path)
    }

    /// Appends to a history, which other processes may be writing to as well.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn append(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        Ok(Self { file: Arc::new(file) })
    }

    /// The machine's monotonic clock in nanoseconds. Read it just before a call is sent, and just
    /// after its response arrived.
    pub fn now_ns(&self) -> u64 {
        let now = MachineClock.read().monotonic.as_nanos();
        u64::try_from(now).expect("a machine that runs for less than 584 years")
    }

    /// Writes one line.
    ///
    /// # Errors
    /// Fails if the file cannot be written. Then the history is not reliable.
    pub fn record(&self, record: &Record) -> io::Result<()> {
        let mut line = serde_json::to_vec(record)?;
        line.push(b'\n');
        (&*self.file).write_all(&line)
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;
    use crate::History;
    use crate::record::{Increment, IncrementResult, Outcome};

    #[test]
    fn concurrent_appends_are_neither_lost_nor_interleaved() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("history.jsonl");
        let recorder = Recorder::create(&path).expect("a new file");
        std::thread::scope(|scope| {
            for thread in 0..8 {
                let recorder = recorder.clone();
                scope.spawn(move || {
                    for number in 0..200 {
                        let invoked_ns = recorder.now_ns();
                        let record = Record::Increment(Increment {
                            client: format!("c{thread}"),
                            counter: "n".into(),
                            id: format!("{thread}-{number}"),
                            invoked_ns,
                            answered_ns: Some(recorder.now_ns()),
                            outcome: Outcome::Ok(IncrementResult {}),
                        });
                        recorder.record(&record).expect("room on the disk");
                    }
                });
            }
        });
        let file = BufReader::new(File::open(&path).expect("written"));
        assert_eq!(History::read(file).expect("whole lines").lines.len(), 1_600);
    }
}
