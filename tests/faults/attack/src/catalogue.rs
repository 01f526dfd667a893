//! The list of attacks, each with its cluster setup and its minimum load.

use std::fmt;
use std::pin::Pin;

use crate::Outcome;
use crate::attacks::{
    files, floods, idle, logs, memory, peers, quotas, renewals, store, streams, tenants,
};
use crate::target::{Origin, Protocol, Target};
use crate::testbed::{OpenFiles, Setup, Stderr, peer_address};

/// A running attack.
pub(crate) type AttackFuture = Pin<Box<dyn Future<Output = Outcome<()>> + Send>>;

/// One attack.
#[derive(Debug)]
pub(crate) struct Attack {
    /// The family and the variant, for instance "renewals-follower".
    pub(crate) name: &'static str,
    /// A one-line description of the attack.
    pub(crate) description: &'static str,
    pub(crate) from: Origin,
    pub(crate) setup: Setup,
    pub(crate) guarantee: Guarantee,
    /// The minimum value of each of the attacker's counters after 10 s. Below it, the test fails,
    /// because the attack was too weak.
    pub(crate) minimum: &'static [(&'static str, u64)],
    /// Whether another attack or a quick test covers the same defences. If so, only the long
    /// profile runs this attack.
    pub(crate) is_variant: bool,
    pub(crate) http: HttpCoverage,
    pub(crate) run: fn(Target) -> AttackFuture,
}

/// The profiles in which an attack also runs over HTTP/1.1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HttpCoverage {
    /// The attack makes no client calls, or it needs HTTP/2 frames.
    Never,
    Long,
    Always,
}

/// What must survive an attack. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Guarantee {
    /// No process crashes or exceeds the memory limit, and the cluster grants leases afterwards.
    /// For attacks that stop nodes.
    Processes,
    /// Leases with a ttl of 10 s or more survive. For attacks that stop the leader, fill the
    /// store's disk or start more nodes on the same machine.
    Leases,
    /// Leases with a ttl of 5 s survive, although the attack kills the leader.
    Failover,
    /// The leader does not change. Higher latency under this attack is a documented limitation.
    Leader,
    /// If the attacker has its own address, honest requests succeed. For attacks that saturate the
    /// CPU or the disk with valid requests.
    Responses,
    /// Their latency also stays low.
    Everything,
}

impl Attack {
    pub(crate) fn name_with_protocol(&self, protocol: Protocol) -> String {
        format!("{}{}", self.name, if protocol == Protocol::Http { "-over-http" } else { "" })
    }
}

impl fmt::Display for Attack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<28}{}", self.name, self.description)
    }
}

/// The default values of an attack.
const DEFAULT: Attack = Attack {
    name: "",
    description: "",
    from: Origin::OwnAddress,
    setup: Setup::DEFAULT,
    guarantee: Guarantee::Everything,
    minimum: &[],
    is_variant: false,
    http: HttpCoverage::Long,
    run: |_| Box::pin(async { Ok(()) }),
};

/// A low limit of open files. The attacker opens more connections than that to the two ports of a
/// node.
const FEW_FILES: Setup = Setup { open_files: Some(OpenFiles::Hard(1_500)), ..Setup::DEFAULT };

