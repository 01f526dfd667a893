//! Runs one seed, and finds out which faults a failure needs.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use leasehold_raft::AsyncRuntime;
use leasehold_sim_runtime::SimRuntime;

use super::oracles::Violation;
use super::panics;
use super::plan::{FaultClass, Mutation, Plan};
use super::process::{self, true_time};
use super::report::Figures;
use super::slow::SlowWorld;
use super::story::Story;
use super::world::World;

/// What to run.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The seed, which decides everything else.
    pub seed: u64,
    /// A known bug that the run must detect.
    pub mutation: Option<Mutation>,
    /// A slow world in place of an ordinary run. It has no mutation and no classes of faults.
    pub slow: Option<SlowWorld>,
    /// Classes of faults to leave out.
    pub without: BTreeSet<FaultClass>,
    /// Whether to print each event as it happens.
    pub trace: bool,
}

impl Options {
    fn plan(&self) -> Plan {
        match self.slow {
            Some(world) => Plan::slow(self.seed, world),
            None => Plan::new(self.seed, self.mutation, &self.without),
        }
    }
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Ended {
    /// The first property that did not hold, if any.
    pub violation: Option<Violation>,
    /// Counts of what happened.
    pub figures: Figures,
    /// The hash of all events. The same events in the same order give the same hash.
    pub hash: u64,
    /// The last events, as text.
    pub story: Vec<String>,
    /// The classes of faults that were enabled.
    pub classes: Vec<String>,
}

/// Runs one seed on this thread.
pub fn run(options: &Options) -> Ended {
    let plan = options.plan();
    let classes = plan.names();
    process::reset(options.seed);
    process::keep_processors_busy();
    panics::watch();
    let mut runtime = SimRuntime::with_seed(options.seed);
    let trace = options.trace;
    let ran = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(async move {
            if trace {
                println!("{plan:?}");
            }
            let mut world = World::new(plan, Story::new(trace));
            let broken = world.run().await.err();
            // A panic comes first, because it is often the cause of a later violation.
            let violation = panics::noticed().or(broken);
            world.figures.simulated = true_time();
            world.network.forget_everybody();
            let story = world.story.shortened();
            (violation, std::mem::take(&mut world.figures), world.story.hash(), story)
        })
    }));
    let (violation, figures, hash, story) = ran.unwrap_or_else(|panic| {
        drop(panic);
        (panics::noticed(), Figures::of_one_seed(), 0, Vec::new())
    });
    Ended { violation, figures, hash, story, classes }
}

/// Finds the classes of faults that the failure needs. Leaves out one class after the other. A
/// class stays out if the same oracle fails without it.
pub fn blame(options: &Options, violation: &Violation) -> Vec<FaultClass> {
    let mut without = options.without.clone();
    let mut needed = Vec::new();
    for class in options.plan().classes {
        without.insert(class);
        let again = run(&Options { without: without.clone(), trace: false, ..options.clone() });
        if again.violation.is_none_or(|again| again.oracle != violation.oracle) {
            without.remove(&class);
            needed.push(class);
        }
    }
    needed
}
