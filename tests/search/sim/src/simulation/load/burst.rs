//! The burst test: many concurrent leases pass from one client to a second one, and then to plain
//! gRPC callers.
//!
//! There are only a few faults: each client's connections break once, and the nodes are partitioned
//! for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_api::Problem;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::store::v1 as pb_store;
use leasehold_client::{LeaseGuard, WatchEvent};
use leasehold_raft::AsyncRuntime;
use leasehold_types::{Fault, Revision};

use super::super::network::Host;
use super::super::process::ProcessRuntime;
use super::{
    CLIENTS, CheckError, LATENCY_MAX, LONG, NODES, Outcome, SHORT, Scenario, TIMEOUT, all,
    expect_fast, failed_at, kind_of, read, request, start,
};
use leasehold_history::record::EventKind;

/// How long all claims wait or are held. This spans several renewals.
const HOLD_TIME: Duration = TIMEOUT;
/// How long a partition lasts. Every claim with a short ttl is due for renewal within this time.
const OUTAGE: Duration = Duration::from_secs(11);
/// Number of write streams at a time.
pub(super) const STREAMS: usize = 4;
/// Maximum rate of connection attempts by clients during an outage.
const DIALS_PER_SECOND_MAX: u64 = 20;

impl Scenario {
    pub(super) async fn burst(self) -> Outcome<()> {
        self.begin().await?;
        let mut quiet = expect_fast("a quiet watch", self.watcher.watch("quiet/", None)).await?;
        let quiet = ProcessRuntime::spawn(async move { (quiet.next().await, quiet) });
        for _ in 0..2 {
            self.run_round().await?;
        }
        for node in 1..=NODES {
            self.check_without_node(node).await?;
        }
        // Force the `quiet` watch to resume. More events have occurred than the nodes retain, but
        // none of them matches it.
        self.break_pipes(3);
        let lease =
            expect_fast("a quiet lease", self.first.acquire("quiet/1").into_future()).await?;
        let (granted, mut quiet) = expect_fast("a quiet event", quiet).await?;
        if let Some(Err(error)) = granted {
            return Err(failed_at("a quiet event")(error));
        }
        expect_fast("a quiet release", lease.release()).await?;
        read(&mut quiet, &mut Vec::new(), EventKind::Released, 1).await?;
        self.check_snapshot_transfer().await
    }

    async fn run_round(&self) -> Outcome<()> {
        let size = self.names.len();
        let mut watch = expect_fast("a watch", self.watcher.watch("load/", None)).await?;
        let began = watch.started_after();
        let mut events = Vec::new();

        let acquires = self.names.iter().map(|name| self.first.acquire(name).ttl(LONG));
        let leases: Vec<_> = expect_fast("all leases", all(acquires)).await?;
        let successors = start(
            self.names
                .iter()
                .map(|name| self.successor.acquire(name).ttl(SHORT).wait(LONG).into_future()),
        );
        read(&mut watch, &mut events, EventKind::Queued, size).await?;

        let taken =
            expect_fast("a lease", self.first.acquire("taken").ttl(LONG).into_future()).await?;
        self.break_connections().await?;
        let token = taken.token().get();
        let release = pb::ReleaseRequest {
            resource: "taken".to_owned(),
            token,
            work_stopped: false,
            is_abandoned: false,
        };
        expect_fast("a release by another client", self.callers[0].clone().release(release))
            .await?;
        expect_fast("a lost lease", async { Ok::<_, CheckError>(taken.lost().await) }).await?;
        let listing = expect_fast("a list", self.watcher.list("load/")).await?;
        let held =
            listing.resources.iter().filter(|one| one.lease.is_some() && one.queue_length == 1);
        if held.count() != size {
            return Err(CheckError(format!(
                "{} of {size} leases were listed",
                listing.resources.len()
            )));
        }
        let streams = all((0..STREAMS).map(|number| self.write_stream(number)));
        let writes = all(leases.iter().map(|lease| self.write(lease)));
        let (writes, streams) = tokio::join!(
            expect_fast("all writes", writes),
            expect_fast("all streams of writes", streams)
        );
        writes.and(streams)?;
        self.nodes.check("with all leases and their waiters", 2 * size).await?;
        ProcessRuntime::sleep(HOLD_TIME).await;
        expect_fast("all releases", all(leases.into_iter().map(LeaseGuard::release))).await?;
        let leases = expect_fast("all grants after the releases", all(successors)).await?;

        let callers = start((0..size).map(|number| self.call_twice(number)));
        read(&mut watch, &mut events, EventKind::Queued, 2 * size).await?;
        self.check_waiting_call_limit().await?;
        self.nodes.check("with all successors and waiting calls", 3 * size).await?;
        ProcessRuntime::sleep(HOLD_TIME).await;
        self.partition_all_nodes().await?;
        if let Some(lost) = leases.iter().find_map(|lease| lease.check().err()) {
            return Err(CheckError(format!("a lease was lost without a fault: {lost}")));
        }
        expect_fast(
            "all writes of the successor",
            all(leases.iter().map(|lease| self.write(lease))),
        )
        .await?;
        drop(leases);
        let tokens = expect_fast("the answers to all calls", all(callers)).await?;
        let held: Vec<_> = tokens.into_iter().zip(&self.names).collect();
        // A node serves 64 calls at a time, so release in chunks to stay within the latency bound.
        for part in held.chunks(1_000) {
            let releases = part.iter().map(|(token, name)| {
                let request = pb::ReleaseRequest {
                    resource: (*name).clone(),
                    token: *token,
                    work_stopped: false,
                    is_abandoned: false,
                };
                let mut caller = self.callers[0].clone();
                async move { caller.release(request).await }
            });
            expect_fast("releases by calls", all(releases)).await?;
        }

        read(&mut watch, &mut events, EventKind::Released, 3 * size).await?;
        self.check_watch_resumes_on_all_nodes(&events).await?;
        check(&events, &self.names)?;
        self.nodes.check("after all releases", 2 * size).await?;
        drop(watch);
        self.check_watch_replay(began, &events).await
    }

