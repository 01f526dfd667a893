//! Searches one configuration of any model, breadth first.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use stateright::{Checker, HasDiscoveries, Model, Path};

use crate::config::Config;
use crate::coverage::CoveragePoint;
use crate::model::{KeyedState, ModelState, ProtocolModel};
use crate::mutant::Mutant;
use crate::state::SystemState;
use crate::{kinds, members};

/// A configuration of one of the models. Each configuration is one finite search.
#[derive(Clone, Debug)]
pub enum Configuration {
    /// The lease protocol.
    Leases(Config),
    /// The members of the cluster and their disks.
    Members(members::Config),
    /// Shared leases, slots and lock-delays.
    Kinds(kinds::Config),
}

impl Configuration {
    /// The name in reports.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Leases(config) => config.name,
            Self::Members(config) => config.name,
            Self::Kinds(config) => config.name,
        }
    }

    /// A one-line description.
    pub fn description(&self) -> &'static str {
        match self {
            Self::Leases(config) => config.description,
            Self::Members(config) => config.description,
            Self::Kinds(config) => config.description,
        }
    }

    /// The same configuration with the unchanged protocol.
    #[must_use]
    pub fn without_mutant(mut self) -> Self {
        match &mut self {
            Self::Leases(config) => config.mutant = Mutant::None,
            Self::Members(config) => config.mutant = Mutant::None,
            Self::Kinds(config) => config.mutant = Mutant::None,
        }
        self
    }
}

/// The limits of a search.
#[derive(Clone, Debug)]
pub struct SearchLimits {
    /// Number of threads. With one thread, the search is deterministic.
    pub threads: usize,
    /// Approximate maximum number of distinct states. The search stops after eight times as many
    /// steps, and is then not complete.
    pub states: usize,
}

impl Default for SearchLimits {
    fn default() -> Self {
        Self { threads: 1, states: 50_000_000 }
    }
}

/// The result of a search.
#[derive(Debug)]
pub struct SearchResult {
    /// The configuration's name.
    pub name: &'static str,
    /// Number of distinct states.
    pub states: usize,
    /// Number of steps that were tried.
    pub steps: usize,
    /// The largest number of steps from an initial state to any other state.
    pub depth: usize,
    /// Duration of the search.
    pub took: Duration,
    /// Whether the search saw every reachable state without breaking a property.
    pub is_complete: bool,
    /// The names of the properties that were checked.
    pub checked: Vec<&'static str>,
    /// The broken properties, each with its counter-example.
    pub broken: Vec<(&'static str, Trace)>,
    /// The hit count of each coverage point.
    pub seen: Vec<(CoveragePoint, u64)>,
}

/// A formatted path from an initial state.
#[derive(Clone, Debug)]
pub struct Trace {
    steps: usize,
    words: String,
}

impl Trace {
    /// Number of steps.
    pub fn len(&self) -> usize {
        self.steps
    }

    /// Whether the path has no steps.
    pub fn is_empty(&self) -> bool {
        self.steps == 0
    }

    fn new<W: ModelState>(path: Path<KeyedState<W>, W::Action>) -> Self {
        let path = path.into_vec();
        let mut words = String::new();
        for (index, pair) in path.windows(2).enumerate() {
            let ((before, action), (after, _)) = (&pair[0], &pair[1]);
            let action = action.expect("only the last state has no step");
            let events: Vec<&str> =
                after.coverage().iter().map(|what| what.description()).collect();
            let events = events.join("; ");
            let action = before.describe_action(action);
            words += &format!("{:3}. {action} [{events}]\n", index + 1).replace(" []", "");
            let state = after.describe();
            if state != before.describe() {
                words += &format!("     {state}\n");
            }
        }
        Self { steps: path.len() - 1, words }
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words)
    }
}

/// Searches until all states are seen or any property is broken.
pub fn search(config: Configuration, limits: &SearchLimits) -> SearchResult {
    search_until(config, limits, HasDiscoveries::AnyFailures)
}

/// Searches until all states are seen or *this* property is broken.
pub fn search_for(
    config: Configuration,
    limits: &SearchLimits,
    property: &'static str,
) -> SearchResult {
    search_until(config, limits, HasDiscoveries::AllOf(BTreeSet::from([property])))
}

fn search_until(
    config: Configuration,
    limits: &SearchLimits,
    until: HasDiscoveries,
) -> SearchResult {
    let name = config.name();
    match config {
        Configuration::Leases(config) => run::<SystemState>(name, config, limits, until),
        Configuration::Members(config) => run::<members::Cluster>(name, config, limits, until),
        Configuration::Kinds(config) => run::<kinds::Resource>(name, config, limits, until),
    }
}

fn run<W: ModelState>(
    name: &'static str,
    config: W::Config,
    limits: &SearchLimits,
    until: HasDiscoveries,
) -> SearchResult {
    let begun = Instant::now();
    let checker = ProtocolModel::<W>::new(config)
        .checker()
        .threads(limits.threads)
        .finish_when(until)
        .target_state_count(limits.states.saturating_mul(8))
        .spawn_bfs()
        .join();
    let took = begun.elapsed();
    let broken = checker.discoveries().into_iter();
    let mut broken: Vec<_> = broken.map(|(name, path)| (name, Trace::new::<W>(path))).collect();
    broken.sort_by_key(|(name, trace)| (trace.len(), *name));
    let (states, steps) = (checker.unique_state_count(), checker.state_count());
    SearchResult {
        name,
        states,
        steps,
        depth: checker.max_depth(),
        took,
        is_complete: broken.is_empty() && steps < limits.states.saturating_mul(8),
        checked: W::properties().iter().map(|property| property.name).collect(),
        broken,
        seen: CoveragePoint::ALL.iter().map(|what| (*what, checker.model().seen(*what))).collect(),
    }
}
