//! The transition system that Stateright searches. All models use it.

use std::fmt::Debug;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

use stateright::{Model, Property};

use crate::action::Action;
use crate::config::Config;
use crate::coverage::{CoveragePoint, CoverageSet};
use crate::state::SystemState;

/// The states of a model, and the steps between them.
pub(crate) trait ModelState: Clone + Debug + Send + Sync + 'static {
    /// The limits of a search.
    type Config: Clone + Debug + Send + Sync + 'static;
    type Action: Copy + Debug + PartialEq + Send + Sync + 'static;

    fn initial(config: &Self::Config) -> Vec<Self>;

    /// Collects the possible steps, in a fixed order.
    fn actions(&self, config: &Self::Config, actions: &mut Vec<Self::Action>);

    /// The state after `action`, which [`ModelState::actions`] must have offered.
    fn after(&self, config: &Self::Config, action: Self::Action) -> Self;

    /// The events of the step that led to this state.
    fn coverage(&self) -> CoverageSet;

    /// States with equal keys count as one state.
    fn key(&self, config: &Self::Config) -> Box<[u8]>;

    fn properties() -> Vec<Property<ProtocolModel<Self>>>;

    /// Describes the action for a counter-example.
    fn describe_action(&self, action: Self::Action) -> String;

    /// Summarises this state for a counter-example.
    fn describe(&self) -> String;
}

impl ModelState for SystemState {
    type Config = Config;
    type Action = Action;

    fn initial(config: &Config) -> Vec<Self> {
        config.rates.iter().map(|rates| Self::new(config, rates)).collect()
    }

    fn actions(&self, config: &Config, actions: &mut Vec<Action>) {
        Self::actions(self, config, actions);
    }

    fn after(&self, config: &Config, action: Action) -> Self {
        Self::after(self, config, action)
    }

    fn coverage(&self) -> CoverageSet {
        self.coverage
    }

    fn key(&self, config: &Config) -> Box<[u8]> {
        crate::key::key(config, self)
    }

    fn properties() -> Vec<Property<ProtocolModel>> {
        crate::properties::always()
    }

    fn describe_action(&self, action: Action) -> String {
        crate::trace::ActionDisplay { before: self, action: &action }.to_string()
    }

    fn describe(&self) -> String {
        crate::trace::StateDisplay(self).to_string()
    }
}

/// A state with its key. States with equal keys count as one state.
#[derive(Clone, Debug)]
pub(crate) struct KeyedState<W = SystemState> {
    world: W,
    key: Box<[u8]>,
}

impl<W: ModelState> KeyedState<W> {
    fn new(config: &W::Config, world: W) -> Self {
        let key = world.key(config);
        Self { world, key }
    }

    #[cfg(test)]
    pub(crate) fn key(&self) -> &[u8] {
        &self.key
    }
}

impl<W> std::ops::Deref for KeyedState<W> {
    type Target = W;

    fn deref(&self) -> &W {
        &self.world
    }
}

impl<W> Hash for KeyedState<W> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write(&self.key);
    }
}

impl<W> PartialEq for KeyedState<W> {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

/// One configuration as a transition system.
#[derive(Debug)]
pub(crate) struct ProtocolModel<W: ModelState = SystemState> {
    /// The bounds of the search.
    pub(crate) config: W::Config,
    /// The hit count of each coverage point. The search does not depend on it.
    seen: Vec<AtomicU64>,
}

impl<W: ModelState> ProtocolModel<W> {
    /// Creates the transition system of this configuration.
    pub(crate) fn new(config: W::Config) -> Self {
        let seen = CoveragePoint::ALL.iter().map(|_| AtomicU64::new(0)).collect();
        Self { config, seen }
    }

    /// The hit count of a coverage point.
    pub(crate) fn seen(&self, what: CoveragePoint) -> u64 {
        self.seen[what as usize].load(Ordering::Relaxed)
    }

    /// Takes a step without counting its events.
    pub(crate) fn step(&self, state: &KeyedState<W>, action: W::Action) -> KeyedState<W> {
        KeyedState::new(&self.config, state.after(&self.config, action))
    }
}

impl<W: ModelState> Model for ProtocolModel<W> {
    type State = KeyedState<W>;
    type Action = W::Action;

    fn init_states(&self) -> Vec<KeyedState<W>> {
        let worlds = W::initial(&self.config).into_iter();
        worlds.map(|world| KeyedState::new(&self.config, world)).collect()
    }

    fn actions(&self, state: &KeyedState<W>, actions: &mut Vec<W::Action>) {
        W::actions(state, &self.config, actions);
    }

    fn next_state(&self, state: &KeyedState<W>, action: W::Action) -> Option<KeyedState<W>> {
        let next = self.step(state, action);
        for what in next.coverage().iter() {
            self.seen[what as usize].fetch_add(1, Ordering::Relaxed);
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        W::properties()
    }
}
