//! A journal in a file.

use std::path::Path;
use std::{fs, io};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_history::record::Record;
use leasehold_history::{History, Recorder};
use rustix::process::{Signal, getpid, kill_process};

use super::{ClientEnv, Outcome, latest};

/// Writes the records of a real process to a file.
#[derive(Debug)]
pub struct JournalFile(pub Recorder);

impl ClientEnv for JournalFile {
    fn now_ns(&self) -> u64 {
        self.0.now_ns()
    }

    fn write(&self, record: &Record) -> io::Result<()> {
        self.0.record(record)
    }

    /// Sends SIGSTOP to this process. The test resumes it after the lease has expired.
    fn stop(&self) -> BoxFuture<'_, io::Result<()>> {
        async { Ok(kill_process(getpid(), Signal::STOP)?) }.boxed()
    }
}

/// Reads the journal of a client. If the client was killed while it wrote a line, ignores that
/// line: its request was not sent, or an earlier line says that its outcome is unknown.
pub fn read_journal(path: &Path) -> Outcome<Vec<Record>> {
    let mut text = fs::read(path)?;
    let end = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
    text.truncate(end);
    let history = History::read(&*text).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(latest(history.lines.into_iter().map(|line| line.record)))
}

#[cfg(test)]
mod tests {
    use leasehold_history::record::{Increment, IncrementResult, Outcome as Answer};

    use super::*;

    #[test]
    fn a_truncated_last_line_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        let increment = Record::Increment(Increment {
            client: "c".into(),
            counter: "n".into(),
            id: "a".into(),
            invoked_ns: 1,
            answered_ns: Some(2),
            outcome: Answer::Ok(IncrementResult {}),
        });
        Recorder::create(&path).unwrap().record(&increment).unwrap();
        let mut text = fs::read(&path).unwrap();
        text.extend(br#"{"kind":"increment","client":"c","cou"#);
        fs::write(&path, text).unwrap();
        assert_eq!(read_journal(&path).unwrap(), [increment]);
    }
}
