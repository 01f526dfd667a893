//! All attacks, each with its setup and with the minimum that it must do to prove anything.

use std::fmt;
use std::pin::Pin;

use crate::Outcome;
use crate::attacks::{
    files, floods, idle, logs, memory, peers, quotas, renewals, store, streams, tenants,
};
use crate::rig::{OpenFiles, Setup, Stderr, peer_address};
use crate::target::{Origin, Over, Target};

/// A running attack.
pub(crate) type Strike = Pin<Box<dyn Future<Output = Outcome<()>> + Send>>;

/// One attack.
#[derive(Debug)]
pub(crate) struct Attack {
    /// The family and the variant, for instance "renewals-follower".
    pub(crate) name: &'static str,
    /// What the attack does, for people.
    pub(crate) does: &'static str,
    pub(crate) from: Origin,
    pub(crate) setup: Setup,
    pub(crate) judged: Judged,
    /// The minimum of each count after 10 s. With less, the attack proves nothing.
    pub(crate) least: &'static [(&'static str, u64)],
    /// Whether the attack harms a build without the defences. The other attacks only guard future
    /// builds.
    pub(crate) did_harm: bool,
    /// Whether another attack or a quick test meets the same defences, so that only the long
    /// profile runs this one.
    pub(crate) is_variant: bool,
    pub(crate) http: Http,
    pub(crate) strike: fn(Target) -> Strike,
}

/// When an attack is repeated over HTTP/1.1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Http {
    /// It makes no call as a client, or it uses a frame that only HTTP/2 has.
    Never,
    Long,
    Always,
}

/// What counts as harm. In every attack, it is harm if a process ends, takes too much memory, or
/// grants nothing after the attack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Judged {
    /// Nothing else, because the attack itself stops nodes.
    Processes,
    /// Also lost leases with a ttl of 10 s or more. The attack itself stops the leader, fills the
    /// store's disk or starts more nodes on the same machine.
    Leases,
    /// Also lost leases with a ttl of 5 s, although the attack itself kills the leader.
    Failover,
    /// Also a change of leader. Slower answers under this attack are a documented limit.
    Leader,
    /// If the attacker has its own address, also high latencies and refused requests.
    Everything,
}

impl Attack {
    pub(crate) fn name_over(&self, over: Over) -> String {
        format!("{}{}", self.name, if over == Over::Http { "-over-http" } else { "" })
    }
}

impl fmt::Display for Attack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<28}{}", self.name, self.does)
    }
}

/// The usual values of an attack.
const USUAL: Attack = Attack {
    name: "",
    does: "",
    from: Origin::OwnAddress,
    setup: Setup::USUAL,
    judged: Judged::Everything,
    least: &[],
    did_harm: true,
    is_variant: false,
    http: Http::Long,
    strike: |_| Box::pin(async { Ok(()) }),
};

/// A low limit of open files. The attacker opens more connections than that to the two ports of a
/// node.
const FEW_FILES: Setup = Setup { open_files: Some(OpenFiles::Hard(1_500)), ..Setup::USUAL };

