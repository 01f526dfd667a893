//! Checks the verdict and the findings after each event of a generated sequence.
//!
//! The oracle applies the definitions in `docs/operating.md` and `docs/reference/errors.md` to the
//! true state of the model. A new fault needs an [`Event`], and a row in [`Oracle::findings`].

use std::time::Duration;

use leasehold_sequences::{States, check};
use proptest::collection::vec;
use proptest::strategy::Strategy;

use super::cluster::{
    Cluster, Disk, Event, Id, Ids, Loss, Machine, Store, address, machine_of, subsets,
};
use super::servers::Network;
use crate::Health;

#[derive(Debug)]
struct Case {
    voters: usize,
    machines: usize,
    stores: usize,
    events: Vec<Event>,
}

fn cases() -> impl Strategy<Value = Case> {
    let events = vec((0..35_usize, 0..420_usize, 0..420_usize), 1..11);
    (0..8_usize, 0..3_usize, 0..3_usize, events).prop_map(|(size, empty, stores, events)| {
        let voters = [1, 2, 3, 3, 3, 4, 5, 5][size];
        let machines = (voters + empty).min(6);
        let event = |(kind, one, other): (usize, usize, usize)| {
            let (at, to) = (one % machines, other % machines);
            match kind {
                0..3 => Event::Repair(at),
                3..6 => Event::Stop(at),
                6..8 => Event::Hide(at),
                8 => Event::SetDisk(at, Disk::Hanging),
                9 => Event::SetDisk(at, Disk::OldCopy),
                10..12 => Event::Wipe(at),
                12..15 => Event::Break(at, to, Loss::AllMessages),
                15 => Event::Break(at, to, Loss::LargeMessages),
                16..22 => Event::AddLearner,
                22..24 => Event::Promote { crashes: at % 3 },
                24..28 => Event::Remove(at),
                28..30 => Event::Isolate(at),
                30..33 => {
                    Event::SetStore(one % 2, [Store::Good, Store::Stopped, Store::Full][other % 3])
                }
                _ => Event::SetStore(
                    one % 2,
                    [Store::Unbound, Store::OfOtherCluster, Store::Ahead, Store::Restoring]
                        [other % 4],
                ),
            }
        };
        Case { voters, machines, stores, events: events.into_iter().map(event).collect() }
    })
}

/// What the inspector should conclude from the part of the cluster that it can observe.
struct Oracle<'a> {
    cluster: &'a Cluster,
    voters: Ids,
    learners: Ids,
    /// The nodes that respond to the inspector, except those that know of their removal.
    responding: Vec<&'a Machine>,
    /// The members that respond to one of these nodes.
    pinged: Ids,
    /// The members that respond to one of these nodes or to the inspector.
    up: Ids,
    /// The voters that are up, have a good disk, and fail no test commit.
    working: Ids,
    serves: bool,
    /// The smallest number of further failures that leaves no quorum.
    fatal_failures: usize,
}

fn select(ids: &Ids, keep: &dyn Fn(Id) -> bool) -> Ids {
    ids.iter().copied().filter(|id| keep(*id)).collect()
}

