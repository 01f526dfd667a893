//! Generates the fixtures, runs all cases on several threads, and counts the results.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use leasehold_raft::AsyncRuntime;
use leasehold_sim_runtime::SimRuntime;
use parking_lot::Mutex;

use super::cases::{Case, ClusterSize, SamplingRates, cases, planted_bug_cases};
use super::fixture::ClusterFixture;
use super::mutation::Mutation;
use super::recovery_test::Verdict;
use super::report::{Report, ReportRow, WHOLE_DISK};
use super::store;
use crate::simulation::{panics, process};

/// How many cases to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Depth {
    /// All cases.
    Full,
    /// Every seventh bit flip and truncation length, and all other cases.
    Sample,
    /// A few cases of each kind, without a minimum count. For builds with debug assertions.
    Few,
}

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed for the fixtures and for sampling.
    pub seed: u64,
    /// How many cases to run.
    pub depth: Depth,
    /// The number of threads.
    pub threads: usize,
    /// Runs only the case with this number.
    pub case: Option<usize>,
    /// Runs only the cases of this known bug, which must be detected.
    pub mutation: Option<Mutation>,
}

impl Options {
    fn sampling(&self) -> SamplingRates {
        let full = SamplingRates {
            small_every: 1,
            flips: 150,
            cuts: 20,
            tail_every: 1,
            power_cuts_every: 1,
        };
        match self.depth {
            Depth::Full => full,
            Depth::Sample => SamplingRates { small_every: 7, tail_every: 7, ..full },
            Depth::Few => SamplingRates {
                small_every: 61,
                flips: 6,
                cuts: 1,
                tail_every: 67,
                power_cuts_every: 23,
            },
        }
    }
}

/// Every n-th case tests the other nodes even if the damaged node refuses to start.
const CHECK_PEERS_EVERY: usize = 16;

/// Runs all cases, and reports each violation immediately.
///
/// # Errors
/// Fails if a fixture cannot be created, or if it lacks a kind of file or record.
pub fn run(options: &Options, print: &(dyn Fn(&str) + Sync)) -> Result<Report, String> {
    let (three, one) = fixtures(options.seed)?;
    let fixtures =
        Fixtures { three, one, store: store::StoreFixture::generate(options.seed)?, options };
    let cases = fixtures.cases();
    let report = Mutex::new(Report::default());
    let (next, started) = (AtomicUsize::new(0), Instant::now());
    std::thread::scope(|scope| {
        for _ in 0..options.threads.max(1) {
            scope.spawn(|| {
                while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
                    fixtures.run_case(case, &report, print);
                    if case.number() % 2_000 == 1_999 {
                        let seconds = started.elapsed().as_secs();
                        print(&format!(
                            "{} of {} cases, {seconds} s",
                            case.number() + 1,
                            cases.len()
                        ));
                    }
                }
            });
        }
    });
    Ok(report.into_inner())
}

fn fixtures(seed: u64) -> Result<(ClusterFixture, ClusterFixture), String> {
    let generate = |nodes, observed_node| {
        let fixture = ClusterFixture::generate(seed, nodes, observed_node)?;
        match fixture.coverage_gaps() {
            coverage_gaps if coverage_gaps.is_empty() => Ok(fixture),
            coverage_gaps => Err(format!("the {nodes}-node fixture: {}", coverage_gaps.join("; "))),
        }
    };
    std::thread::scope(|scope| {
        let three = scope.spawn(|| generate(3, 1 + seed % 3));
        let one = generate(1, 1);
        let three = three.join().map_err(|_| "the 3-node fixture panicked".to_owned())?;
        Ok((three?, one?))
    })
}

/// A case for a node or for a store.
enum AnyCase {
    Node(Case),
    Store(usize, store::StoreCase),
}

impl AnyCase {
    fn number(&self) -> usize {
        match self {
            Self::Node(case) => case.number,
            Self::Store(number, _) => *number,
        }
    }
}

struct Fixtures<'a> {
    three: ClusterFixture,
    one: ClusterFixture,
    store: store::StoreFixture,
    options: &'a Options,
}

