//! Short jobs. Each job acquires a lease, writes one value under it, and releases it.
//!
//! The load is open-loop: jobs start on schedule, even if earlier ones are still running. This
//! avoids coordinated omission.

use std::time::{Duration, Instant};

use leasehold_client::{Client, Error, LeaseGuard, StoreClient};
use leasehold_history::record::{self, Outcome as Answer, Record, Write, WriteResult};
use tokio::task::JoinSet;

use super::holders::{acquire, release};
use super::{Context, Latencies, client, refusal_of_store};
use crate::Outcome;
use crate::testbed::Cluster;

/// Time between the starts of two jobs.
const PERIOD: Duration = Duration::from_millis(5);
const TTL: Duration = Duration::from_secs(10);
/// Maximum number of jobs in flight. Further jobs are skipped.
const IN_FLIGHT_MAX: usize = 3_000;

/// Starts the jobs, and measures them.
#[derive(Clone, Debug)]
pub(super) struct Jobs {
    context: Context,
    client: Client,
    store: StoreClient,
    acquires: Latencies,
    writes: Latencies,
}

impl Jobs {
    pub(super) fn new(
        context: &Context,
        cluster: &Cluster,
        acquires: &Latencies,
        writes: &Latencies,
    ) -> Outcome<Self> {
        Ok(Self {
            context: context.clone(),
            client: client(cluster.endpoints())?,
            store: StoreClient::new(&cluster.stores[0].address.to_string())?,
            acquires: acquires.clone(),
            writes: writes.clone(),
        })
    }

    /// Starts jobs until the load ends, and then waits for the running ones.
    pub(super) async fn run(mut self) -> Outcome<()> {
        let mut in_flight = JoinSet::new();
        let began = Instant::now();
        for number in 0_u32.. {
            let due = began + PERIOD * number;
            let stopped = self.context.stopped.changed();
            if tokio::time::timeout_at(due.into(), stopped).await.is_ok() {
                break;
            }
            while in_flight.try_join_next().is_some() {}
            if in_flight.len() < IN_FLIGHT_MAX {
                let job = self.clone();
                in_flight.spawn(async move { job.run_one(number, due).await });
            }
        }
        while in_flight.join_next().await.is_some() {}
        Ok(())
    }

    async fn run_one(self, number: u32, due: Instant) {
        let resource = format!("job/{number}");
        let answer = acquire(&self.context, &self.client, &resource, TTL).await;
        self.acquires.answered(due);
        match answer {
            Ok(guard) => {
                self.write(&guard).await;
                let now_ns = self.context.journal.now();
                release(&self.context, guard, now_ns).await;
            }
            Err(Error::Refused(no)) => self.harm("acquire refused", &resource, &no),
            Err(error) => self.harm("acquire unanswered", &resource, &error),
        }
    }

    async fn write(&self, guard: &LeaseGuard) {
        const KEY: &str = "state";
        const VALUE: &str = "done";
        let journal = &self.context.journal;
        let mut call = Write {
            client: guard.resource().to_owned(),
            store: String::new(),
            resource: guard.resource().to_owned(),
            token: guard.token().into(),
            sequence: 1,
            mutations: vec![record::Mutation::Put { key: KEY.into(), value: VALUE.into() }],
            invoked_ns: journal.now(),
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        let index = journal.add(Record::Write(call.clone()));
        let due = Instant::now();
        let answer = self.store.fenced(guard).put(KEY, VALUE).await;
        self.writes.answered(due);
        call.answered_ns = Some(journal.now());
        call.outcome = match &answer {
            Ok(written) => Answer::Ok(WriteResult { revision: written.revision }),
            Err(error) => refusal_of_store(error),
        };
        journal.complete(index, Record::Write(call));
        if let Err(error) = answer {
            self.harm("write failed", guard.resource(), &error);
        }
    }

    fn harm(&self, kind: &'static str, resource: &str, why: &dyn std::fmt::Display) {
        if self.context.criteria.answers {
            self.context.findings.harm(kind, &format!("{resource}: {why}"));
        }
    }
}