impl<'a> Oracle<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let (members, voters) = (&cluster.view.members, cluster.view.voters());
        let mut responding = Vec::from_iter(&cluster.machines);
        responding.retain(|it| it.responds() && !it.knows_its_removal);
        let responds = |id| cluster.running(id).is_some_and(Machine::responds);
        let pinged = select(members, &|id| {
            let mut callers = responding.iter().filter(|it| it.view.members.contains(&id));
            callers.any(|it| it.id != id && cluster.reaches(it.id, id))
        });
        let up = &pinged | &select(members, &responds);
        let working = select(&(&voters & &up), &|id| {
            cluster.follows(id) || !responds(id) && cluster.has_disk(id, Disk::Good)
        });
        let (quorums, mut survivors) = (cluster.quorums(&working), subsets(&working));
        survivors.retain(|rest| !quorums.iter().any(|quorum| quorum.is_subset(rest)));
        let fatal_failures = working.len() - survivors.iter().map(Ids::len).max().unwrap();
        let serves = responding.iter().any(|it| cluster.follows(it.id));
        let learners = members - &voters;
        Self { cluster, voters, learners, responding, pinged, up, working, serves, fatal_failures }
    }

    fn has_old_disk(&self) -> bool {
        self.voters.intersection(&self.pinged).any(|id| self.cluster.has_disk(*id, Disk::OldCopy))
    }

    fn has_working_majority(&self) -> bool {
        self.serves && self.working.len() * 2 > self.voters.len()
    }

    fn verdict(&self, stores: &[Store]) -> &'static str {
        let is_unsafe = |it| stores.contains(&it);
        let has_failed_store = stores.iter().any(|it| *it != Store::Good);
        if !self.serves
            || has_failed_store && !stores.contains(&Store::Good)
            || [Store::Unbound, Store::Restoring, Store::OfOtherCluster, Store::Ahead]
                .into_iter()
                .any(is_unsafe)
            || self.has_old_disk() && !self.has_working_majority()
        {
            "down"
        } else if has_failed_store || self.fatal_failures <= 1 && self.voters.len() > 1 {
            "degraded"
        } else {
            "healthy"
        }
    }

    /// For each reason: whether its fault exists, and whether the fault must then be reported. A
    /// symptom may be omitted in favour of its cause, and so may a remedy that cannot succeed yet.
    fn findings(&self) -> Vec<(&'static str, bool, bool)> {
        let Self { cluster, voters, learners, responding, up, .. } = self;
        let has_store = |state| cluster.stores.contains(&state);
        let any = |test: &dyn Fn(&Machine) -> bool| responding.iter().any(|it| test(it));
        let wiped = select(voters, &|id| {
            any(&|it| machine_of(it.id) == machine_of(id) && !voters.contains(&it.id))
        });
        let with_disk = |disk| select(up, &|id| cluster.has_disk(id, disk));
        let is_cut = cluster.has_broken_link(&(up - &with_disk(Disk::OldCopy)));
        // A node also cannot call a member that it does not know, or that refuses its disk.
        let has_bad_link = is_cut
            || any(&|it| up.contains(&it.id) && !up.is_subset(&it.view.members))
            || !with_disk(Disk::OldCopy).is_subset(&self.pinged);
        let has_silent_store = has_store(Store::Stopped);
        vec![
            ("MEMBER_MISSING", !(voters - up).is_subset(&wiped), true),
            ("OLD_DISK", self.has_old_disk(), true),
            ("MAJORITY_LOST", wiped.len() * 2 >= voters.len() && !self.has_old_disk(), true),
            (
                "DISK_LOST",
                !wiped.is_empty() && self.has_working_majority() && !self.has_old_disk(),
                !has_bad_link,
            ),
            ("DISK_HANGS", !with_disk(Disk::Hanging).is_empty(), true),
            (
                "SLOW_DISK",
                cluster.machines.iter().any(|it| it.responds() && it.disk == Disk::Hanging),
                true,
            ),
            ("BROKEN_LINK", has_bad_link, is_cut),
            (
                "NOT_VOTING",
                !learners.is_subset(up)
                    || self.working == *voters && any(&|it| !voters.contains(&it.id)),
                true,
            ),
            ("TOO_FEW_VOTERS", voters.len() == 2 && self.working == *voters, false),
            (
                "NO_COMMIT",
                any(&|it| !it.view.members.is_empty() && !cluster.follows(it.id)),
                self.verdict(&[]) == "healthy",
            ),
            (
                "NO_ANSWER",
                has_silent_store || responding.len() < cluster.machines.len(),
                has_silent_store
                    || cluster.machines.iter().any(|it| it.is_hidden && up.contains(&it.id)),
            ),
            ("NO_WRITES", has_store(Store::Full), true),
            ("UNBOUND", has_store(Store::Unbound), true),
            ("RESTORE_UNFINISHED", has_store(Store::Restoring), true),
            ("WRONG_CLUSTER", has_store(Store::OfOtherCluster), true),
            ("STORE_AHEAD", has_store(Store::Ahead), self.serves),
        ]
    }

    fn check_verdict(&self, health: &Health, stores: &[Store]) {
        assert_eq!(health.verdict, self.verdict(stores), "{:#?}", health.findings);
        assert_eq!(health.leader_id, self.cluster.view.leader.filter(|_| self.serves));
        if self.serves {
            assert_eq!(health.spare_voters as usize, self.fatal_failures.saturating_sub(1));
        }
    }

    fn check_findings(&self, Health { findings, servers, .. }: &Health, states: &States) {
        let Cluster { machines, view, .. } = self.cluster;
        let has = |reason| findings.iter().any(|it| it.reason == reason);
        findings.iter().for_each(|it| states.reach(it.reason));
        // `init` could create a second cluster, unless every node is known to be empty.
        let empty = self.responding.iter().filter(|it| it.view.members.is_empty()).count();
        let may_init = machines.iter().all(Machine::responds) && empty == self.responding.len();
        assert_eq!(has("NO_CLUSTER"), may_init && empty > 0, "{findings:#?}");
        if self.responding.iter().all(|it| it.view.term < view.term) {
            return states.reach("no responding node is up to date");
        }
        let mut faults = self.findings();
        faults.retain(|(_, exists, _)| *exists);
        for finding in findings {
            assert!(faults.iter().any(|it| it.0 == finding.reason), "no such fault: {finding:?}");
        }
        for (reason, _, is_required) in faults {
            assert!(has(reason) || !is_required, "{reason} is missing from {findings:#?}");
        }
        for id in &view.members {
            let rows = servers.iter().filter(|it| it.node_id == Some(*id));
            assert!(rows.map(|it| it.up).eq([self.up.contains(id)]), "{id} in {servers:#?}");
        }
    }

    fn count_states(&self, states: &States) {
        let Self { cluster, voters, learners, working, .. } = self;
        let verdict = self.verdict(&[]);
        let (is_healthy, is_degraded) = (verdict == "healthy", verdict == "degraded");
        let has_learner = learners.iter().any(|id| cluster.follows(*id));
        let is_stale = |it: &&Machine| it.view.term > 0 && it.view.voters() != *voters;
        let is_joint = matches!(&cluster.view.voter_sets[..], [old, new] if old != new);
        let has_hidden = cluster.machines.iter().any(|it| it.is_hidden && working.contains(&it.id));
        let is_two_of_three = (working.len(), voters.len()) == (2, 3);
        states.reach_if(is_two_of_three && has_learner, "two of three voters, and a learner");
        states.reach_if(is_healthy && !learners.is_subset(&self.up), "healthy with a dead learner");
        states.reach_if(is_healthy && working != voters, "healthy with a failed voter");
        states.reach_if(is_healthy && has_hidden, "healthy with a hidden voter");
        states.reach_if(is_healthy && voters.len() == 1 && has_learner, "one voter and a learner");
        states.reach_if(is_degraded && voters.len() == 4, "degraded with four voters");
        states.reach_if(is_degraded && working == voters && voters.len() > 2, "degraded by a link");
        states.reach_if(
            is_healthy && self.verdict(&cluster.stores) == "degraded",
            "degraded by a store",
        );
        states.reach_if(self.serves && self.responding.iter().any(is_stale), "a stale voter list");
        states.reach_if(is_joint, "stuck in joint consensus");
    }
}