impl Fixtures<'_> {
    fn fixture(&self, size: ClusterSize) -> &ClusterFixture {
        match size {
            ClusterSize::Three => &self.three,
            ClusterSize::One => &self.one,
        }
    }

    fn cases(&self) -> Vec<AnyCase> {
        let Options { seed, case, mutation, .. } = *self.options;
        let sampling = self.options.sampling();
        let mut all = Vec::new();
        for size in [ClusterSize::Three, ClusterSize::One] {
            let fixture = self.fixture(size);
            let damages = match mutation {
                None => cases(fixture, size, seed, sampling),
                Some(mutation) if size == ClusterSize::Three => {
                    planted_bug_cases(fixture, mutation)
                }
                Some(_) => Vec::new(),
            };
            all.extend(damages.into_iter().map(|(node, damage)| (size, node, damage)));
        }
        let nodes = all.len();
        let node_cases = all.into_iter().enumerate().map(|(number, (size, node, damage))| {
            AnyCase::Node(Case { number, size, node, damage })
        });
        let store_cases = self.store.cases(seed, sampling, mutation).into_iter().enumerate();
        let store_cases = store_cases.map(|(number, case)| AnyCase::Store(nodes + number, case));
        let chosen = |any: &AnyCase| case.is_none_or(|case| case == any.number());
        node_cases.chain(store_cases).filter(chosen).collect()
    }

    fn run_case(&self, case: &AnyCase, report: &Mutex<Report>, print: &(dyn Fn(&str) + Sync)) {
        let number = case.number();
        let tried = match case {
            AnyCase::Node(case) => self.run_node_case(case),
            AnyCase::Store(_, case) => Some(self.store.run_case(case)),
        };
        let Some((row, what, verdict)) = tried else { return };
        let mut report = report.lock();
        report.count(row, &verdict);
        if let Verdict::Violation(why) = &verdict {
            let repro_command = self.repro_command(number);
            let violation = format!("VIOLATED {what}: {why}\n  reproduce: {repro_command}");
            print(&violation);
            report.violations.push(violation);
        } else if self.options.case.is_some() {
            print(&format!("{what}: {verdict:?}"));
        }
    }

    fn run_node_case(&self, case: &Case) -> Option<(ReportRow, String, Verdict)> {
        let fixture = self.fixture(case.size);
        let checks_peers =
            case.number.is_multiple_of(CHECK_PEERS_EVERY) || self.options.case.is_some();
        let recovery_test = case.recovery_test(fixture, self.options.seed, checks_peers)?;
        let seed = recovery_test.seed;
        panics::install_hook();
        process::reset(seed);
        let ran = catch_unwind(AssertUnwindSafe(|| {
            SimRuntime::with_seed(seed).block_on(recovery_test.run())
        }));
        let verdict = ran.unwrap_or_else(|_| {
            let panic = panics::first().map(|panic| panic.what);
            Verdict::Violation(format!("a panic: {}", panic.unwrap_or_default()))
        });
        let whose = match case.node {
            node if case.size == ClusterSize::One => format!("node {node} alone"),
            node if node == fixture.leader => format!("node {node} (leader)"),
            node => format!("node {node} (follower)"),
        };
        let mut what = format!("case {}: {whose}: {}", case.number, case.damage);
        if let super::kinds::Damage::PowerCut { snapshot, .. } = case.damage {
            what += &format!(", before: {}", fixture.snapshots[snapshot].operation);
        }
        let cluster = match case.size {
            ClusterSize::Three => "three nodes",
            ClusterSize::One => "one node",
        };
        let kind = case.damage.file().and_then(|file| fixture.latest[&case.node].kind(file));
        let row = ReportRow {
            cluster,
            file: kind.map_or(WHOLE_DISK, |kind| kind.label()),
            damage: case.damage.kind(),
        };
        Some((row, what, verdict))
    }

    fn repro_command(&self, number: usize) -> String {
        let Options { seed, depth, mutation, .. } = self.options;
        let depth = format!("{depth:?}").to_lowercase();
        let mutation =
            mutation.map(|mutation| format!(" --mutation {mutation}")).unwrap_or_default();
        format!("leasehold-sim damage --seed {seed} --depth {depth}{mutation} --case {number}")
    }
}