/// All attacks, in the order in which they run.
pub(crate) static ATTACKS: &[Attack] = &[
    Attack {
        name: "control",
        http: HttpCoverage::Never,
        description: "nothing: the load alone must look harmless",
        run: |target| {
            Box::pin(async move {
                tokio::time::sleep_until(target.until.into()).await;
                Ok(())
            })
        },
        ..DEFAULT
    },
    Attack {
        name: "renewals",
        http: HttpCoverage::Always,
        description: "six sessions renew 5,000 unknown tokens at a time, from the holders' address",
        from: Origin::HonestAddress,
        minimum: &[("renewals sent", 100)],
        run: |target| Box::pin(renewals::flood(target, 6, renewals::leader)),
        ..DEFAULT
    },
    Attack {
        name: "renewals-own-address",
        description: "like `renewals`, but from 127.0.0.2",
        minimum: &[("renewals sent", 100)],
        is_variant: true,
        run: |target| Box::pin(renewals::flood(target, 6, renewals::leader)),
        ..DEFAULT
    },
    Attack {
        name: "renewals-follower",
        description: "60 sessions renew unknown tokens through the followers",
        minimum: &[("renewals sent", 100)],
        run: |target| Box::pin(renewals::flood(target, 60, renewals::follower)),
        ..DEFAULT
    },
    Attack {
        name: "renewals-240",
        description: "like `renewals`, but from 240 connections of the holders' address",
        from: Origin::HonestAddress,
        minimum: &[("renewals sent", 240), ("connections opened", 240)],
        is_variant: true,
        run: |target| Box::pin(renewals::flood(target, 240, renewals::leader)),
        ..DEFAULT
    },
    Attack {
        name: "renewals-answers",
        description: "32 connections list a lease with long names 5,000 times in each renewal",
        from: Origin::EightAddresses,
        minimum: &[("renewals sent", 200)],
        is_variant: true,
        run: |target| Box::pin(renewals::large_responses(target, 32, 5_000, renewals::leader)),
        ..DEFAULT
    },
    Attack {
        name: "renewals-answers-small",
        description: "2,000 connections list a lease with long names 32 times in each renewal",
        from: Origin::EightAddresses,
        minimum: &[("renewals sent", 5_000)],
        is_variant: true,
        run: |target| Box::pin(renewals::large_responses(target, 2_000, 32, renewals::leader)),
        ..DEFAULT
    },
    Attack {
        name: "renewals-answers-shared",
        description: "400 connections of the holders' address send large renewals; the leader is \
                      killed",
        from: Origin::HonestAddress,
        guarantee: Guarantee::Failover,
        minimum: &[("renewals sent", 200), ("leaders ended", 1)],
        is_variant: true,
        run: |target| {
            Box::pin(streams::with_failover(target, |it| {
                renewals::large_responses(it, 400, 5_000, renewals::follower)
            }))
        },
        ..DEFAULT
    },
    Attack {
        name: "idle-silent",
        http: HttpCoverage::Never,
        description: "1,100 connections to each port of each process send nothing, while a \
                      follower restarts",
        setup: FEW_FILES,
        minimum: &[("connections opened", 3_000)],
        is_variant: true,
        run: |target| Box::pin(idle::connections(target, idle::PartialRequest::Nothing)),
        ..DEFAULT
    },
    Attack {
        name: "idle-preface",
        description: "like `idle-silent`, but each connection sends half a preface",
        setup: FEW_FILES,
        minimum: &[("connections opened", 3_000)],
        is_variant: true,
        run: |target| Box::pin(idle::connections(target, idle::PartialRequest::HalfPreface)),
        ..DEFAULT
    },
    Attack {
        name: "idle-header",
        http: HttpCoverage::Always,
        description: "like `idle-silent`, but each connection sends half a header frame",
        setup: FEW_FILES,
        minimum: &[("connections opened", 3_000)],
        is_variant: true,
        run: |target| Box::pin(idle::connections(target, idle::PartialRequest::HalfHeader)),
        ..DEFAULT
    },
    Attack {
        name: "idle-message",
        description: "like `idle-silent`, but each connection sends half a gRPC message",
        setup: FEW_FILES,
        minimum: &[("connections opened", 3_000)],
        run: |target| Box::pin(idle::connections(target, idle::PartialRequest::HalfMessage)),
        ..DEFAULT
    },
    Attack {
        name: "memory-answers",
        description: "one client asks for 1,000 long lists and reads none",
        minimum: &[("requests", 200)],
        run: |target| Box::pin(memory::unread_lists(target)),
        ..DEFAULT
    },
    Attack {
        name: "memory-messages",
        http: HttpCoverage::Always,
        description: "1,500 messages of 1 MiB, all incomplete",
        minimum: &[("requests", 200)],
        is_variant: true,
        run: |target| Box::pin(memory::half_messages(target)),
        ..DEFAULT
    },
    Attack {
        name: "memory-sessions",
        description: "100 sessions send and do not read",
        minimum: &[("requests", 100)],
        run: |target| Box::pin(memory::unread_sessions(target)),
        ..DEFAULT
    },
    Attack {
        name: "memory-store-answers",
        description: "one client asks the store 2,000 times for 1 MiB and reads nothing",
        minimum: &[("requests", 200)],
        run: |target| Box::pin(memory::unread_values(target)),
        ..DEFAULT
    },
    Attack {
        name: "memory-store-messages",
        description: "800 writes of 3 MiB to the store, all incomplete",
        minimum: &[("requests", 200)],
        run: |target| Box::pin(memory::half_writes(target)),
        ..DEFAULT
    },
    Attack {
        name: "open-files",
        http: HttpCoverage::Never,
        description: "1,100 silent connections to each port; every process may open 1,024 files",
        setup: Setup {
            open_files: Some(OpenFiles::Soft(1_024)),
            snapshot_entries: 500,
            ..Setup::DEFAULT
        },
        minimum: &[("connections opened", 3_000)],
        run: |target| Box::pin(files::exhaust(target)),
        ..DEFAULT
    },
    Attack {
        name: "logs-full-disk",
        http: HttpCoverage::Never,
        description: "no process can write its log, because the disk is full; then the leader is \
                      killed",
        setup: Setup { stderr: Stderr::FullDisk, ..Setup::DEFAULT },
        guarantee: Guarantee::Leases,
        minimum: &[("leaders ended", 1)],
        is_variant: true,
        run: |target| Box::pin(logs::change_leader(target)),
        ..DEFAULT
    },
    Attack {
        name: "logs-closed-pipe",
        http: HttpCoverage::Never,
        description: "the logs go to a closed pipe; then the leader is killed",
        setup: Setup { stderr: Stderr::ClosedPipe, ..Setup::DEFAULT },
        guarantee: Guarantee::Leases,
        minimum: &[("leaders ended", 1)],
        is_variant: true,
        run: |target| Box::pin(logs::change_leader(target)),
        ..DEFAULT
    },
    Attack {
        name: "logs-unread-pipe",
        http: HttpCoverage::Never,
        is_variant: true,
        description: "the logs go to a full pipe; then the leader is killed",
        setup: Setup { stderr: Stderr::UnreadPipe, ..Setup::DEFAULT },
        guarantee: Guarantee::Leases,
        minimum: &[("leaders ended", 1)],
        run: |target| Box::pin(logs::change_leader(target)),
        ..DEFAULT
    },
    Attack {
        name: "quota-ended-ids",
        is_variant: true,
        description: "15,000 cancels of unknown ids and 15,000 claims that expire; then an acquire \
                      from the same address, whose lease has ended, arrives once more",
        from: Origin::HonestAddress,
        setup: Setup { cluster_settings: "request_ids_retained_max = 5000", ..Setup::DEFAULT },
        minimum: &[("cancels", 6_000)],
        run: |target| Box::pin(quotas::forget_ended_ids(target)),
        ..DEFAULT
    },
    Attack {
        name: "quota-watches",
        is_variant: true,
        description: "eight addresses open 3,000 watches each; then another client opens one",
        from: Origin::EightAddresses,
        minimum: &[("requests", 500)],
        run: |target| Box::pin(quotas::take_all_watches(target)),
        ..DEFAULT
    },
    Attack {
        name: "quota-queue",
        is_variant: true,
        description: "one client queues 4,000 claims for a day on one resource; then another \
                      client queues",
        setup: Setup { cluster_settings: "waiters_per_resource_max = 2000", ..Setup::DEFAULT },
        minimum: &[("claims queued", 2_100)],
        run: |target| Box::pin(quotas::fill_a_queue(target)),
        ..DEFAULT
    },
    Attack {
        name: "store-full-disk",
        http: HttpCoverage::Never,
        description: "the store's disk is temporarily full",
        setup: Setup { small_store_disk: true, ..Setup::DEFAULT },
        guarantee: Guarantee::Leases,
        minimum: &[("disks filled", 1), ("writes refused", 1)],
        is_variant: true,
        run: |target| Box::pin(store::full_disk(target)),
        ..DEFAULT
    },
    Attack {
        name: "store-appends",
        description: "20 clients append single bytes, 1,000 in a request, to values of 0.5 MB",
        minimum: &[("append requests", 20)],
        run: |target| Box::pin(store::appends(target)),
        ..DEFAULT
    },
    Attack {
        name: "store-resources",
        description: "eight addresses create resources by empty writes and fenced reads",
        setup: Setup { store_settings: "resources_max = 1500", ..Setup::DEFAULT },
        // The honest jobs hit their own quota too, because each job creates a resource.
        guarantee: Guarantee::Leases,
        minimum: &[("writes refused", 64)],
        is_variant: true,
        run: |target| Box::pin(tenants::exhaust_resources(target)),
        ..DEFAULT
    },
    Attack {
        name: "store-rewrites",
        description: "eight addresses append one byte to each of 15 values of 0.9 MB",
        guarantee: Guarantee::Leader,
        minimum: &[("append requests", 16)],
        run: |target| Box::pin(tenants::rewrite_values(target, 15, 900_000)),
        ..DEFAULT
    },
    Attack {
        name: "store-rewrites-pages",
        description: "like `store-rewrites`, but with 1,000 values that fill a page each",
        guarantee: Guarantee::Leader,
        minimum: &[("append requests", 8)],
        is_variant: true,
        run: |target| Box::pin(tenants::rewrite_values(target, 1_000, 2_100)),
        ..DEFAULT
    },
    Attack {
        name: "log-volume-peer-port",
        http: HttpCoverage::Never,
        is_variant: true,
        description: "unauthenticated clients keep calling the peer ports and are refused",
        minimum: &[("refused calls", 500)],
        run: |target| Box::pin(logs::refused_calls(target)),
        ..DEFAULT
    },
    Attack {
        name: "log-volume-wiped-peer",
        http: HttpCoverage::Never,
        description: "a follower comes back with an empty disk",
        guarantee: Guarantee::Processes,
        is_variant: true,
        run: |target| Box::pin(logs::wiped_peer(target)),
        ..DEFAULT
    },
    Attack {
        name: "log-volume-no-majority",
        http: HttpCoverage::Never,
        description: "two of three nodes are gone",
        guarantee: Guarantee::Processes,
        is_variant: true,
        run: |target| Box::pin(logs::without_majority(target)),
        ..DEFAULT
    },
    Attack {
        name: "peers-impersonation",
        http: HttpCoverage::Never,
        description: "an attacker calls each node with the ids of the others",
        minimum: &[("forged calls", 100)],
        is_variant: true,
        run: |target| Box::pin(peers::impersonate(target)),
        ..DEFAULT
    },
    Attack {
        name: "peers-restart",
        http: HttpCoverage::Never,
        is_variant: true,
        description: "like `peers-impersonation`; then all nodes restart",
        guarantee: Guarantee::Processes,
        minimum: &[("forged calls", 100)],
        run: |target| Box::pin(peers::impersonate_and_restart(target)),
        ..DEFAULT
    },
    Attack {
        name: "peers-impostor",
        http: HttpCoverage::Never,
        description: "an attacker listens at a dead member's address, and replays its calls with \
                      forged pre-votes; then all nodes restart",
        guarantee: Guarantee::Processes,
        minimum: &[("calls captured", 4), ("forged calls", 6)],
        run: |target| Box::pin(crate::attacks::impostor::listen_and_replay(target)),
        ..DEFAULT
    },
    Attack {
        name: "peers-init",
        http: HttpCoverage::Never,
        description: "an attacker calls a node before the cluster is initialised",
        guarantee: Guarantee::Leases,
        minimum: &[("forged calls", 2)],
        is_variant: true,
        run: |target| Box::pin(peers::prevent_init(target)),
        ..DEFAULT
    },
    Attack {
        name: "flood-acquires",
        description: "100 connections acquire, with 100 requests in flight on each",
        minimum: &[("requests", 2_000)],
        run: |target| Box::pin(floods::flood_requests(target, floods::ACQUIRE)),
        ..DEFAULT
    },
    Attack {
        name: "flood-batches",
        description: "100 connections send batches of 1,000 acquires",
        minimum: &[("requests", 100)],
        run: |target| Box::pin(floods::flood_requests(target, floods::BATCH)),
        ..DEFAULT
    },
    Attack {
        name: "flood-gets",
        description: "100 connections send reads of one resource",
        minimum: &[("requests", 2_000)],
        is_variant: true,
        run: |target| Box::pin(floods::flood_requests(target, floods::GET)),
        ..DEFAULT
    },
    Attack {
        name: "flood-lists",
        description: "100 connections request lists of all resources",
        guarantee: Guarantee::Leader,
        minimum: &[("requests", 500)],
        is_variant: true,
        run: |target| Box::pin(floods::flood_requests(target, floods::LIST)),
        ..DEFAULT
    },
    Attack {
        name: "flood-watches",
        description: "100 connections open watches that are reset immediately",
        minimum: &[("requests", 5_000)],
        is_variant: true,
        run: |target| Box::pin(floods::flood_requests(target, floods::WATCH_AND_RESET)),
        ..DEFAULT
    },
    Attack {
        name: "flood-resets",
        description: "100 connections send acquires and reset them immediately",
        minimum: &[("requests", 10_000)],
        is_variant: true,
        run: |target| Box::pin(floods::flood_requests(target, floods::ACQUIRE_AND_RESET)),
        ..DEFAULT
    },
    Attack {
        name: "flood-connects",
        http: HttpCoverage::Never,
        description: "100 clients connect to every port and disconnect immediately",
        minimum: &[("connections opened", 10_000)],
        is_variant: true,
        run: |target| Box::pin(floods::flood_connections(target)),
        ..DEFAULT
    },
    Attack {
        name: "flood-handshakes",
        http: HttpCoverage::Never,
        description: "clients complete up to 800 TLS handshakes a second, and have no certificate",
        setup: Setup { accepts_tls: true, ..Setup::DEFAULT },
        // The rate depends on the machine: a slow one completes 1,600 to 2,200 in a run.
        minimum: &[("handshakes", 800)],
        is_variant: true,
        run: |target| Box::pin(floods::flood_handshakes(target)),
        ..DEFAULT
    },
    Attack {
        name: "flood-streams",
        description: "one connection opens 10,000 sessions",
        minimum: &[("requests", 1_000)],
        is_variant: true,
        run: |target| Box::pin(floods::open_many_sessions(target)),
        ..DEFAULT
    },
    Attack {
        name: "flood-calls",
        http: HttpCoverage::Always,
        description: "36 connections call a method that does not exist, with 10,000 calls in \
                      flight on each",
        minimum: &[("requests", 10_000)],
        run: |target| {
            Box::pin(floods::flood_all_nodes(target, |node| node.address, floods::UNKNOWN_METHOD))
        },
        ..DEFAULT
    },
    Attack {
        name: "flood-peer-calls",
        description: "36 connections send forged votes to the peer ports",
        minimum: &[("requests", 10_000)],
        is_variant: true,
        run: |target| Box::pin(floods::flood_all_nodes(target, peer_address, floods::VOTE)),
        ..DEFAULT
    },
    Attack {
        name: "flood-bursts",
        description: "3,000 connections to the leader and to the store send 20 calls each \
                      simultaneously",
        from: Origin::HonestAddress,
        minimum: &[("requests", 100_000)],
        run: |target| Box::pin(floods::bursts(target)),
        ..DEFAULT
    },
    Attack {
        name: "memory-health-watches",
        description: "30 connections open 10,000 health watches each",
        minimum: &[("requests", 10_000)],
        run: |target| Box::pin(floods::health_watches(target)),
        ..DEFAULT
    },
    Attack {
        name: "streams-sessions",
        description: "eight addresses open 11,200 idle sessions on each node; the leader is killed",
        from: Origin::EightAddresses,
        guarantee: Guarantee::Failover,
        minimum: &[("requests", 20_000), ("leaders ended", 1)],
        is_variant: true,
        run: |target| Box::pin(streams::with_failover(target, streams::idle_sessions)),
        ..DEFAULT
    },
    Attack {
        name: "streams-sessions-shared",
        description: "like `streams-sessions`, but from the holders' address",
        from: Origin::HonestAddress,
        guarantee: Guarantee::Failover,
        minimum: &[("requests", 20_000), ("leaders ended", 1)],
        run: |target| Box::pin(streams::with_failover(target, streams::idle_sessions)),
        ..DEFAULT
    },
    Attack {
        name: "streams-holders",
        description: "the holders' address has a lease on all its connections; the leader is \
                      killed",
        from: Origin::HonestAddress,
        guarantee: Guarantee::Failover,
        setup: FEW_FILES,
        minimum: &[("connections opened", 1_600), ("leaders ended", 1)],
        is_variant: true,
        run: |target| Box::pin(streams::with_failover(target, streams::hold_on_many_connections)),
        ..DEFAULT
    },
    Attack {
        name: "streams-renewals",
        description: "1,000 connections of the holders' address renew unknown tokens; the leader \
                      is killed",
        from: Origin::HonestAddress,
        guarantee: Guarantee::Failover,
        minimum: &[("renewals sent", 1_000), ("leaders ended", 1)],
        is_variant: true,
        run: |target| {
            Box::pin(streams::with_failover(target, |it| {
                renewals::flood(it, 1_000, renewals::follower)
            }))
        },
        ..DEFAULT
    },
    Attack {
        name: "streams-writes",
        description: "270 connections open 256 write streams each, and send nothing",
        from: Origin::EightAddresses,
        minimum: &[("requests", 60_000)],
        is_variant: true,
        run: |target| Box::pin(streams::idle_writes(target)),
        ..DEFAULT
    },
    Attack {
        name: "streams-buffers",
        description: "2,000 sessions send one message of 1 MB each, and stay open",
        from: Origin::EightAddresses,
        minimum: &[("requests", 400)],
        is_variant: true,
        run: |target| Box::pin(streams::grown_buffers(target)),
        ..DEFAULT
    },
    Attack {
        name: "streams-subscriptions",
        description: "8,000 sessions renew the same 2,000 leases",
        from: Origin::EightAddresses,
        minimum: &[("requests", 3_000)],
        is_variant: true,
        run: |target| Box::pin(streams::subscriptions(target)),
        ..DEFAULT
    },
    Attack {
        name: "streams-frames",
        description: "128 write streams that the store does not read send frames of one byte",
        from: Origin::EightAddresses,
        minimum: &[("frames", 1_000_000)],
        is_variant: true,
        run: |target| Box::pin(streams::tiny_frames(target)),
        ..DEFAULT
    },
    Attack {
        name: "streams-windows",
        http: HttpCoverage::Never,
        description: "512 write streams that the store does not read fill their windows of 1 MiB",
        from: Origin::EightAddresses,
        minimum: &[("windows", 150)],
        is_variant: true,
        run: |target| Box::pin(streams::full_windows(target)),
        ..DEFAULT
    },
    Attack {
        name: "streams-settings",
        http: HttpCoverage::Never,
        description: "two connections with 7,000 streams each send SETTINGS frames",
        from: Origin::EightAddresses,
        minimum: &[("frames", 10_000)],
        is_variant: true,
        run: |target| Box::pin(floods::resize_windows(target)),
        ..DEFAULT
    },
    Attack {
        name: "streams-reflection",
        description: "reflection streams of a node and a store ask for descriptors, and read \
                      nothing",
        from: Origin::EightAddresses,
        minimum: &[("requests", 5_000)],
        is_variant: true,
        run: |target| Box::pin(streams::reflection(target)),
        ..DEFAULT
    },
    Attack {
        name: "streams-replays",
        description: "400 watches replay events with notes of 1 kB",
        guarantee: Guarantee::Leader,
        from: Origin::EightAddresses,
        minimum: &[("replays", 400)],
        is_variant: true,
        run: |target| Box::pin(streams::replay_watches(target)),
        ..DEFAULT
    },
    Attack {
        name: "streams-claims",
        description: "eight sessions acquire as many leases as possible",
        from: Origin::EightAddresses,
        minimum: &[("claims", 100_000)],
        is_variant: true,
        guarantee: Guarantee::Responses,
        run: |target| Box::pin(streams::hoard_leases(target, 0)),
        ..DEFAULT
    },
    Attack {
        name: "streams-notes",
        description: "like `streams-claims`, but with notes of 1 kB",
        from: Origin::EightAddresses,
        minimum: &[("claims", 100_000)],
        is_variant: true,
        guarantee: Guarantee::Responses,
        run: |target| Box::pin(streams::hoard_leases(target, 1_024)),
        ..DEFAULT
    },
];
