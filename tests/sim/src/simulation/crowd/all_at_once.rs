//! All leases at one time, which go from the first client to its heir, and then to callers without
//! a client library.
//!
//! There are only a few faults: each client's connections break once, and for a while the nodes do
//! not reach each other, or one of them is cut off.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_api::Problem;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::store::v1 as pb_store;
use leasehold_client::{LeaseGuard, WatchEvent};
use leasehold_raft::AsyncRuntime;
use leasehold_types::{Fault, Revision};

use super::super::network::Place;
use super::super::process::SimProcesses;
use super::{
    CLIENTS, LONG, NODES, Outcome, SHORT, SOON, Scene, VERY_LATE, Wrong, all, kind_of, read,
    request, soon, start, wrong,
};
use leasehold_history::record::EventKind;

/// All of them wait or hold for this long, which takes several renewals.
const STAYS: Duration = VERY_LATE;
/// How long the nodes do not reach each other. Every claim with a short ttl should be renewed in
/// this time.
const OUTAGE: Duration = Duration::from_secs(11);
/// Number of write streams at one time.
pub(super) const STREAMS: usize = 4;
/// A client may ask for a connection this often in each second of an outage.
const DIALS_A_SECOND: u64 = 20;

impl Scene {
    pub(super) async fn all_at_once(self) -> Outcome<()> {
        self.begin().await?;
        let mut quiet = soon("a quiet watch", self.watcher.watch("quiet/", None)).await?;
        let quiet = SimProcesses::spawn(async move { (quiet.next().await, quiet) });
        for round in 1..=2 {
            self.come_and_go(round).await?;
        }
        for node in 1..=NODES {
            self.without(node).await?;
        }
        // More events have happened than the nodes keep, but none that this watch waits for.
        self.break_pipes(3);
        let lease = soon("a quiet lease", self.first.acquire("quiet/1").into_future()).await?;
        let (granted, mut quiet) = soon("a quiet event", quiet).await?;
        if let Some(Err(error)) = granted {
            return Err(wrong("a quiet event")(error));
        }
        soon("a quiet release", lease.release()).await?;
        read(&mut quiet, &mut Vec::new(), EventKind::Released, 1).await?;
        self.snapshot_is_sent().await
    }

