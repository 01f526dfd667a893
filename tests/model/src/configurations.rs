//! The configurations that `check` searches, and the small ones that every test run searches.

use crate::config::{Config, GrantAnswer, Log, StoreConfig, TICK_MS, Wait};
use crate::run::Configuration;
use crate::{kinds, members};

/// The configurations of `check`. Together they have more than ten million states.
pub fn configurations() -> Vec<Configuration> {
    all(
        [whole_ttl(), log(), clients(), store()].concat(),
        members::configurations(),
        kinds::Config::new(4),
    )
}

/// The configurations of every test run. Together they show every expected event.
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

/// The protocol itself, with a ttl of three ticks, repeated attempts and remembered ids.
fn whole_ttl() -> Vec<Config> {
    vec![
        with("try", "no queue: try, repeat, cancel, release", |config| {
            config.cancels = true;
            config.releases = true;
        }),
        with("queue", "a queue, and a change of leader", |config| {
            config.wait = Wait::Always;
            config.elections = 1;
            config.releases = true;
        }),
        with("drift", "clocks at the edge of what is allowed, where 6 ms decide", |config| {
            *config = config.clone().with_drift();
        }),
    ]
}

/// Changes of leader, frozen leaders, and entries that are lost or committed late.
fn log() -> Vec<Config> {
    vec![
        with("split", "proposed and committed apart, and lost or kept by a new leader", |config| {
            brief(config);
            one_moment(config);
            config.log = Log::Split { batch: 1 };
            config.elections = 1;
        }),
        with("bound", "L2: a queue with a crash and a change of leader", |config| {
            brief(config);
            one_moment(config);
            config.wait = Wait::Always;
            config.bound = true;
            config.client_crashes = 1;
            config.elections = 1;
        }),
        with("freeze", "a leader frozen for any time, then deposed", |config| {
            brief(config);
            config.freezes = true;
            config.cap_ms = TICK_MS;
            config.elections = 1;
        }),
    ]
}

/// Clients that repeat, wait, cancel, or claim again.
fn clients() -> Vec<Config> {
    vec![
        with("repeat", "attempts of one id beside each other", |config| {
            brief(config);
            one_moment(config);
            config.messages = 2;
        }),
        with("mixed", "some wait, some do not, some cancel", |config| {
            brief(config);
            one_moment(config);
            config.wait = Wait::Either;
            config.cancels = true;
        }),
        with("three", "three clients without a queue", |config| {
            brief(config);
            short_memory(config);
            config.clients = 3;
        }),
        with("again", "two claims of each client, one after the other", |config| {
            brief(config);
            short_memory(config);
            config.claims = 2;
            config.releases = true;
        }),
        with("heal", "a queue: from every state a fair schedule ends every claim", |config| {
            brief(config);
            config.wait = Wait::Always;
            config.releases = true;
            config.heals = true;
        }),
    ]
}

/// Paused writers, copied writes, and crashes of the store.
fn store() -> Vec<Config> {
    let stored = |config: &mut Config, writes, crashes| {
        brief(config);
        config.store = Some(StoreConfig { writes, crashes });
    };
    vec![
        with("store", "writers that sleep between check and write, and a change of leader", |c| {
            stored(c, 1, 0);
            c.elections = 1;
        }),
        with("store-copies", "two writes each, and messages and writes that come twice", |c| {
            stored(c, 2, 0);
            short_memory(c);
            c.copies = 1;
        }),
        with("store-crashes", "a store that crashes before or after its sync", |c| {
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
            config.wait = Wait::Always;
            config.wait_ms = 2 * TICK_MS;
            config.grants = GrantAnswer::OpenCall;
        }),
        quick("heal", "a queue with pushes: from every state a fair schedule ends all", |config| {
            config.wait = Wait::Always;
            config.releases = true;
            config.heals = true;
        }),
        quick("batch", "batches stamped when closed, by a leader that freezes", |config| {
            config.log = Log::Split { batch: 2 };
            config.freezes = true;
            config.elections = 1;
            config.cap_ms = TICK_MS;
            config.clients = 1;
        }),
        quick("store", "writes that come twice, and a store that crashes", |config| {
            config.store = Some(StoreConfig { writes: 2, crashes: 1 });
            config.copies = 1;
            config.clients = 1;
        }),
        quick("stale", "a writer that slept too long", |config| {
            config.store = Some(StoreConfig { writes: 1, crashes: 0 });
        }),
        quick("drift", "clocks at the edge of what is allowed", |config| {
            *config = config.clone().with_drift();
            config.clients = 1;
            config.elections = 1;
        }),
        quick("bound", "how long a dead holder lasts over two changes of leader", |config| {
            config.bound = true;
            config.elections = 2;
            config.clients = 1;
            config.client_crashes = 1;
        }),
    ]
}

fn with(name: &'static str, about: &'static str, change: impl FnOnce(&mut Config)) -> Config {
    let mut config = Config::new(name, about);
    change(&mut config);
    config
}

/// A configuration with a short ttl, in which clients repeat an id only within one tick.
fn quick(name: &'static str, about: &'static str, change: impl FnOnce(&mut Config)) -> Config {
    with(name, about, |config| {
        brief(config);
        one_moment(config);
        change(config);
    })
}

fn brief(config: &mut Config) {
    config.ttl_ms = 2 * TICK_MS;
    config.wait_ms = 3 * TICK_MS;
}

/// Clients repeat an id only within one tick. Ids are remembered for longer than their messages can
/// last.
fn one_moment(config: &mut Config) {
    config.retry_life = 0;
    config.memory_ms = 3 * TICK_MS;
}

/// Like [`one_moment`], with a shorter memory. This is enough because an `Acquire` is dropped after
/// one tick.
fn short_memory(config: &mut Config) {
    config.retry_life = 0;
    config.memory_ms = 2 * TICK_MS;
    config.acquire_life = 1;
}
