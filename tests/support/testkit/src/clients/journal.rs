//! The journal of one client. It stays complete even if the client is killed during a call.
//!
//! A call is recorded twice: before it is sent, with an unknown outcome, and again when the outcome
//! is known. Both records have the same client, kind and start time. Start times are unique within
//! a client, so [`latest`] can match the two records.

use std::collections::HashMap;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::BoxFuture;
use leasehold_client::LeaseGuard;
use leasehold_client::internal::Runtime;

use leasehold_history::record::Record;

/// The environment of a test client, real or simulated: its clock, its journal and process control.
pub trait ClientEnv: Debug + Send + Sync + 'static {
    /// The current time on the clock that all clients of the history share.
    fn now_ns(&self) -> u64;

    /// Stores a record. It must survive if the process is killed afterwards.
    ///
    /// # Errors
    /// The record was not stored, so the history is incomplete.
    fn write(&self, record: &Record) -> io::Result<()>;

    /// Called for each lease that the client acquires.
    fn granted(&self, lease: &Arc<LeaseGuard>) {
        let _ = lease;
    }

    /// Pauses the whole process, as SIGSTOP does. The test resumes it later.
    fn stop(&self) -> BoxFuture<'_, io::Result<()>>;
}

/// Records the calls of one client. Clones write to the same journal.
#[derive(Clone, Debug)]
pub struct Journal {
    pub(super) env: Arc<dyn ClientEnv>,
    pub(super) runtime: Arc<dyn Runtime>,
    client: String,
    last_ns: Arc<AtomicU64>,
}

impl Journal {
    /// A journal for the client with this name.
    pub fn new(env: Arc<dyn ClientEnv>, runtime: Arc<dyn Runtime>, client: &str) -> Self {
        Self { env, runtime, client: client.to_owned(), last_ns: Arc::default() }
    }

    pub(super) fn client(&self) -> String {
        self.client.clone()
    }

    /// The start time of a call. No other call of this client has the same one.
    pub(super) fn begin(&self) -> u64 {
        let now = self.env.now_ns();
        let after = |last: u64| Some(now.max(last + 1));
        let last = self.last_ns.try_update(Ordering::Relaxed, Ordering::Relaxed, after);
        now.max(last.unwrap_or_else(|last| last) + 1)
    }

    /// The timestamp for a response. It never precedes the start of a call, even if simulated time
    /// has not advanced.
    pub(super) fn now(&self) -> u64 {
        self.env.now_ns().max(self.last_ns.load(Ordering::Relaxed))
    }

    pub(super) fn write(&self, record: &Record) -> io::Result<()> {
        self.env.write(record)
    }
}

/// Keeps the last record of each call of a client.
pub fn latest(written: impl IntoIterator<Item = Record>) -> Vec<Record> {
    let mut records: Vec<Record> = Vec::new();
    let mut calls: HashMap<(&'static str, u64), usize> = HashMap::new();
    for record in written {
        match record.span() {
            None => records.push(record),
            Some(span) => {
                let name = (kind(&record), span.invoked_ns);
                match calls.get(&name) {
                    Some(at) => records[*at] = record,
                    None => {
                        calls.insert(name, records.len());
                        records.push(record);
                    }
                }
            }
        }
    }
    records
}

fn kind(record: &Record) -> &'static str {
    match record {
        Record::Acquire(_) => "acquire",
        Record::Renew(_) => "renew",
        Record::Release(_) => "release",
        Record::Cancel(_) => "cancel",
        Record::Get(_) => "get",
        Record::List(_) => "list",
        Record::Write(_) => "write",
        Record::Read(_) => "read",
        Record::Increment(_) => "increment",
        Record::Event(_) | Record::Watched(_) | Record::Belief(_) | Record::Total(_) => "no call",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use leasehold_history::record::{Increment, IncrementResult, Outcome as Answer};

    fn increment(id: &str, invoked_ns: u64, outcome: Answer<IncrementResult>) -> Record {
        let answered_ns = (!outcome.is_unknown()).then_some(invoked_ns + 1);
        let (client, counter, id) = ("c".into(), "n".into(), id.into());
        Record::Increment(Increment { client, counter, id, invoked_ns, answered_ns, outcome })
    }

    #[test]
    fn the_outcome_of_a_call_replaces_its_pending_record() {
        let written = [
            increment("a", 1, Answer::Unknown),
            increment("b", 2, Answer::Unknown),
            increment("a", 1, Answer::Ok(IncrementResult {})),
        ];
        let expected =
            [increment("a", 1, Answer::Ok(IncrementResult {})), increment("b", 2, Answer::Unknown)];
        assert_eq!(latest(written), expected);
    }
}
