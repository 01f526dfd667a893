//! The limits of a search, and the configurations that `check` searches.

use crate::mutant::Mutant;

/// One configuration of the members' model.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name in reports.
    pub name: &'static str,
    /// The purpose, in one line.
    pub about: &'static str,
    /// The change to the protocol, if any.
    pub mutant: Mutant,
    /// Number of nodes.
    pub nodes: usize,
    /// How many of them are the first voters. The others have empty disks.
    pub initial_members: usize,
    /// The smallest set of voters that a change may aim at.
    pub voters_min: usize,
    /// The largest term.
    pub terms: u8,
    /// Maximum number of entries in a log.
    pub entries: usize,
    /// Maximum number of changes in a log. A complete change of members needs two.
    pub changes: usize,
    /// If not 0, a disk can be copied and put back, and started up to this many times.
    pub starts: u64,
    /// Maximum number of disks that are emptied.
    pub emptied: usize,
}

impl Config {
    /// Three members that only elect leaders.
    pub(crate) fn new(name: &'static str, about: &'static str) -> Self {
        Self {
            name,
            about,
            mutant: Mutant::None,
            nodes: 3,
            initial_members: 3,
            voters_min: 2,
            terms: 2,
            entries: 4,
            changes: 0,
            starts: 0,
            emptied: 0,
        }
    }
}

/// The configurations of `check`.
pub(crate) fn configurations() -> Vec<Config> {
    vec![
        with("members", "three members, a new node, and two changes of the voters", |config| {
            changing(config);
            (config.terms, config.entries, config.changes) = (3, 6, 4);
        }),
        with("members-grow", "a cluster that grows from one member", |config| {
            changing(config);
            (config.initial_members, config.voters_min) = (1, 1);
            (config.terms, config.entries, config.changes) = (3, 6, 4);
        }),
        with("members-shrink", "a cluster that shrinks from four members", |config| {
            changing(config);
            config.initial_members = 4;
            (config.terms, config.entries, config.changes) = (3, 6, 4);
        }),
        with("members-emptied", "a member that loses its disk, and a new node", |config| {
            changing(config);
            config.emptied = 1;
        }),
        with("members-copies", "a disk that is copied, and put back later", |config| {
            (config.terms, config.entries, config.starts) = (3, 5, 3);
        }),
        with("members-copies-change", "the same within a change of the voters", |config| {
            changing(config);
            (config.entries, config.starts) = (4, 1);
        }),
    ]
}

/// The configurations of every test run. Together they show every expected event.
pub(crate) fn small_configurations() -> Vec<Config> {
    vec![
        with("members-emptied", "a member that loses its disk, and a new node", |config| {
            changing(config);
            config.emptied = 1;
        }),
        with("members-copies", "a disk that is copied, and put back later", |config| {
            config.starts = 2;
        }),
    ]
}

fn with(name: &'static str, about: &'static str, change: impl FnOnce(&mut Config)) -> Config {
    let mut config = Config::new(name, about);
    change(&mut config);
    config
}

/// Three members and a new node, and one complete change.
fn changing(config: &mut Config) {
    config.nodes = 4;
    (config.entries, config.changes) = (5, 2);
}
