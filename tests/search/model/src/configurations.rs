//! The configurations that `check` searches, and the small ones that every test run searches.

use crate::config::{Config, GrantDelivery, LogMode, StoreConfig, TICK_MS, WaitMode};
use crate::run::Configuration;
use crate::{kinds, members};

/// The configurations of `check`. Together they have more than ten million states.
pub fn configurations() -> Vec<Configuration> {
    all(
        [full_ttl(), log(), clients(), store()].concat(),
        members::configurations(),
        kinds::Config::new(4),
    )
}

/// The configurations that every test run searches. Together they hit every coverage point.
pub fn small_configurations() -> Vec<Configuration> {
    all(small_leases(), members::small_configurations(), kinds::Config::new(3))
}

fn all(
    leases: Vec<Config>,
    members: Vec<members::Config>,
    kinds: kinds::Config,
) -> Vec<Configuration> {
    let leases = leases.into_iter().map(Configuration::Leases);
    leases
        .chain(members.into_iter().map(Configuration::Members))
        .chain([Configuration::Kinds(kinds)])
        .collect()
}

/// The core protocol, with a ttl of three ticks, retries and request deduplication.
fn full_ttl() -> Vec<Config> {
    vec![
        build_config("try", "no queue: acquire, retry, cancel, release", |config| {
            config.cancels = true;
            config.releases = true;
        }),
        build_config("queue", "a queue, and a leader change", |config| {
            config.wait = WaitMode::Always;
            config.elections = 1;
            config.releases = true;
        }),
        build_config(
            "drift",
            "maximum allowed clock drift, where the clocks differ by 6 ms",
            |config| {
                *config = config.clone().with_drift();
            },
        ),
    ]
}

/// Leader changes, frozen leaders, and entries that are lost or committed late.
fn log() -> Vec<Config> {
    vec![
        build_config("split", "uncommitted entries that a new leader keeps or loses", |config| {
            short_ttl(config);
            no_late_retries(config);
            config.log = LogMode::Split { batch: 1 };
            config.elections = 1;
        }),
        build_config("bound", "L2: a queue with a crash and a leader change", |config| {
            short_ttl(config);
            no_late_retries(config);
            config.wait = WaitMode::Always;
            config.checks_expiry_bound = true;
            config.client_crashes = 1;
            config.elections = 1;
        }),
        build_config("freeze", "a leader frozen for arbitrarily long, then deposed", |config| {
            short_ttl(config);
            config.freezes = true;
            config.cap_ms = TICK_MS;
            config.elections = 1;
        }),
    ]
}

/// Clients that retry, wait, cancel, or make a second claim.
fn clients() -> Vec<Config> {
    vec![
        build_config("repeat", "concurrent attempts with the same request id", |config| {
            short_ttl(config);
            no_late_retries(config);
            config.messages = 2;
        }),
        build_config("mixed", "waiting, non-waiting and cancelling clients", |config| {
            short_ttl(config);
            no_late_retries(config);
            config.wait = WaitMode::Either;
            config.cancels = true;
        }),
        build_config("three", "three clients without a queue", |config| {
            short_ttl(config);
            short_memory(config);
            config.clients = 3;
        }),
        build_config("again", "two claims of each client, one after the other", |config| {
            short_ttl(config);
            short_memory(config);
            config.claims = 2;
            config.releases = true;
        }),
        build_config(
            "heal",
            "a queue: from every state a fair schedule ends every claim",
            |config| {
                short_ttl(config);
                config.wait = WaitMode::Always;
                config.releases = true;
                config.checks_liveness = true;
            },
        ),
    ]
}

/// Paused writers, duplicated writes, and store crashes.
fn store() -> Vec<Config> {
    let stored = |config: &mut Config, writes, crashes| {
        short_ttl(config);
        config.store = Some(StoreConfig { writes, crashes });
    };
    vec![
        build_config(
            "store",
            "writers that sleep between check and write, and a leader change",
            |c| {
                stored(c, 1, 0);
                c.elections = 1;
            },
        ),
        build_config("store-copies", "two writes each, and duplicated messages and writes", |c| {
            stored(c, 2, 0);
            short_memory(c);
            c.copies = 1;
        }),
        build_config("store-crashes", "a store that crashes before or after its fsync", |c| {
            stored(c, 1, 1);
        }),
    ]
}

pub(crate) fn small_leases() -> Vec<Config> {
    vec![
        quick("try", "two clients try, cancel and release", |config| {
            config.cancels = true;
            config.releases = true;
        }),
        quick("wait", "a queue, with grants in open calls", |config| {
            config.wait = WaitMode::Always;
            config.wait_ms = 2 * TICK_MS;
            config.grants = GrantDelivery::OpenCall;
        }),
        quick("heal", "pushed grants: a fair schedule always ends every claim", |config| {
            config.wait = WaitMode::Always;
            config.releases = true;
            config.checks_liveness = true;
        }),
        quick("batch", "batches stamped when closed, by a leader that freezes", |config| {
            config.log = LogMode::Split { batch: 2 };
            config.freezes = true;
            config.elections = 1;
            config.cap_ms = TICK_MS;
            config.clients = 1;
        }),
        quick("store", "duplicated writes, and a store that crashes", |config| {
            config.store = Some(StoreConfig { writes: 2, crashes: 1 });
            config.copies = 1;
            config.clients = 1;
        }),
        quick("stale", "a writer that slept too long", |config| {
            config.store = Some(StoreConfig { writes: 1, crashes: 0 });
        }),
        quick("drift", "maximum allowed clock drift", |config| {
            *config = config.clone().with_drift();
            config.clients = 1;
            config.elections = 1;
        }),
        quick("bound", "how long a dead holder lasts over two leader changes", |config| {
            config.checks_expiry_bound = true;
            config.elections = 2;
            config.clients = 1;
            config.client_crashes = 1;
        }),
    ]
}

fn build_config(
    name: &'static str,
    description: &'static str,
    change: impl FnOnce(&mut Config),
) -> Config {
    let mut config = Config::new(name, description);
    change(&mut config);
    config
}

/// A configuration with a short ttl, in which clients retry only within one tick.
fn quick(
    name: &'static str,
    description: &'static str,
    change: impl FnOnce(&mut Config),
) -> Config {
    build_config(name, description, |config| {
        short_ttl(config);
        no_late_retries(config);
        change(config);
    })
}

fn short_ttl(config: &mut Config) {
    config.ttl_ms = 2 * TICK_MS;
    config.wait_ms = 3 * TICK_MS;
}

/// Clients retry only within one tick. Request ids are remembered for longer than a message can be
/// in flight.
fn no_late_retries(config: &mut Config) {
    config.retry_window = 0;
    config.memory_ms = 3 * TICK_MS;
}

/// Like [`no_late_retries`], but ids are forgotten sooner. This is safe because an `Acquire` is
/// dropped after one tick.
fn short_memory(config: &mut Config) {
    config.retry_window = 0;
    config.memory_ms = 2 * TICK_MS;
    config.acquire_lifetime = 1;
}
