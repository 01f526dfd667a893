//! `leasehold-model`: runs the model check or its mutants, or explains one mutant.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use leasehold_model::{
    Configuration, CoveragePoint, MutantCase, SearchLimits, SearchResult, configurations,
    mutant_cases, search, small_configurations,
};

/// Explicit-state model checks of the lease protocol, and of the cluster's members.
#[derive(Debug, Parser)]
#[command(name = "leasehold-model", version)]
struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Searches all configurations, or the named ones. Fails if a property breaks, if a search does
    /// not reach its end, or if an expected event never happens.
    Check {
        /// Names of the configurations to search. Without names, all are searched.
        names: Vec<String>,
        /// Uses the small configurations of the tests.
        #[arg(long)]
        small: bool,
        /// Number of threads.
        #[arg(long, default_value_t = 2)]
        threads: usize,
        /// Writes the results to this file, as one JSON object.
        #[arg(long, value_name = "FILE")]
        json: Option<PathBuf>,
    },
    /// Runs all mutants. Fails if one does not break the property that it must break.
    Mutants {
        /// Writes the results to this file, as one JSON object.
        #[arg(long, value_name = "FILE")]
        json: Option<PathBuf>,
    },
    /// Explains one mutant with a short counter-example.
    Explain {
        /// The mutant's name, as `mutants` prints it.
        mutant: String,
    },
    /// Lists configurations and mutants.
    List,
}

fn main() -> ExitCode {
    let passed = match Options::parse().command {
        Command::Check { names, small, threads, json } => {
            let known = if small { small_configurations() } else { configurations() };
            check(known, &names, threads, json.as_deref())
        }
        Command::Mutants { json } => mutants(json.as_deref()),
        Command::Explain { mutant } => explain(&mutant),
        Command::List => list(),
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn check(known: Vec<Configuration>, names: &[String], threads: usize, json: Option<&Path>) -> bool {
    if let Some(unknown) = names.iter().find(|name| known.iter().all(|c| c.name() != **name)) {
        eprintln!("no configuration is named {unknown:?}; `leasehold-model list` shows all names");
        return false;
    }
    let chosen =
        known.into_iter().filter(|c| names.is_empty() || names.iter().any(|n| n == c.name()));
    let chosen: Vec<Configuration> = chosen.collect();
    println!(
        "{:<24} {:>10} {:>11} {:>5} {:>7}  result",
        "configuration", "states", "steps", "depth", "seconds"
    );
    let limits = SearchLimits { threads, ..SearchLimits::default() };
    let found: Vec<SearchResult> = chosen
        .into_iter()
        .map(|config| {
            let found = search(config, &limits);
            print_result(&found);
            found
        })
        .collect();
    print_totals(&found);
    let all_seen = !names.is_empty() || print_coverage(&found);
    json.is_none_or(|file| write_stats(file, &found))
        && all_seen
        && found.iter().all(|found| found.is_complete)
}

fn write_stats(file: &Path, found: &[SearchResult]) -> bool {
    let states: usize = found.iter().map(|found| found.states).sum();
    let seconds: f64 = found.iter().map(|found| found.took.as_secs_f64()).sum();
    let broken: usize = found.iter().map(|found| found.broken.len()).sum();
    let figures = format!(
        "{{\"configurations\":{},\"model_states\":{states},\"seconds\":{seconds:.1},\
         \"failures\":{broken}}}\n",
        found.len()
    );
    write(file, &figures)
}

fn write(file: &Path, figures: &str) -> bool {
    let written = std::fs::write(file, figures);
    if let Err(error) = &written {
        eprintln!("leasehold-model: {} cannot be written: {error}", file.display());
    }
    written.is_ok()
}

fn print_result(found: &SearchResult) {
    let result = match (found.broken.is_empty(), found.is_complete) {
        (true, true) => "complete, passed",
        (true, false) => "INCOMPLETE, no violation so far",
        (false, _) => "BROKEN",
    };
    let seconds = found.took.as_secs_f64();
    let SearchResult { name, states, steps, depth, .. } = found;
    println!("{name:<24} {states:>10} {steps:>11} {depth:>5} {seconds:>7.1}  {result}");
    for (property, trace) in &found.broken {
        println!("{property} is broken after {} steps:\n{trace}", trace.len());
    }
}

fn print_totals(found: &[SearchResult]) {
    let states: usize = found.iter().map(|found| found.states).sum();
    let seconds: f64 = found.iter().map(|found| found.took.as_secs_f64()).sum();
    println!("{:<24} {states:>10} {:>25.1}", "all", seconds);
    let checked: BTreeSet<_> = found.iter().flat_map(|found| &found.checked).collect();
    println!("\nchecked in every state, or at every step:");
    checked.iter().for_each(|property| println!("  {property}"));
}

/// Prints how often each coverage point was hit, and which configuration hit it most. Returns
/// whether all were hit.
fn print_coverage(found: &[SearchResult]) -> bool {
    println!("\ncoverage (number of steps per event):");
    let mut all_seen = true;
    for what in CoveragePoint::ALL {
        let times = |found: &SearchResult| found.seen[*what as usize].1;
        let sum: u64 = found.iter().map(times).sum();
        all_seen &= sum > 0;
        let most = found.iter().max_by_key(|found| times(found)).map_or("", |found| found.name);
        println!("  {what:<58} {sum:>11}  {}", if sum > 0 { most } else { "NEVER" });
    }
    all_seen
}

fn mutants(json: Option<&Path>) -> bool {
    println!("{:<28} {:>8} {:>5}  {:<52} result", "mutant", "states", "steps", "must break");
    let (mut all_passed, mut noticed) = (true, 0);
    for case in mutant_cases() {
        let found = case.run();
        let passed = case.passed(&found);
        all_passed &= passed;
        noticed += u32::from(passed && case.breaks.is_some());
        let steps =
            case.counter_example(&found).map_or_else(String::new, |trace| trace.len().to_string());
        let result = match (passed, case.breaks) {
            (true, Some(_)) => "counter-example",
            (true, None) => "complete, passed",
            (false, _) => "NOT AS EXPECTED",
        };
        let (name, breaks) = (format!("{:?}", case.mutant), case.breaks.unwrap_or("nothing"));
        println!("{name:<28} {:>8} {steps:>5}  {breaks:<52} {result}", found.states);
    }
    let figures = format!("{{\"planted_bugs_noticed\":{noticed}}}\n");
    json.is_none_or(|file| write(file, &figures)) && all_passed
}

fn explain(mutant: &str) -> bool {
    let named = |case: &MutantCase| format!("{:?}", case.mutant).eq_ignore_ascii_case(mutant);
    let Some(case) = mutant_cases().into_iter().find(named) else {
        eprintln!("no mutant is named {mutant:?}; `leasehold-model list` shows all names");
        return false;
    };
    println!("{:?}: {}.", case.mutant, case.what);
    let found = case.run();
    match (case.breaks, case.counter_example(&found)) {
        (Some(property), Some(trace)) => {
            println!("Breaks {property:?} in {} steps:\n{trace}", trace.len())
        }
        (None, None) => println!("Breaks nothing: {} states, search complete.", found.states),
        _ => println!(
            "Unexpected result; violated properties: {:?}",
            found.broken.iter().map(|b| b.0).collect::<Vec<_>>()
        ),
    }
    case.passed(&found)
}

fn list() -> bool {
    println!("configurations:");
    for config in configurations() {
        println!("  {:<24} {}", config.name(), config.description());
    }
    println!("mutants:");
    for case in mutant_cases() {
        println!("  {:<28} {}", format!("{:?}", case.mutant), case.what);
    }
    true
}