    /// Acquires a lease with two calls for the same request, as if the first one had timed out.
    /// Both must get the same answer. Returns the token.
    fn call_twice(&self, number: usize) -> impl Future<Output = Outcome<u64>> + use<> {
        let mut caller = self.callers[0].clone();
        let (mut again, request) = (caller.clone(), request(&self.names[number], SHORT));
        async move {
            let (one, two) = tokio::join!(caller.acquire(request.clone()), again.acquire(request));
            let [one, two] = [one, two].map(|answer| match answer {
                Ok(answer) => Ok(answer.into_inner().lease.map_or(0, |lease| lease.token)),
                Err(status) => Err(failed_at("a call")(status)),
            });
            match (one?, two?) {
                (one, two) if one == two => Ok(one),
                (one, two) => Err(CheckError(format!("one request was granted {one} and {two}"))),
            }
        }
    }

    /// Checks that a call above the limit of waiting calls is rejected.
    async fn check_waiting_call_limit(&self) -> Outcome<()> {
        let request =
            pb::AcquireRequest { request_id: vec![7; 16].into(), ..request(&self.names[0], SHORT) };
        let mut caller = self.callers[0].clone();
        let refused =
            expect_fast("a refusal", async { Ok::<_, CheckError>(caller.acquire(request).await) })
                .await?;
        match refused.as_ref().map_err(Problem::from) {
            Err(Problem::Fault(Fault::QueueFull { .. })) => Ok(()),
            other => Err(CheckError(format!("a call above the limit: {other:?}"))),
        }
    }

    /// Checks that a watch can resume after the latest event on every node, even on a node that has
    /// not applied the event yet.
    async fn check_watch_resumes_on_all_nodes(&self, events: &[WatchEvent]) -> Outcome<()> {
        let after_revision = events.last().map(|event| event.revision.0);
        for node in 1..=NODES {
            let mut node = self.node(node);
            let request = pb::WatchRequest { after_revision, ..Default::default() };
            let resumes = async { node.watch(request).await?.into_inner().message().await };
            expect_fast("a watch on another node", resumes).await?;
        }
        Ok(())
    }

    /// A watch that resumes from the start gets the same events.
    async fn check_watch_replay(&self, start: Revision, events: &[WatchEvent]) -> Outcome<()> {
        ProcessRuntime::sleep(LATENCY_MAX).await;
        let mut again = Vec::new();
        let mut watch =
            expect_fast("a second watch", self.watcher.watch("load/", Some(start))).await?;
        read(&mut watch, &mut again, EventKind::Released, 3 * self.names.len()).await?;
        // Event times may differ slightly, because a node corrects them when a later batch arrives
        // with less delay.
        let is_same = |(again, first): (&WatchEvent, &WatchEvent)| {
            let mut corrected = again.clone();
            corrected.time = first.time;
            again.time.duration_since(first.time).unwrap_or_else(|earlier| earlier.duration())
                < LATENCY_MAX
                && corrected == *first
        };
        match again.len() == events.len() && again.iter().zip(events).all(is_same) {
            true => Ok(()),
            false => Err(CheckError("a watch from the same revision saw other events".to_owned())),
        }
    }