    async fn come_and_go(&self, round: u64) -> Outcome<()> {
        let size = self.names.len();
        let mut watch = soon("a watch", self.watcher.watch("crowd/", None)).await?;
        let began = watch.started_after();
        let mut events = Vec::new();

        let acquires = self.names.iter().map(|name| self.first.acquire(name).ttl(LONG));
        let leases: Vec<_> = soon("all leases", all(acquires)).await?;
        let heirs = start(
            self.names
                .iter()
                .map(|name| self.heir.acquire(name).ttl(SHORT).wait(LONG).into_future()),
        );
        read(&mut watch, &mut events, EventKind::Queued, size).await?;

        let taken = soon("a lease", self.first.acquire("taken").ttl(LONG).into_future()).await?;
        self.break_connections().await?;
        let token = taken.token().get();
        let release =
            pb::ReleaseRequest { resource: "taken".to_owned(), token, work_stopped: false };
        soon("somebody else's release", self.callers[0].clone().release(release)).await?;
        soon("a lost lease", async { Ok::<_, Wrong>(taken.lost().await) }).await?;
        let listing = soon("a list", self.watcher.list("crowd/")).await?;
        let held =
            listing.resources.iter().filter(|one| one.lease.is_some() && one.queue_length == 1);
        if held.count() != size {
            return Err(Wrong(format!("{} of {size} leases were listed", listing.resources.len())));
        }
        let streams = all((0..STREAMS).map(|number| self.write_stream(number, round)));
        let writes = all(leases.iter().map(|lease| self.write(lease)));
        let (writes, streams) =
            tokio::join!(soon("all writes", writes), soon("all streams of writes", streams));
        writes.and(streams)?;
        self.nodes.check("with all leases and their heirs", 2 * size).await?;
        SimProcesses::sleep(STAYS).await;
        soon("all releases", all(leases.into_iter().map(LeaseGuard::release))).await?;
        let leases = soon("all grants after the releases", all(heirs)).await?;

        let callers = start((0..size).map(|number| self.call_twice(number)));
        read(&mut watch, &mut events, EventKind::Queued, 2 * size).await?;
        self.one_call_more().await?;
        self.nodes.check("with all heirs and waiting calls", 3 * size).await?;
        SimProcesses::sleep(STAYS).await;
        self.nodes_lose_each_other().await?;
        if let Some(lost) = leases.iter().find_map(|lease| lease.check().err()) {
            return Err(Wrong(format!("a lease was lost without a fault: {lost}")));
        }
        soon("all writes of the heir", all(leases.iter().map(|lease| self.write(lease)))).await?;
        drop(leases);
        let tokens = soon("the answers to all calls", all(callers)).await?;
        let held: Vec<_> = tokens.into_iter().zip(&self.names).collect();
        // A node serves 64 calls at a time, so thousands take longer than a few round trips.
        for part in held.chunks(1_000) {
            let releases = part.iter().map(|(token, name)| {
                let request = pb::ReleaseRequest {
                    resource: (*name).clone(),
                    token: *token,
                    work_stopped: false,
                };
                let mut caller = self.callers[0].clone();
                async move { caller.release(request).await }
            });
            soon("releases by calls", all(releases)).await?;
        }

        read(&mut watch, &mut events, EventKind::Released, 3 * size).await?;
        self.watches_go_on_anywhere(&events).await?;
        check(&events, &self.names)?;
        self.nodes.check("after all releases", 2 * size).await?;
        drop(watch);
        self.events_come_again(began, &events).await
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
                Err(status) => Err(wrong("a call")(status)),
            });
            match (one?, two?) {
                (one, two) if one == two => Ok(one),
                (one, two) => Err(Wrong(format!("one request was granted {one} and {two}"))),
            }
        }
    }

    /// No more calls may wait.
    async fn one_call_more(&self) -> Outcome<()> {
        let request =
            pb::AcquireRequest { request_id: vec![7; 16].into(), ..request(&self.names[0], SHORT) };
        let mut caller = self.callers[0].clone();
        let refused =
            soon("a refusal", async { Ok::<_, Wrong>(caller.acquire(request).await) }).await?;
        match refused.as_ref().map_err(Problem::from) {
            Err(Problem::Fault(Fault::QueueFull { .. })) => Ok(()),
            other => Err(Wrong(format!("a call above the limit: {other:?}"))),
        }
    }

    /// A watch can resume after the latest event on every node, also on one that has not heard of
    /// this event.
    async fn watches_go_on_anywhere(&self, events: &[WatchEvent]) -> Outcome<()> {
        let after_revision = events.last().map(|event| event.revision.0);
        for node in 1..=NODES {
            let mut node = self.node(node);
            let request = pb::WatchRequest { after_revision, ..Default::default() };
            let resumes = async { node.watch(request).await?.into_inner().message().await };
            soon("a watch on another node", resumes).await?;
        }
        Ok(())
    }

    /// A watch that resumes from the start gets the same events.
    async fn events_come_again(&self, start: Revision, events: &[WatchEvent]) -> Outcome<()> {
        SimProcesses::sleep(SOON).await;
        let mut again = Vec::new();
        let mut watch = soon("a second watch", self.watcher.watch("crowd/", Some(start))).await?;
        read(&mut watch, &mut again, EventKind::Released, 3 * self.names.len()).await?;
        // A node corrects the time of an event when a later batch arrives with less delay.
        let is_same = |(again, first): (&WatchEvent, &WatchEvent)| {
            let mut corrected = again.clone();
            corrected.time_ms = first.time_ms;
            Duration::from_millis(again.time_ms.abs_diff(first.time_ms)) < SOON
                && corrected == *first
        };
        match again.len() == events.len() && again.iter().zip(events).all(is_same) {
            true => Ok(()),
            false => Err(Wrong("a watch from the same revision saw other events".to_owned())),
        }
    }

    /// Sends many writes to the store at once, in one stream. Each one is answered in its turn.
    async fn write_stream(&self, number: usize, round: u64) -> Outcome<()> {
        let resource = format!("stream/{number}");
        let count = self.names.len() as u64;
        let requests = (1..=count).map(move |sequence| {
            let append = pb_store::Append { key: "log".to_owned(), value: vec![b'x'].into() };
            let operation = Some(pb_store::mutation::Operation::Append(append));
            let write = pb_store::WriteRequest {
                resource: resource.clone(),
                token: round,
                sequence,
                mutations: vec![pb_store::Mutation { operation, expected_version: None }],
                cluster_id: String::new(),
                proof: Default::default(),
                database_id: 0,
            };
            pb_store::WriteStreamRequest { attempt: sequence, write: Some(write) }
        });
        let requests = futures_util::stream::iter(requests);
        let answers = self.streams.clone().write_stream(requests).await;
        let mut answers = answers.map_err(wrong("a stream"))?.into_inner();
        for sequence in 1..=count {
            let answer = answers.message().await.map_err(wrong("a stream"))?;
            let mark = match answer.as_ref().and_then(|answer| answer.result.as_ref()) {
                Some(pb_store::write_stream_response::Result::Written(written)) => written.mark,
                _ => None,
            };
            if mark != Some(pb_store::Mark { token: round, sequence }) {
                return Err(Wrong(format!("write {sequence} of stream {number}: {answer:?}")));
            }
        }
        Ok(())
    }

    /// Cuts all paths between nodes for a while. Everybody must keep what they have, and nobody may
    /// hammer the nodes.
    async fn nodes_lose_each_other(&self) -> Outcome<()> {
        let nodes = || (1..=NODES).flat_map(|from| (1..=NODES).map(move |to| (from, to)));
        nodes().for_each(|(from, to)| self.network.cut(Place::Node(from), Place::Node(to)));
        let dials = self.network.did().dials_of_clients;
        SimProcesses::sleep(OUTAGE).await;
        let dials = self.network.did().dials_of_clients - dials;
        self.network.mend_all();
        if dials > OUTAGE.as_secs() * DIALS_A_SECOND {
            return Err(Wrong(format!("clients dialled {dials} times in {OUTAGE:?}")));
        }
        // Time for an election.
        SimProcesses::sleep(OUTAGE).await;
        Ok(())
    }

    /// Nobody reaches one of the nodes. The others must serve everybody.
    async fn without(&self, node: u64) -> Outcome<()> {
        let (nodes, clients) = ((1..=NODES).map(Place::Node), (1..=CLIENTS).map(Place::Client));
        for other in nodes.chain(clients) {
            self.network.cut(Place::Node(node), other);
            self.network.cut(other, Place::Node(node));
        }
        let use_it = async {
            let lease = self.heir.acquire("next").wait(LONG).await.map_err(wrong("a lease"))?;
            self.watcher.list("next").await.map_err(wrong("a list"))?;
            lease.release().await.map_err(wrong("a release"))
        };
        let used = SimProcesses::timeout(OUTAGE, use_it).await;
        used.map_err(|_| Wrong(format!("not served in {OUTAGE:?} without node {node}")))??;
        self.network.mend_all();
        // Time to find the node again.
        SimProcesses::sleep(OUTAGE).await;
        Ok(())
    }

    fn break_pipes(&self, client: u64) {
        for node in 1..=NODES {
            self.network.break_pipes(Place::Client(client), Place::Node(node));
            self.network.break_pipes(Place::Node(node), Place::Client(client));
        }
    }

    /// Breaks all connections of the clients. They notice it with their next request.
    async fn break_connections(&self) -> Outcome<()> {
        for (id, client) in [(1, &self.first), (2, &self.heir)] {
            self.break_pipes(id);
            let next = client.acquire("next").wait(LONG).into_future();
            drop(soon("a lease after a broken connection", next).await?);
        }
        Ok(())
    }
}

/// Each resource went from the first client to the heir and to a caller, in the order of revisions.
fn check(events: &[WatchEvent], names: &[String]) -> Outcome<()> {
    use EventKind::{Granted, Queued, Released};
    if !events.is_sorted_by(|one, next| one.revision < next.revision) {
        return Err(Wrong("the events are not in order".to_owned()));
    }
    let mut of: BTreeMap<&str, Vec<EventKind>> = BTreeMap::new();
    for event in events {
        of.entry(event.resource.as_str()).or_default().push(kind_of(event));
    }
    let expected = [Granted, Queued, Released, Granted, Queued, Released, Granted, Released];
    match names.iter().find(|name| of.get(name.as_str()).is_none_or(|got| *got != expected)) {
        Some(name) => Err(Wrong(format!("{name}: {:?}", of.get(name.as_str())))),
        None => Ok(()),
    }
}
