//! Increments of a counter in the store.
//!
//! An increment reads the count. Then one atomic write stores the next count and appends the
//! increment's id to a log. So a lost increment shows both as a wrong count and as a missing id.

use std::time::Duration;

use leasehold_client::{
    Client, Entry, Error, FencedStore, LeaseGuard, Mutation, StoreClient, WriteResult,
};
use leasehold_types::{Fault, StoreRefusal};

use super::Outcome;
use super::journal::Journal;
use leasehold_history::record as line;
use leasehold_history::record::{Outcome as Answer, Record, RefusalDetails, Token, Total};

const COUNT: &str = "count";
const LOG: &str = "log/";
/// The number of increment ids in one key of the log. Short values keep appends cheap.
const IDS_PER_KEY: u64 = 64;
/// The ttl of the lease for one unfenced write, and how long the write waits for that lease.
const WRITE_LEASE_TTL: Duration = Duration::from_secs(2);

/// How a worker writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// Writes through [`FencedStore`], which checks the lease again before each write.
    Library,
    /// Writes with an explicit token and sequence number, like a client without the library. The
    /// store must refuse stale writes.
    Explicit,
    /// Reads without a token, and takes a second lease for each write. The store then accepts a late
    /// write, because its token is new.
    Unfenced,
}

/// Increments a counter under one lease.
pub(super) struct Incrementer<'a> {
    pub(super) journal: &'a Journal,
    pub(super) client: &'a Client,
    /// The counter's resource. Unless the mode is unfenced, it is also that of the lease.
    pub(super) resource: &'a str,
    pub(super) store_name: String,
    pub(super) store: &'a StoreClient,
    pub(super) fenced: FencedStore,
    pub(super) guard: &'a LeaseGuard,
    pub(super) mode: WriteMode,
    /// Number of writes sent under this lease.
    pub(super) writes: u64,
    pub(super) never_checks: bool,
    /// The last time at which the lease was valid.
    pub(super) believed_ns: u64,
}

