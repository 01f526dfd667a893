//! The limits of a search, and the configurations that `check` searches.

use crate::mutant::Mutant;

/// One configuration of the membership model.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name in reports.
    pub name: &'static str,
    /// A one-line description.
    pub description: &'static str,
    /// The mutant (a deliberate change to the protocol), if any.
    pub mutant: Mutant,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of initial voters. The other nodes have empty disks.
    pub initial_members: usize,
    /// Minimum number of voters after a membership change.
    pub voters_min: usize,
    /// The largest term.
    pub term_max: u8,
    /// Maximum number of entries in a log.
    pub entries: usize,
    /// Maximum number of membership entries in a log. A complete change needs two.
    pub changes: usize,
    /// Maximum number of starts of the node whose disk is copied. With 0, no disk is copied or
    /// restored.
    pub starts: u64,
    /// Maximum number of disks that are wiped.
    pub emptied: usize,
}

impl Config {
    /// Three members that only elect leaders.
    pub(crate) fn new(name: &'static str, description: &'static str) -> Self {
        Self {
            name,
            description,
            mutant: Mutant::None,
            nodes: 3,
            initial_members: 3,
            voters_min: 2,
            term_max: 2,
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
        build_config(
            "members",
            "three members, a new node, and two changes of the voters",
            |config| {
                changing(config);
                (config.term_max, config.entries, config.changes) = (3, 6, 4);
            },
        ),
        build_config("members-grow", "a cluster that grows from one member", |config| {
            changing(config);
            (config.initial_members, config.voters_min) = (1, 1);
            (config.term_max, config.entries, config.changes) = (3, 6, 4);
        }),
        build_config("members-shrink", "a cluster that shrinks from four members", |config| {
            changing(config);
            config.initial_members = 4;
            (config.term_max, config.entries, config.changes) = (3, 6, 4);
        }),
        build_config("members-emptied", "a member that loses its disk, and a new node", |config| {
            changing(config);
            config.emptied = 1;
        }),
        build_config("members-copies", "a disk that is copied, and restored later", |config| {
            (config.term_max, config.entries, config.starts) = (3, 5, 3);
        }),
        build_config(
            "members-copies-change",
            "a stale disk copy during a membership change",
            |config| {
                changing(config);
                (config.entries, config.starts) = (4, 1);
            },
        ),
    ]
}

/// The configurations that every test run searches. Together they hit every coverage point.
pub(crate) fn small_configurations() -> Vec<Config> {
    vec![
        build_config("members-emptied", "a member that loses its disk, and a new node", |config| {
            changing(config);
            config.emptied = 1;
        }),
        build_config("members-copies", "a disk that is copied, and restored later", |config| {
            config.starts = 2;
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

/// Configures three members, one new node, and one complete membership change.
fn changing(config: &mut Config) {
    config.nodes = 4;
    (config.entries, config.changes) = (5, 2);
}
