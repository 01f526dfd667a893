//! Runs one seed, and finds out which fault classes are needed to reproduce a failure.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use leasehold_raft::AsyncRuntime;
use leasehold_sim_runtime::SimRuntime;

use super::oracles::Violation;
use super::panics;
use super::plan::{FaultClass, Mutation, Plan};
use super::process::{self, true_time};
use super::report::Stats;
use super::slow::SlowScenario;
use super::trace_log::TraceLog;
use super::world::World;

/// What to run.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The seed, which decides everything else.
    pub seed: u64,
    /// A known bug that the run must detect.
    pub mutation: Option<Mutation>,
    /// A slow scenario in place of an ordinary run. It has no mutation and no fault classes.
    pub slow: Option<SlowScenario>,
    /// Fault classes to leave out.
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
pub struct RunResult {
    /// The first property that did not hold, if any.
    pub violation: Option<Violation>,
    /// Counts of what happened.
    pub stats: Stats,
    /// The hash of all events. The same events in the same order give the same hash.
    pub hash: u64,
    /// The last events, as text.
    pub trace_log: Vec<String>,
    /// The fault classes that were enabled.
    pub classes: Vec<String>,
}

/// Runs one seed on this thread.
pub fn run(options: &Options) -> RunResult {
    let plan = options.plan();
    let classes = plan.names();
    process::reset(options.seed);
    process::enable_cpu_contention();
    panics::install_hook();
    let mut runtime = SimRuntime::with_seed(options.seed);
    let trace = options.trace;
    let ran = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(async move {
            if trace {
                println!("{plan:?}");
            }
            let mut world = World::new(plan, TraceLog::new(trace));
            let broken = world.run().await.err();
            // A panic takes precedence, because it often causes a later violation.
            let violation = panics::first().or(broken);
            world.stats.simulated = true_time();
            world.network.shut_down();
            let trace_log = world.trace_log.tail();
            (violation, std::mem::take(&mut world.stats), world.trace_log.hash(), trace_log)
        })
    }));
    let (violation, stats, hash, trace_log) = ran.unwrap_or_else(|panic| {
        drop(panic);
        (panics::first(), Stats::of_one_seed(), 0, Vec::new())
    });
    RunResult { violation, stats, hash, trace_log, classes }
}

/// Minimises the set of fault classes that reproduces a failure. Each class is disabled in turn,
/// and stays disabled if the same oracle still fails.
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