impl Incrementer<'_> {
    /// Makes one increment, and returns whether it was acknowledged. If not, the worker must give
    /// up the lease, because an unanswered write may still be applied until the store has seen a
    /// larger token.
    pub(super) async fn increment(&mut self, id: &str, stops: bool) -> Outcome<bool> {
        let Some(count) = self.read().await? else { return Ok(false) };
        if !self.check_lease() {
            return Ok(false);
        }
        if stops {
            // Pauses the process between the lease check and the write. It may resume after the
            // lease has expired.
            self.journal.env.stop().await?;
            // Updates `believed_ns`. The result is ignored, because the test needs the stale write.
            self.check_lease();
        }
        self.write(count, id).await
    }

    fn check_lease(&mut self) -> bool {
        let before = self.journal.begin();
        let believes = self.guard.check().is_ok() || self.never_checks;
        if believes {
            self.believed_ns = before;
        }
        believes
    }

    async fn read(&self) -> Outcome<Option<u64>> {
        let token = (self.mode != WriteMode::Unfenced).then(|| self.guard.token());
        let mut call = line::Read {
            client: self.journal.client(),
            store: self.store_name.clone(),
            resource: self.resource.to_owned(),
            key: COUNT.to_owned(),
            token: token.map(Token::from),
            invoked_ns: self.journal.begin(),
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        self.note(|| Record::Read(call.clone()))?;
        let answer = match self.mode {
            WriteMode::Library => self.fenced.get(COUNT).await,
            WriteMode::Explicit | WriteMode::Unfenced => {
                let got = self.store.get(self.resource, COUNT, token).await;
                got.map(|got| got.entry)
            }
        };
        call.answered_ns = Some(self.journal.now());
        let count = answer.as_ref().ok().map(|entry| parse_counter(entry.as_ref())).transpose()?;
        call.outcome = answered(answer, to_read_result)?;
        self.note(|| Record::Read(call))?;
        Ok(count)
    }

    async fn write(&mut self, count: u64, id: &str) -> Outcome<bool> {
        self.writes += 1;
        let (next, key) = ((count + 1).to_string(), format!("{LOG}{:08}", count / IDS_PER_KEY));
        let name = format!("{id};");
        let mutations =
            vec![Mutation::put(COUNT, next.clone()), Mutation::append(&key, name.clone())];
        let invoked_ns = self.journal.begin();
        let mut call = line::Write {
            client: self.journal.client(),
            store: self.store_name.clone(),
            resource: self.resource.to_owned(),
            token: self.guard.token().into(),
            sequence: self.writes,
            mutations: vec![
                line::Mutation::Put { key: COUNT.to_owned(), value: next },
                line::Mutation::Append { key, value: name },
            ],
            invoked_ns,
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        let mut increment = line::Increment {
            client: self.journal.client(),
            counter: self.resource.to_owned(),
            id: id.to_owned(),
            invoked_ns,
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        self.note(|| Record::Write(call.clone()))?;
        self.journal.write(&Record::Increment(increment.clone()))?;
        let answer = self.send(mutations).await;
        call.answered_ns = Some(self.journal.now());
        call.outcome =
            answered(answer, |written| line::WriteResult { revision: written.revision })?;
        increment.answered_ns = call.answered_ns;
        increment.outcome = match &call.outcome {
            Answer::Ok(_) => Answer::Ok(line::IncrementResult {}),
            Answer::Refused(no) => Answer::Refused(no.clone()),
            Answer::Unknown => Answer::Unknown,
        };
        let acknowledged = increment.outcome.ok().is_some();
        self.note(|| Record::Write(call))?;
        self.journal.write(&Record::Increment(increment))?;
        Ok(acknowledged)
    }

    async fn send(&self, mutations: Vec<Mutation>) -> Result<WriteResult, Error> {
        match self.mode {
            WriteMode::Library => self.fenced.write(mutations).await,
            WriteMode::Explicit => {
                let token = self.guard.token();
                self.store.write_with(self.resource, token, self.writes, mutations).await
            }
            WriteMode::Unfenced => {
                let acquire = self.client.acquire(self.resource).ttl(WRITE_LEASE_TTL);
                let lease = acquire.wait(WRITE_LEASE_TTL).await?;
                self.store.fenced(&lease).write(mutations).await
            }
        }
    }

    /// Records a call to the store. Unfenced calls are left out, because they break the store's
    /// rules on purpose.
    fn note(&self, record: impl FnOnce() -> Record) -> Outcome<()> {
        if self.mode != WriteMode::Unfenced {
            self.journal.write(&record())?;
        }
        Ok(())
    }
}

fn parse_counter(entry: Option<&Entry>) -> Outcome<u64> {
    let Some(entry) = entry else { return Ok(0) };
    Ok(std::str::from_utf8(&entry.value)?.parse()?)
}

pub(super) fn to_read_result(entry: Option<Entry>) -> line::ReadResult {
    let entry = entry.and_then(|entry| {
        let value = String::from_utf8_lossy(&entry.value).into_owned();
        Some(line::Entry { value, version: entry.version, token: Token::new(entry.token)? })
    });
    line::ReadResult { entry }
}

/// Converts the store's response into a history outcome. A fault becomes `Unknown`, unless it says
/// that nothing was applied.
pub(super) fn answered<T, A>(
    answer: Result<T, Error>,
    convert: impl FnOnce(T) -> A,
) -> Outcome<Answer<A>> {
    let answer = answer.map_err(|error| match error {
        Error::Lost(ref loss) => loss.store_refusal().map_or(error, Error::Store),
        error => error,
    });
    Ok(match answer {
        Ok(answer) => Answer::Ok(convert(answer)),
        Err(Error::Store(StoreRefusal::StaleToken { mark_token, mark_sequence, .. })) => {
            Answer::Refused(RefusalDetails {
                mark_token: Token::new(mark_token),
                mark_sequence: Some(mark_sequence),
                ..RefusalDetails::because("STALE_TOKEN")
            })
        }
        Err(Error::Store(StoreRefusal::StaleSequence { mark_token, mark_sequence, .. })) => {
            Answer::Refused(RefusalDetails {
                mark_token: Token::new(mark_token),
                mark_sequence: Some(mark_sequence),
                ..RefusalDetails::because("STALE_SEQUENCE")
            })
        }
        Err(Error::Store(no)) => Answer::Refused(RefusalDetails::because(no.reason())),
        Err(Error::Lost(_) | Error::Refused(_) | Error::WaitOver(_)) => {
            Answer::Refused(RefusalDetails::because("NOT_SENT"))
        }
        Err(Error::Fault(Fault::ClusterUnavailable { .. })) => {
            Answer::Refused(RefusalDetails::because("CLUSTER_UNAVAILABLE"))
        }
        Err(Error::Fault(fault)) if fault.surely_not_applied() => {
            Answer::Refused(RefusalDetails::because("NOT_APPLIED"))
        }
        Err(Error::Fault(_)) => Answer::Unknown,
        Err(other) => return Err(other.into()),
    })
}

/// Reads the final value of a counter, without a token.
///
/// # Errors
/// The store does not answer, or the counter is not a number.
pub async fn total(store: &StoreClient, resource: &str) -> Outcome<Total> {
    let value = parse_counter(store.get(resource, COUNT, None).await?.entry.as_ref())?;
    let mut ids = Vec::new();
    for entry in store.list(resource, LOG, None).await? {
        let names = std::str::from_utf8(&entry.value)?;
        ids.extend(names.split_terminator(';').map(str::to_owned));
    }
    Ok(Total { counter: resource.to_owned(), value, ids: Some(ids) })
}