    /// Pipelines many writes to the store on one stream. The responses must arrive in order.
    async fn write_stream(&self, number: usize) -> Outcome<()> {
        let resource = format!("stream/{number}");
        let lease = self.first.acquire(&resource).ttl(LONG).await.map_err(failed_at("a stream"))?;
        let (token, count) = (lease.token().get(), self.names.len() as u64);
        let requests = (1..=count).map(move |sequence| {
            let append = pb_store::Append { key: "log".to_owned(), value: vec![b'x'].into() };
            let operation = Some(pb_store::mutation::Operation::Append(append));
            let write = pb_store::WriteRequest {
                resource: resource.clone(),
                token,
                sequence,
                mutations: vec![pb_store::Mutation { operation, expected_version: None }],
                cluster_id: String::new(),
                proof: Default::default(),
                database_id: 0,
                unchanged_since: None,
            };
            pb_store::WriteStreamRequest { attempt: sequence, write: Some(write) }
        });
        let requests = futures_util::stream::iter(requests);
        let answers = self.streams.clone().write_stream(requests).await;
        let mut answers = answers.map_err(failed_at("a stream"))?.into_inner();
        for sequence in 1..=count {
            let answer = answers.message().await.map_err(failed_at("a stream"))?;
            let mark = match answer.as_ref().and_then(|answer| answer.result.as_ref()) {
                Some(pb_store::write_stream_response::Result::Written(written)) => written.mark,
                _ => None,
            };
            if mark != Some(pb_store::Mark { token, sequence }) {
                return Err(CheckError(format!("write {sequence} of stream {number}: {answer:?}")));
            }
        }
        lease.release().await.map_err(failed_at("a stream"))
    }

    /// Partitions all nodes from each other for a while. Clients must keep their claims, and must
    /// back off.
    async fn partition_all_nodes(&self) -> Outcome<()> {
        let nodes = || (1..=NODES).flat_map(|from| (1..=NODES).map(move |to| (from, to)));
        nodes().for_each(|(from, to)| self.network.cut(Host::Node(from), Host::Node(to)));
        let dials = self.network.stats().client_dials;
        ProcessRuntime::sleep(OUTAGE).await;
        let dials = self.network.stats().client_dials - dials;
        self.network.heal_all();
        if dials > OUTAGE.as_secs() * DIALS_PER_SECOND_MAX {
            return Err(CheckError(format!("clients dialled {dials} times in {OUTAGE:?}")));
        }
        // Wait for an election.
        ProcessRuntime::sleep(OUTAGE).await;
        Ok(())
    }

    /// Isolates one node. The other nodes must serve all clients.
    async fn check_without_node(&self, node: u64) -> Outcome<()> {
        let (nodes, clients) = ((1..=NODES).map(Host::Node), (1..=CLIENTS).map(Host::Client));
        for other in nodes.chain(clients) {
            self.network.cut(Host::Node(node), other);
            self.network.cut(other, Host::Node(node));
        }
        let use_it = async {
            let lease =
                self.successor.acquire("next").wait(LONG).await.map_err(failed_at("a lease"))?;
            self.watcher.list("next").await.map_err(failed_at("a list"))?;
            lease.release().await.map_err(failed_at("a release"))
        };
        let used = ProcessRuntime::timeout(OUTAGE, use_it).await;
        used.map_err(|_| CheckError(format!("not served in {OUTAGE:?} without node {node}")))??;
        self.network.heal_all();
        // Wait until the node is reconnected.
        ProcessRuntime::sleep(OUTAGE).await;
        Ok(())
    }

    fn break_pipes(&self, client: u64) {
        for node in 1..=NODES {
            self.network.break_pipes(Host::Client(client), Host::Node(node));
            self.network.break_pipes(Host::Node(node), Host::Client(client));
        }
    }

    /// Breaks all connections of the clients. They notice it with their next request.
    async fn break_connections(&self) -> Outcome<()> {
        for (id, client) in [(1, &self.first), (2, &self.successor)] {
            self.break_pipes(id);
            let next = client.acquire("next").wait(LONG).into_future();
            drop(expect_fast("a lease after a broken connection", next).await?);
        }
        Ok(())
    }
}

/// Checks that the events are in revision order, and that each resource was granted to all three
/// holders.
fn check(events: &[WatchEvent], names: &[String]) -> Outcome<()> {
    use EventKind::{Disconnected, Granted, Queued, Reconnected, Released};
    if !events.is_sorted_by(|one, next| one.revision < next.revision) {
        return Err(CheckError("the events are not in order".to_owned()));
    }
    let mut of: BTreeMap<&str, Vec<EventKind>> = BTreeMap::new();
    // The test breaks the connections of the waiters, but the nodes may not notice that in time.
    for event in events.iter().filter(|it| !matches!(kind_of(it), Disconnected | Reconnected)) {
        of.entry(event.resource.as_str()).or_default().push(kind_of(event));
    }
    let expected = [Granted, Queued, Released, Granted, Queued, Released, Granted, Released];
    match names.iter().find(|name| of.get(name.as_str()).is_none_or(|got| *got != expected)) {
        Some(name) => Err(CheckError(format!("{name}: {:?}", of.get(name.as_str())))),
        None => Ok(()),
    }
}
