//! The honest load: clients that follow all rules. An attack must not harm them.

mod commands;
mod holders;
mod jobs;
mod journal;
mod latency;
mod newcomers;
mod plain;

use std::path::Path;
use std::time::Duration;

use leasehold_client::{Client, ClientConfig, Error};
use leasehold_history::record::{Outcome as Answer, Refused};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::Outcome;
use crate::evidence::Evidence;
use crate::rig::Cluster;
use crate::target::Over;
use journal::Journal;
pub(crate) use latency::Latencies;

/// For each ttl, the client library holds two leases, and `leasehold lock` holds one.
const TTLS: [Duration; 3] =
    [Duration::from_secs(5), Duration::from_secs(10), Duration::from_secs(30)];
/// The time limit for each holder to get its lease, and for all clients to end after the attack.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The running load.
#[derive(Debug)]
pub(crate) struct Honest {
    journal: Journal,
    pub(crate) acquires: Latencies,
    pub(crate) writes: Latencies,
    stop: watch::Sender<bool>,
    clients: JoinSet<Outcome<()>>,
}

/// What counts as harm to this load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Judged {
    /// The loss of a lease with at least this ttl is harm.
    pub(crate) shortest_lease: Duration,
    /// Whether refused and unanswered requests are harm. They are not if the attacker has the same
    /// address as the load, because limits for an address then apply to both.
    pub(crate) answers: bool,
}

/// What all honest clients share.
#[derive(Clone, Debug)]
struct Context {
    journal: Journal,
    evidence: Evidence,
    judged: Judged,
    stopped: watch::Receiver<bool>,
}

impl Context {
    /// Reports a lost lease, if its ttl is long enough to survive what the attack does on purpose.
    fn lost(&self, kind: &'static str, ttl: Duration, what: &str) {
        if ttl >= self.judged.shortest_lease {
            self.evidence.harm(kind, what);
        }
    }
}

impl Honest {
    /// Starts all clients, and returns when all long leases are held.
    pub(crate) async fn start(
        cluster: &Cluster,
        directory: &Path,
        judged: Judged,
        evidence: &Evidence,
    ) -> Outcome<Self> {
        let (stop, stopped) = watch::channel(false);
        let (acquires, writes) = (Latencies::default(), Latencies::default());
        let context =
            Context { journal: Journal::new(), evidence: evidence.clone(), judged, stopped };
        let mut clients = JoinSet::new();
        let client = client(cluster.endpoints())?;
        for ttl in TTLS {
            for number in 1..=2 {
                let held = holders::hold(&context, &client, ttl, number);
                clients.spawn(tokio::time::timeout(TIMEOUT, held).await??);
            }
            let running = commands::lock(&context, cluster, directory, ttl);
            clients.spawn(tokio::time::timeout(TIMEOUT, running).await??);
        }
        for node in 0..cluster.nodes.len() {
            for over in [Over::Grpc, Over::Http] {
                let held = plain::hold(&context, cluster.endpoints(), node, over);
                clients.spawn(tokio::time::timeout(TIMEOUT, held).await??);
            }
        }
        clients.spawn(newcomers::come(context.clone(), cluster.endpoints()));
        let jobs = jobs::Jobs::new(&context, cluster, &acquires, &writes)?;
        clients.spawn(jobs.run());
        Ok(Self { journal: context.journal, acquires, writes, stop, clients })
    }

    /// Stops all clients, and then checks all their answers.
    pub(crate) async fn finish(mut self, directory: &Path, evidence: &Evidence) -> Outcome<()> {
        self.stop.send_replace(true);
        let end = async {
            while let Some(ended) = self.clients.join_next().await {
                ended??;
            }
            Outcome::Ok(())
        };
        match tokio::time::timeout(TIMEOUT, end).await {
            Ok(ended) => ended?,
            Err(_) => evidence.harm("stuck", "honest clients did not end after the attack"),
        }
        self.journal.check(directory, evidence)
    }
}

/// An honest client of these nodes.
pub(crate) fn client(endpoints: Vec<String>) -> Outcome<Client> {
    let holder = "honest".to_owned();
    Ok(Client::new(ClientConfig { endpoints, holder, ..ClientConfig::default() })?)
}

fn refusal_of_acquire<T>(error: &Error) -> Answer<T> {
    match error {
        Error::Refused(no) => Answer::Refused(Refused::because(no.reason())),
        Error::Denied(no) => Answer::Refused(Refused::because(no.reason())),
        _ => Answer::Unknown,
    }
}

/// Only a refusal is a definite no. After any other error, the write may have been applied.
fn refusal_of_store<T>(error: &Error) -> Answer<T> {
    match error {
        Error::Store(no) => Answer::Refused(Refused::because(no.reason())),
        _ => Answer::Unknown,
    }
}