/// All attacks, in the order in which they run.
pub(crate) static ATTACKS: &[Attack] = &[
    Attack {
        name: "control",
        http: Http::Never,
        does: "nothing: the load alone must look harmless",
        did_harm: false,
        strike: |target| {
            Box::pin(async move {
                tokio::time::sleep_until(target.until.into()).await;
                Ok(())
            })
        },
        ..USUAL
    },
    Attack {
        name: "renewals",
        http: Http::Always,
        does: "six sessions renew 5,000 unknown tokens at a time, from the holders' address",
        from: Origin::HonestAddress,
        least: &[("renewals sent", 100)],
        strike: |target| Box::pin(renewals::flood(target, 6, renewals::leader)),
        ..USUAL
    },
    Attack {
        name: "renewals-own-address",
        does: "the same from 127.0.0.2",
        least: &[("renewals sent", 100)],
        is_variant: true,
        strike: |target| Box::pin(renewals::flood(target, 6, renewals::leader)),
        ..USUAL
    },
    Attack {
        name: "renewals-follower",
        does: "60 sessions do the same through the followers, which pass them on to the leader",
        least: &[("renewals sent", 100)],
        strike: |target| Box::pin(renewals::flood(target, 60, renewals::follower)),
        ..USUAL
    },
    Attack {
        name: "renewals-240",
        does: "the same from 240 connections of the holders' address",
        from: Origin::HonestAddress,
        least: &[("renewals sent", 240), ("connections opened", 240)],
        is_variant: true,
        strike: |target| Box::pin(renewals::flood(target, 240, renewals::leader)),
        ..USUAL
    },
    Attack {
        name: "renewals-answers",
        does: "32 connections name a lease with long names 5,000 times in each renewal",
        from: Origin::EightAddresses,
        least: &[("renewals sent", 200)],
        did_harm: false,
        is_variant: true,
        strike: |target| Box::pin(renewals::long_answers(target, 32, 5_000, renewals::leader)),
        ..USUAL
    },
    Attack {
        name: "renewals-answers-small",
        does: "2,000 connections do the same with 32 claims in each renewal",
        from: Origin::EightAddresses,
        least: &[("renewals sent", 5_000)],
        is_variant: true,
        strike: |target| Box::pin(renewals::long_answers(target, 2_000, 32, renewals::leader)),
        ..USUAL
    },
    Attack {
        name: "renewals-answers-shared",
        does: "400 connections of the holders' address send the large ones; the leader is killed",
        from: Origin::HonestAddress,
        judged: Judged::Failover,
        least: &[("renewals sent", 200), ("leaders ended", 1)],
        did_harm: false,
        is_variant: true,
        strike: |target| {
            Box::pin(streams::with_failover(target, |it| {
                renewals::long_answers(it, 400, 5_000, renewals::follower)
            }))
        },
        ..USUAL
    },
    Attack {
        name: "idle-silent",
        http: Http::Never,
        does: "1,100 connections to each port of each process send nothing, while a follower \
            starts again",
        setup: FEW_FILES,
        least: &[("connections opened", 3_000)],
        is_variant: true,
        strike: |target| Box::pin(idle::connections(target, idle::Sends::Nothing)),
        ..USUAL
    },
    Attack {
        name: "idle-preface",
        does: "the same send half a preface",
        setup: FEW_FILES,
        least: &[("connections opened", 3_000)],
        is_variant: true,
        strike: |target| Box::pin(idle::connections(target, idle::Sends::HalfPreface)),
        ..USUAL
    },
    Attack {
        name: "idle-header",
        http: Http::Always,
        does: "the same send half a header frame",
        setup: FEW_FILES,
        least: &[("connections opened", 3_000)],
        is_variant: true,
        strike: |target| Box::pin(idle::connections(target, idle::Sends::HalfHeader)),
        ..USUAL
    },
    Attack {
        name: "idle-message",
        does: "the same send half a gRPC message",
        setup: FEW_FILES,
        least: &[("connections opened", 3_000)],
        strike: |target| Box::pin(idle::connections(target, idle::Sends::HalfMessage)),
        ..USUAL
    },
    Attack {
        name: "memory-answers",
        does: "one client asks for 1,000 long lists and reads none",
        least: &[("requests", 200)],
        strike: |target| Box::pin(memory::unread_lists(target)),
        ..USUAL
    },
    Attack {
        name: "memory-messages",
        http: Http::Always,
        does: "1,500 messages of 1 MiB, none of them whole",
        least: &[("requests", 200)],
        is_variant: true,
        strike: |target| Box::pin(memory::half_messages(target)),
        ..USUAL
    },
    Attack {
        name: "memory-sessions",
        does: "100 sessions send and do not read",
        least: &[("requests", 100)],
        strike: |target| Box::pin(memory::unread_sessions(target)),
        ..USUAL
    },
    Attack {
        name: "memory-store-answers",
        does: "one client asks the store 2,000 times for 1 MiB and reads nothing",
        least: &[("requests", 200)],
        strike: |target| Box::pin(memory::unread_values(target)),
        ..USUAL
    },
    Attack {
        name: "memory-store-messages",
        does: "800 writes of 3 MiB to the store, none of them whole",
        least: &[("requests", 200)],
        strike: |target| Box::pin(memory::half_writes(target)),
        ..USUAL
    },
    Attack {
        name: "open-files",
        http: Http::Never,
        does: "1,100 silent connections to each port; every process may open 1,024 files",
        setup: Setup {
            open_files: Some(OpenFiles::Soft(1_024)),
            snapshot_entries: 500,
            ..Setup::USUAL
        },
        least: &[("connections opened", 3_000)],
        strike: |target| Box::pin(files::exhaust(target)),
        ..USUAL
    },
    Attack {
        name: "logs-full-disk",
        http: Http::Never,
        does: "no process can write its log, because the disk is full; then the leader is ended",
        setup: Setup { stderr: Stderr::FullDisk, ..Setup::USUAL },
        judged: Judged::Leases,
        least: &[("leaders ended", 1)],
        is_variant: true,
        strike: |target| Box::pin(logs::change_leader(target)),
        ..USUAL
    },
    Attack {
        name: "logs-closed-pipe",
        http: Http::Never,
        does: "the same, because the reader of the pipe is gone",
        setup: Setup { stderr: Stderr::ClosedPipe, ..Setup::USUAL },
        judged: Judged::Leases,
        least: &[("leaders ended", 1)],
        is_variant: true,
        strike: |target| Box::pin(logs::change_leader(target)),
        ..USUAL
    },
    Attack {
        name: "logs-unread-pipe",
        http: Http::Never,
        is_variant: true,
        does: "the same, because the reader of the pipe does not read and the pipe is full",
        setup: Setup { stderr: Stderr::UnreadPipe, ..Setup::USUAL },
        judged: Judged::Leases,
        least: &[("leaders ended", 1)],
        strike: |target| Box::pin(logs::change_leader(target)),
        ..USUAL
    },
    Attack {
        name: "quota-ended-ids",
        is_variant: true,
        does: "15,000 cancels of unknown ids and 15,000 claims that expire; then an acquire from \
            the same address, whose lease has ended, arrives once more",
        from: Origin::HonestAddress,
        setup: Setup { cluster_settings: "ended_memory_max = 5000", ..Setup::USUAL },
        least: &[("cancels", 6_000)],
        strike: |target| Box::pin(quotas::forget_ended_ids(target)),
        ..USUAL
    },
    Attack {
        name: "quota-watches",
        is_variant: true,
        does: "eight addresses open 3,000 watches each; then another client opens one",
        from: Origin::EightAddresses,
        least: &[("requests", 500)],
        strike: |target| Box::pin(quotas::take_all_watches(target)),
        ..USUAL
    },
    Attack {
        name: "quota-queue",
        is_variant: true,
        does: "one client queues 4,000 claims for a day on one resource; then another client \
            queues",
        setup: Setup { cluster_settings: "waiters_per_resource_max = 2000", ..Setup::USUAL },
        least: &[("claims queued", 2_100)],
        strike: |target| Box::pin(quotas::fill_a_queue(target)),
        ..USUAL
    },
    Attack {
        name: "store-full-disk",
        http: Http::Never,
        does: "the store's disk is full, and later it is not",
        setup: Setup { small_store_disk: true, ..Setup::USUAL },
        judged: Judged::Leases,
        least: &[("disks filled", 1), ("writes refused", 1)],
        is_variant: true,
        strike: |target| Box::pin(store::full_disk(target)),
        ..USUAL
    },
    Attack {
        name: "store-appends",
        does: "20 clients append single bytes, 1,000 in a request, to values of 0.5 MB",
        least: &[("append requests", 20)],
        strike: |target| Box::pin(store::appends(target)),
        ..USUAL
    },
    Attack {
        name: "store-resources",
        does: "eight addresses create resources by empty writes and fenced reads",
        setup: Setup { store_settings: "resources_max = 1500", ..Setup::USUAL },
        // The honest jobs reach their own share, because each of them creates a resource.
        judged: Judged::Leases,
        least: &[("writes refused", 64)],
        is_variant: true,
        strike: |target| Box::pin(tenants::resources(target)),
        ..USUAL
    },
    Attack {
        name: "store-rewrites",
        does: "eight addresses append one byte to each of 15 values of 0.9 MB",
        judged: Judged::Leader,
        least: &[("append requests", 16)],
        did_harm: false,
        strike: |target| Box::pin(tenants::rewrites(target, 15, 900_000)),
        ..USUAL
    },
    Attack {
        name: "store-rewrites-pages",
        does: "the same with 1,000 values that fill a page each",
        judged: Judged::Leader,
        least: &[("append requests", 8)],
        did_harm: false,
        is_variant: true,
        strike: |target| Box::pin(tenants::rewrites(target, 1_000, 2_100)),
        ..USUAL
    },
    Attack {
        name: "log-volume-strangers",
        http: Http::Never,
        is_variant: true,
        does: "strangers call the peer ports and are refused, over and over",
        least: &[("refused calls", 500)],
        strike: |target| Box::pin(logs::refused_calls(target)),
        ..USUAL
    },
    Attack {
        name: "log-volume-wiped-peer",
        http: Http::Never,
        does: "a follower comes back with an empty disk",
        judged: Judged::Processes,
        is_variant: true,
        strike: |target| Box::pin(logs::wiped_peer(target)),
        ..USUAL
    },
    Attack {
        name: "log-volume-no-majority",
        http: Http::Never,
        does: "two of three nodes are gone",
        judged: Judged::Processes,
        is_variant: true,
        strike: |target| Box::pin(logs::without_majority(target)),
        ..USUAL
    },
    Attack {
        name: "peers-impersonation",
        http: Http::Never,
        does: "a stranger calls each node in the names of the others, with the ids that refusals \
            contain",
        least: &[("forged calls", 100)],
        is_variant: true,
        strike: |target| Box::pin(peers::impersonate(target)),
        ..USUAL
    },
    Attack {
        name: "peers-restart",
        http: Http::Never,
        is_variant: true,
        does: "the same, and then all nodes are started again",
        judged: Judged::Processes,
        least: &[("forged calls", 100)],
        strike: |target| Box::pin(peers::impersonate_and_restart(target)),
        ..USUAL
    },
    Attack {
        name: "peers-impostor",
        http: Http::Never,
        does: "a stranger listens at a dead member's address, and repeats what it gets with forged \
            pre-votes; then all nodes are started again",
        judged: Judged::Processes,
        least: &[("calls captured", 4), ("forged calls", 6)],
        strike: |target| Box::pin(crate::attacks::impostor::listen_and_replay(target)),
        ..USUAL
    },
    Attack {
        name: "peers-init",
        http: Http::Never,
        does: "a stranger calls the first node of a new cluster before the others are there",
        judged: Judged::Leases,
        least: &[("forged calls", 2)],
        is_variant: true,
        strike: |target| Box::pin(peers::prevent_init(target)),
        ..USUAL
    },
    Attack {
        name: "flood-acquires",
        does: "100 connections acquire, with 100 requests unanswered on each",
        least: &[("requests", 2_000)],
        strike: |target| Box::pin(floods::requests(target, floods::ACQUIRE)),
        ..USUAL
    },
    Attack {
        name: "flood-gets",
        does: "the same with reads of one resource",
        least: &[("requests", 2_000)],
        is_variant: true,
        strike: |target| Box::pin(floods::requests(target, floods::GET)),
        ..USUAL
    },
    Attack {
        name: "flood-lists",
        does: "the same with lists of all resources",
        judged: Judged::Leader,
        least: &[("requests", 500)],
        is_variant: true,
        strike: |target| Box::pin(floods::requests(target, floods::LIST)),
        ..USUAL
    },
    Attack {
        name: "flood-watches",
        does: "the same with watches that are reset at once",
        did_harm: false,
        least: &[("requests", 5_000)],
        is_variant: true,
        strike: |target| Box::pin(floods::requests(target, floods::WATCH_AND_RESET)),
        ..USUAL
    },
    Attack {
        name: "flood-resets",
        does: "100 connections send acquires and reset them at once",
        did_harm: false,
        least: &[("requests", 10_000)],
        is_variant: true,
        strike: |target| Box::pin(floods::requests(target, floods::ACQUIRE_AND_RESET)),
        ..USUAL
    },
    Attack {
        name: "flood-connects",
        http: Http::Never,
        does: "100 clients connect to every port and disconnect at once",
        did_harm: false,
        least: &[("connections opened", 10_000)],
        is_variant: true,
        strike: |target| Box::pin(floods::connects(target)),
        ..USUAL
    },
    Attack {
        name: "flood-handshakes",
        http: Http::Never,
        does: "strangers complete up to 800 TLS handshakes a second, and have no certificate",
        setup: Setup { accepts_tls: true, ..Setup::USUAL },
        did_harm: false,
        // The rate depends on the machine: a slow one completes 1,600 to 2,200 in a run.
        least: &[("handshakes", 800)],
        is_variant: true,
        strike: |target| Box::pin(floods::handshakes(target)),
        ..USUAL
    },
    Attack {
        name: "flood-streams",
        does: "one connection opens 10,000 sessions",
        least: &[("requests", 1_000)],
        is_variant: true,
        strike: |target| Box::pin(floods::streams(target)),
        ..USUAL
    },
    Attack {
        name: "flood-calls",
        http: Http::Always,
        does: "36 connections call a method that does not exist, with 10,000 calls unanswered on \
            each",
        least: &[("requests", 10_000)],
        strike: |target| {
            Box::pin(floods::everywhere(target, |node| node.address, floods::UNKNOWN_METHOD))
        },
        ..USUAL
    },
    Attack {
        name: "flood-peer-calls",
        does: "the same with votes of strangers at the peer ports",
        least: &[("requests", 10_000)],
        is_variant: true,
        strike: |target| Box::pin(floods::everywhere(target, peer_address, floods::VOTE)),
        ..USUAL
    },
    Attack {
        name: "flood-bursts",
        does: "3,000 connections to the leader and to the store send 20 calls each at one moment",
        from: Origin::HonestAddress,
        least: &[("requests", 100_000)],
        strike: |target| Box::pin(floods::bursts(target)),
        ..USUAL
    },
    Attack {
        name: "memory-health-watches",
        does: "30 connections open 10,000 health watches each",
        least: &[("requests", 10_000)],
        strike: |target| Box::pin(floods::health_watches(target)),
        ..USUAL
    },
    Attack {
        name: "streams-sessions",
        does: "eight addresses open 11,200 idle sessions on each node; the leader is killed",
        from: Origin::EightAddresses,
        judged: Judged::Failover,
        least: &[("requests", 20_000), ("leaders ended", 1)],
        is_variant: true,
        strike: |target| Box::pin(streams::with_failover(target, streams::idle_sessions)),
        ..USUAL
    },
    Attack {
        name: "streams-sessions-shared",
        does: "the same from the holders' address",
        from: Origin::HonestAddress,
        judged: Judged::Failover,
        least: &[("requests", 20_000), ("leaders ended", 1)],
        strike: |target| Box::pin(streams::with_failover(target, streams::idle_sessions)),
        ..USUAL
    },
    Attack {
        name: "streams-holders",
        does: "the holders' address has a lease on all its connections; the leader is killed",
        from: Origin::HonestAddress,
        judged: Judged::Failover,
        setup: FEW_FILES,
        least: &[("connections opened", 1_600), ("leaders ended", 1)],
        is_variant: true,
        strike: |target| Box::pin(streams::with_failover(target, streams::holders)),
        ..USUAL
    },
    Attack {
        name: "streams-renewals",
        does: "1,000 connections of the holders' address renew unknown tokens; the leader \
            is killed",
        from: Origin::HonestAddress,
        judged: Judged::Failover,
        least: &[("renewals sent", 1_000), ("leaders ended", 1)],
        is_variant: true,
        strike: |target| {
            Box::pin(streams::with_failover(target, |it| {
                renewals::flood(it, 1_000, renewals::follower)
            }))
        },
        ..USUAL
    },
    Attack {
        name: "streams-writes",
        does: "270 connections open 256 write streams each, and send nothing",
        from: Origin::EightAddresses,
        least: &[("requests", 60_000)],
        is_variant: true,
        strike: |target| Box::pin(streams::idle_writes(target)),
        ..USUAL
    },
    Attack {
        name: "streams-buffers",
        does: "2,000 sessions send one message of 1 MB each, and stay open",
        from: Origin::EightAddresses,
        least: &[("requests", 400)],
        did_harm: false,
        is_variant: true,
        strike: |target| Box::pin(streams::grown_buffers(target)),
        ..USUAL
    },
    Attack {
        name: "streams-subscriptions",
        does: "8,000 sessions renew the same 2,000 leases",
        from: Origin::EightAddresses,
        least: &[("requests", 3_000)],
        is_variant: true,
        strike: |target| Box::pin(streams::subscriptions(target)),
        ..USUAL
    },
    Attack {
        name: "streams-frames",
        does: "128 write streams that the store does not read send frames of one byte",
        from: Origin::EightAddresses,
        least: &[("frames", 1_000_000)],
        is_variant: true,
        strike: |target| Box::pin(streams::tiny_frames(target)),
        ..USUAL
    },
    Attack {
        name: "streams-settings",
        http: Http::Never,
        does: "two connections with 7,000 streams each send SETTINGS frames",
        from: Origin::EightAddresses,
        least: &[("frames", 10_000)],
        did_harm: false,
        is_variant: true,
        strike: |target| Box::pin(floods::settings(target)),
        ..USUAL
    },
    Attack {
        name: "streams-reflection",
        does: "reflection streams of a node and a store ask for descriptors, and read nothing",
        from: Origin::EightAddresses,
        least: &[("requests", 5_000)],
        did_harm: false,
        is_variant: true,
        strike: |target| Box::pin(streams::reflection(target)),
        ..USUAL
    },
    Attack {
        name: "streams-replays",
        does: "400 watches replay events with notes of 1 kB",
        judged: Judged::Leader,
        from: Origin::EightAddresses,
        least: &[("replays", 400)],
        did_harm: false,
        is_variant: true,
        strike: |target| Box::pin(streams::replays(target)),
        ..USUAL
    },
    Attack {
        name: "streams-claims",
        does: "eight sessions acquire as many leases as they get",
        from: Origin::EightAddresses,
        least: &[("claims", 100_000)],
        did_harm: false,
        is_variant: true,
        strike: |target| Box::pin(streams::claims(target, 0)),
        ..USUAL
    },
    Attack {
        name: "streams-notes",
        does: "the same with notes of 1 kB",
        from: Origin::EightAddresses,
        least: &[("claims", 100_000)],
        did_harm: false,
        is_variant: true,
        strike: |target| Box::pin(streams::claims(target, 1_024)),
        ..USUAL
    },
];
