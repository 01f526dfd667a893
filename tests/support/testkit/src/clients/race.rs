//! Holders of old and new tokens that concurrently read and write one resource of a store.
//!
//! The other workloads check their lease before each call, so calls with different tokens rarely
//! overlap. Here they overlap constantly: a read raises the mark while a write with an older token
//! waits for its commit.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use leasehold_client::{Entry, Error, LeaseGuard, Mutation, StoreClient};
use leasehold_history::record as line;
use leasehold_history::record::{Outcome as Answer, Record, Token};
use leasehold_types::FencingToken;

use super::Outcome;
use super::increments::{answered, to_read_result};
use super::journal::Journal;

/// The resource on which racers compete, and the prefix of the resources in `process_orders`.
pub const RACED: &str = "raced";
const KEYS: [&str; 2] = ["a", "b"];
/// Number of calls that each racer makes in one race.
const CALLS: usize = 3;
/// The longest pause before a call. A commit takes about as long.
const PAUSE_MAX: Duration = Duration::from_micros(300);

/// A client that keeps using a token, and never checks whether its lease has ended.
#[derive(Debug)]
pub struct Racer {
    store: StoreClient,
    resource: String,
    token: FencingToken,
    /// The sequence number of the racer's last write.
    sequence: u64,
}

/// Lets all racers make a few random calls at the same time.
///
/// # Errors
/// A record could not be written.
pub async fn race(
    racers: &mut [Racer],
    journal: &Journal,
    random: &mut fastrand::Rng,
) -> Outcome<()> {
    let runs = racers.iter_mut().map(|racer| racer.run(journal, random.fork()));
    try_join_all(runs).await.map(drop)
}

/// Counts the fenced reads that returned the value of a concurrent write with an older token. If
/// there are none, the history has not exercised the race.
pub fn raced_reads(records: &[Record]) -> u64 {
    let writes = records.iter().filter_map(|record| match record {
        Record::Write(write) => {
            Some(((&write.resource, write.outcome.ok()?.revision), write.answered_ns?))
        }
        _ => None,
    });
    let answered_ns: HashMap<_, _> = writes.collect();
    let has_raced = |record: &Record| {
        let Record::Read(read) = record else { return None };
        let entry = read.outcome.ok()?.entry.as_ref()?;
        let written_ns = *answered_ns.get(&(&read.resource, entry.version))?;
        (entry.token < read.token? && read.invoked_ns < written_ns).then_some(())
    };
    records.iter().filter_map(has_raced).count() as u64
}

impl Racer {
    /// A racer for [`RACED`] that has not written yet.
    pub fn new(store: StoreClient, token: FencingToken) -> Self {
        Self { store, resource: RACED.to_owned(), token, sequence: 0 }
    }

    /// Creates a racer with the resource, the token and the proof of a lease.
    pub(super) fn of(store: &StoreClient, lease: &LeaseGuard) -> Self {
        let racer = Self::new(store.with_proof(lease.proof()), lease.token());
        Self { resource: lease.fenced_as().to_owned(), ..racer }
    }

    /// Makes one call with the token. Most writes leave the resource without data, so that a prune
    /// can delete its mark.
    pub(super) async fn step(
        &mut self,
        journal: &Journal,
        random: &mut fastrand::Rng,
        may_write: bool,
    ) -> Outcome<()> {
        match may_write && random.bool() {
            true => self.write(journal, random, 1).await,
            false => self.get(journal, KEYS[0], Some(self.token)).await,
        }
    }

    async fn run(&mut self, journal: &Journal, mut random: fastrand::Rng) -> Outcome<()> {
        for _ in 0..CALLS {
            if random.bool() {
                journal.runtime.sleep(PAUSE_MAX.mul_f64(random.f64())).await;
            }
            let token = (random.u8(..8) > 0).then_some(self.token);
            match random.u8(..4) {
                0 => self.get(journal, KEYS[random.usize(..KEYS.len())], token).await?,
                1 => self.list(journal, token).await?,
                _ => self.write(journal, &mut random, 7).await?,
            }
        }
        Ok(())
    }

    async fn get(&self, journal: &Journal, key: &str, token: Option<FencingToken>) -> Outcome<()> {
        let get =
            async { Ok(Vec::from_iter(self.store.get(&self.resource, key, token).await?.entry)) };
        record_read(journal, &self.resource, &[key], token, get).await
    }

    async fn list(&self, journal: &Journal, token: Option<FencingToken>) -> Outcome<()> {
        record_read(
            journal,
            &self.resource,
            &KEYS,
            token,
            self.store.list(&self.resource, "", token),
        )
        .await
    }

    /// Writes each key with a probability of `eighths` / 8, and otherwise deletes it.
    async fn write(
        &mut self,
        journal: &Journal,
        random: &mut fastrand::Rng,
        eighths: u8,
    ) -> Outcome<()> {
        self.sequence += 1;
        let change = |key: &str| {
            let (key, value) = (key.to_owned(), format!("{};", self.sequence));
            match random.u8(..8) {
                drawn if drawn >= eighths => {
                    (Mutation::delete(&key), line::Mutation::Delete { key })
                }
                6 => (Mutation::append(&key, value.clone()), line::Mutation::Append { key, value }),
                _ => (Mutation::put(&key, value.clone()), line::Mutation::Put { key, value }),
            }
        };
        let (sent, mutations) = KEYS.map(change).into_iter().unzip();
        let mut call = line::Write {
            client: journal.client(),
            store: String::new(),
            resource: self.resource.clone(),
            token: self.token.into(),
            sequence: self.sequence,
            mutations,
            invoked_ns: journal.begin(),
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        journal.write(&Record::Write(call.clone()))?;
        let answer = self.store.write_with(&self.resource, self.token, self.sequence, sent).await;
        call.answered_ns = Some(journal.now());
        call.outcome =
            answered(answer, |written| line::WriteResult { revision: written.revision })?;
        Ok(journal.write(&Record::Write(call))?)
    }
}

/// Makes one call that reads these keys, and records a read of each key.
async fn record_read(
    journal: &Journal,
    resource: &str,
    keys: &[&str],
    token: Option<FencingToken>,
    read: impl Future<Output = Result<Vec<Entry>, Error>>,
) -> Outcome<()> {
    let mut calls = Vec::new();
    for key in keys {
        let call = line::Read {
            client: journal.client(),
            store: String::new(),
            resource: resource.to_owned(),
            key: (*key).to_owned(),
            token: token.map(Token::from),
            invoked_ns: journal.begin(),
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        journal.write(&Record::Read(call.clone()))?;
        calls.push(call);
    }
    let answer = answered(read.await, |entries| entries)?;
    for mut call in calls {
        call.answered_ns = Some(journal.now());
        call.outcome = match &answer {
            Answer::Ok(entries) => Answer::Ok(to_read_result(
                entries.iter().find(|entry| entry.key == call.key).cloned(),
            )),
            Answer::Refused(no) => Answer::Refused(no.clone()),
            Answer::Unknown => Answer::Unknown,
        };
        journal.write(&Record::Read(call))?;
    }
    Ok(())
}
