//! `leasehold-mutations`: lists the planted bugs, or checks that a test detects each of them.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand};
use leasehold_mutations::{Mutation, Report, ScratchWorkspace, TestId, Verdict, baseline, verdict};

/// Plants bugs in a copy of the sources, one at a time, and checks that the named test fails for
/// each.
#[derive(Debug, Parser)]
#[command(name = "leasehold-mutations", version)]
struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Lists all mutations, each with the rule that it breaks and the test that must fail.
    List,
    /// Runs mutations. Fails if a mutation does not compile, or if its test does not run, passes
    /// with the mutation, or fails without it. Needs git, and cargo with the workspace's toolchain.
    Run(RunArgs),
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false, args = ["names", "all", "shard"])]
struct Selection {
    /// Names or name prefixes of mutations.
    names: Vec<String>,
    /// All mutations.
    #[arg(long)]
    all: bool,
    /// Run only shard K of N, with K from 1 to N.
    #[arg(long, value_name = "K/N")]
    shard: Option<Shard>,
}

#[derive(Debug, Args)]
struct RunArgs {
    #[command(flatten)]
    chosen: Selection,
    /// The time limit for a test, in seconds.
    #[arg(long, default_value_t = 300)]
    test_seconds: u64,
    /// The directory for the copy and its builds. The default is `target/mutations`.
    #[arg(long)]
    scratch: Option<PathBuf>,
    /// Writes the results to this file, as one JSON object.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug)]
struct Shard {
    part: usize,
    of: usize,
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text
            .split_once('/')
            .and_then(|(part, of)| Some(Self { part: part.parse().ok()?, of: of.parse().ok()? }));
        parts
            .filter(|shard| (1..=shard.of).contains(&shard.part))
            .ok_or("expected K/N, K from 1 to N")
    }
}

fn main() -> ExitCode {
    match execute(Options::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("leasehold-mutations: {why}");
            ExitCode::FAILURE
        }
    }
}

fn execute(what: Command) -> Result<bool, Box<dyn Error>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;
    match what {
        Command::List => list(&root),
        Command::Run(run) => run_mutations(&root, &run),
    }
}

fn list(root: &Path) -> Result<bool, Box<dyn Error>> {
    for mutation in Mutation::all(root)? {
        let Mutation { name, breaks, killed_by, .. } = mutation;
        let TestId { package, target, test } = killed_by;
        println!("{name}\n    {breaks}\n    {package} {target} {test}");
    }
    Ok(true)
}

impl Selection {
    fn of(&self, mutations: Vec<Mutation>) -> Result<Vec<Mutation>, String> {
        if let Some(Shard { part, of }) = self.shard {
            let (from, to) = (mutations.len() * (part - 1) / of, mutations.len() * part / of);
            return Ok(mutations[from..to].to_vec());
        }
        let chosen = |mutation: &&Mutation| {
            self.all || self.names.iter().any(|n| mutation.name.starts_with(n.as_str()))
        };
        if let Some(unknown) = self
            .names
            .iter()
            .find(|n| mutations.iter().all(|mutation| !mutation.name.starts_with(n.as_str())))
        {
            return Err(format!(
                "no mutation begins with {unknown:?}; `leasehold-mutations list` names them"
            ));
        }
        Ok(mutations.iter().filter(chosen).cloned().collect())
    }
}

fn run_mutations(root: &Path, run: &RunArgs) -> Result<bool, Box<dyn Error>> {
    let mutations = run.chosen.of(Mutation::all(root)?)?;
    let directory = run.scratch.clone().unwrap_or_else(|| root.join("target/mutations"));
    let scratch = ScratchWorkspace::new(root, &directory)?;
    let timeout = Duration::from_secs(run.test_seconds);
    let mut baselines = BTreeMap::new();
    let (mut report, mut killed) = (Report::default(), 0);
    let total = mutations.len();
    for (number, mutation) in (1..).zip(mutations) {
        let began = Instant::now();
        let test = &mutation.killed_by;
        // Runs the baseline just before the test's first mutation, so that its package is built
        // only once.
        if !baselines.contains_key(test) {
            baselines.insert(test.clone(), baseline(scratch.run(test, timeout)?));
        }
        let verdict = match &baselines[test] {
            Ok(()) => {
                let planted = scratch.apply(&mutation)?;
                let outcome = scratch.run(test, timeout);
                planted.revert()?;
                verdict(outcome?)
            }
            Err(why) => Verdict::Broken(format!("{} {why}", test.test)),
        };
        let took = began.elapsed();
        let word = match &verdict {
            Verdict::Killed => "killed",
            Verdict::Survived => "ALIVE",
            Verdict::Broken(_) => "BROKEN",
        };
        println!("[{number}/{total}] {} {word} in {:.1} s", mutation.name, took.as_secs_f64());
        killed += u32::from(matches!(verdict, Verdict::Killed));
        report.add(mutation, verdict, took);
    }
    report.print();
    if let Some(file) = &run.json {
        std::fs::write(file, format!("{{\"planted_bugs_noticed\":{killed}}}\n"))?;
    }
    Ok(report.is_good())
}
