//! The honest load: clients that follow all rules. An attack must not harm them.

mod commands;
mod holders;
mod jobs;
mod journal;
mod latency;
mod new_clients;
mod plain;

use std::path::Path;
use std::time::Duration;

use leasehold_client::{Client, ClientConfig, Error};
use leasehold_history::record::{Outcome as Answer, RefusalDetails};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::Outcome;
use crate::findings::Findings;
use crate::target::Protocol;
use crate::testbed::Cluster;
use journal::Journal;
pub(crate) use latency::Latencies;

/// For each ttl, the client library holds two leases, and `leasehold lock` holds one.
const TTLS: [Duration; 3] =
    [Duration::from_secs(5), Duration::from_secs(10), Duration::from_secs(30)];
/// The time limit for each holder to get its lease, and for all clients to end after the attack.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The running load.
#[derive(Debug)]
pub(crate) struct HonestLoad {
    journal: Journal,
    pub(crate) acquires: Latencies,
    pub(crate) writes: Latencies,
    stop: watch::Sender<bool>,
    clients: JoinSet<Outcome<()>>,
}

/// Decides which failures of the honest clients are reported as harm.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HarmCriteria {
    /// A lost lease counts as harm only if it has at least this ttl.
    pub(crate) shortest_lease: Duration,
    /// Whether refused and unanswered requests count as harm. False if the attacker shares the
    /// load's address, because per-address limits then apply to both.
    pub(crate) answers: bool,
}

/// The state that all honest clients share.
#[derive(Clone, Debug)]
struct Context {
    journal: Journal,
    findings: Findings,
    criteria: HarmCriteria,
    stopped: watch::Receiver<bool>,
}

impl Context {
    /// Reports a lost lease as harm, unless its ttl is too short to survive the faults that the
    /// attack injects.
    fn lost(&self, kind: &'static str, ttl: Duration, what: &str) {
        if ttl >= self.criteria.shortest_lease {
            self.findings.harm(kind, what);
        }
    }
}

impl HonestLoad {
    /// Starts all clients, and returns when all long leases are held.
    pub(crate) async fn start(
        cluster: &Cluster,
        directory: &Path,
        criteria: HarmCriteria,
        findings: &Findings,
    ) -> Outcome<Self> {
        let (stop, stopped) = watch::channel(false);
        let (acquires, writes) = (Latencies::default(), Latencies::default());
        let context =
            Context { journal: Journal::new(), findings: findings.clone(), criteria, stopped };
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
            for protocol in [Protocol::Grpc, Protocol::Http] {
                let held = plain::hold(&context, cluster.endpoints(), node, protocol);
                clients.spawn(tokio::time::timeout(TIMEOUT, held).await??);
            }
        }
        clients.spawn(new_clients::run(context.clone(), cluster.endpoints()));
        let jobs = jobs::Jobs::new(&context, cluster, &acquires, &writes)?;
        clients.spawn(jobs.run());
        Ok(Self { journal: context.journal, acquires, writes, stop, clients })
    }

    /// Stops all clients, and then checks their history.
    pub(crate) async fn finish(mut self, directory: &Path, findings: &Findings) -> Outcome<()> {
        self.stop.send_replace(true);
        let end = async {
            while let Some(ended) = self.clients.join_next().await {
                ended??;
            }
            Outcome::Ok(())
        };
        match tokio::time::timeout(TIMEOUT, end).await {
            Ok(ended) => ended?,
            Err(_) => findings.harm("stuck", "honest clients did not end after the attack"),
        }
        self.journal.check(directory, findings)
    }
}

/// Creates an honest client that connects to these nodes.
pub(crate) fn client(endpoints: Vec<String>) -> Outcome<Client> {
    let holder = "honest".to_owned();
    Ok(Client::new(ClientConfig { endpoints, holder, ..ClientConfig::default() })?)
}

fn refusal_of_acquire<T>(error: &Error) -> Answer<T> {
    match error {
        Error::Refused(no) => Answer::Refused(RefusalDetails::because(no.reason())),
        Error::Denied(no) => Answer::Refused(RefusalDetails::because(no.reason())),
        _ => Answer::Unknown,
    }
}

/// Only a refusal is definite. After any other error, the write may have been applied.
fn refusal_of_store<T>(error: &Error) -> Answer<T> {
    match error {
        Error::Store(no) => Answer::Refused(RefusalDetails::because(no.reason())),
        _ => Answer::Unknown,
    }
}