async fn run(case: Case, states: &States) {
    let mut cluster = Cluster::new(case.voters, case.machines, case.stores);
    let network = Network::new(cluster.servers());
    // One inspector sees all events, as in the web UI.
    let inspector = network.inspector(&|_| true);
    for event in case.events {
        let before = cluster.clone();
        cluster.apply(event);
        if cluster == before {
            continue;
        }
        *network.servers.lock() = cluster.servers();
        // This saves CPU time, because the inspector reads a distant clock only once.
        network.servers.lock().iter_mut().for_each(|it| it.latency_ms = 100);
        tokio::time::sleep(Duration::from_secs(10)).await;
        let (oracle, health) = (Oracle::new(&cluster), inspector.health().await);
        oracle.check_verdict(&health, &cluster.stores);
        oracle.check_findings(&health, states);
        oracle.count_states(states);
    }
    let oracle = Oracle::new(&cluster);
    let outage = network.inspector(&|it| it.starts_with("host")).outage().await;
    assert_eq!(outage.is_none(), oracle.serves, "{outage:?}");
    // One stale endpoint is enough, if it knows a node that is up to date.
    let is_current = |id: &Id| cluster.follows(*id) && cluster.machines[machine_of(*id)].responds();
    let is_enough = |it: &&Machine| it.responds() && it.view.members.iter().any(is_current);
    if let Some(only) = cluster.machines.iter().filter(is_enough).min_by_key(|it| it.view.term) {
        states.reach_if(only.knows_its_removal, "the only endpoint was removed");
        let inspector = network.inspector(&|it| it == address(machine_of(only.id)));
        let health = inspector.health().await;
        oracle.check_verdict(&health, &[]);
        let mut silent = health.servers.iter().filter(|it| it.error.is_some());
        assert!(!silent.any(|it| it.node_id.as_ref().is_some_and(is_current)), "{health:#?}");
    }
}

#[test]
fn the_verdict_and_the_findings_match_their_definitions_after_any_events() {
    let mut required = vec![
        "two of three voters, and a learner",
        "healthy with a dead learner",
        "healthy with a failed voter",
        "healthy with a hidden voter",
        "one voter and a learner",
        "degraded with four voters",
        "degraded by a link",
        "degraded by a store",
        "a stale voter list",
        "stuck in joint consensus",
        "the only endpoint was removed",
        "no responding node is up to date",
        "NO_CLUSTER",
    ];
    required.extend(Oracle::new(&Cluster::new(1, 1, 0)).findings().iter().map(|it| it.0));
    check(200, cases(), &required, |case, states| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(run(case, states));
    });
}

#[tokio::test(start_paused = true)]
async fn the_definitions_also_hold_after_sequences_that_are_rarely_generated() {
    use Event::{AddLearner, Break, Hide, Remove, SetDisk, Wipe};
    for events in [
        vec![Hide(0), SetDisk(0, Disk::Hanging), SetDisk(0, Disk::OldCopy)],
        vec![AddLearner, Hide(1), Hide(2), Break(3, 1, Loss::AllMessages), Wipe(0)],
        vec![Remove(0), AddLearner],
    ] {
        run(Case { voters: 3, machines: 4, stores: 0, events }, &States::default()).await;
    }
}
