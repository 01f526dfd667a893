//! `leasehold-cost`: measures how the cost of a command grows with the state, and the cost
//! of a whole request in a real node ([`requests`]). Compares them with the committed budgets.
//!
//! Times on a shared machine vary too much for a useful limit. The number of instructions, counted
//! by valgrind's callgrind, is the same in every run of a build. It does not measure time, because
//! a cache miss costs no instructions. So this program catches regressions, and `leasehold bench`
//! measures speed.
//!
//! Each part runs twice, in separate processes: with few commands and with many. The cost of one
//! command is the difference between the two counts, divided by the difference between the numbers
//! of commands. So the start of the process and the preparation are not included.

mod budgets;
mod callgrind;
mod load;
mod memory;
mod parts;
mod requests;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use leasehold_testkit::Outcome;

use budgets::Budgets;
use parts::Microbenchmark;

/// Counts the instructions of one command in each part, and the cost of whole requests.
#[derive(Debug, Parser)]
#[command(name = "leasehold-cost", version)]
struct Options {
    #[command(subcommand)]
    command: Command,
    /// The `leasehold` binary to measure. Defaults to the one in the directory of this tool.
    #[arg(long, env = "LEASEHOLD_BINARY", global = true)]
    program: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Compares the ratios between parts, the cost of whole requests and the memory of a lease
    /// with their budgets. Needs valgrind and strace.
    Check,
    /// Measures the memory of a live lease, without comparing it with the budget.
    Memory,
    /// Prints the costs of all parts and whole requests, or of the named ones. Use it to update
    /// budgets.
    Count {
        /// Names of parts, or `requests`.
        parts: Vec<String>,
    },
    /// Runs the commands of one part. `count` and `check` run this under callgrind.
    #[command(hide = true)]
    Work {
        /// The name of the part.
        part: String,
        /// The number of commands.
        times: u32,
    },
}

/// The name by which `count` selects the whole requests.
const REQUESTS: &str = "requests";

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("leasehold-cost: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(options: &Options) -> Outcome<ExitCode> {
    let program = || match &options.program {
        Some(program) => Ok(program.clone()),
        None => std::env::current_exe().map(|own| own.with_file_name("leasehold")),
    };
    match &options.command {
        Command::Work { part, times } => {
            Microbenchmark::named(part)?.work(*times, callgrind::begin);
            Ok(ExitCode::SUCCESS)
        }
        Command::Count { parts } => {
            let named = parts.iter().filter(|name| *name != REQUESTS);
            let named = named.map(|name| Microbenchmark::named(name)).collect::<Result<_, _>>()?;
            count(if parts.is_empty() { parts::ALL.iter().collect() } else { named })?;
            if parts.is_empty() || parts.iter().any(|name| name == REQUESTS) {
                requests::count(&program()?)?;
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Memory => {
            measure_memory()?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Check => {
            let budgets = Budgets::committed()?;
            let mut violations = budgets.check(&count(parts::ALL.iter().collect())?);
            violations.extend(budgets.check_memory(measure_memory()?));
            violations.extend(budgets.check_requests(&requests::count(&program()?)?));
            violations.iter().for_each(|violation| println!("FAILED: {violation}"));
            Ok(if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
    }
}

/// Measures the memory of a lease, and prints it.
fn measure_memory() -> Outcome<memory::LeaseMemory> {
    let bytes = memory::per_lease()?;
    println!("{:<32} {:>10} bytes per lease, excluding its names", "memory", bytes.state);
    println!("{:<32} {:>10} bytes per lease", "snapshot", bytes.snapshot);
    Ok(bytes)
}

/// Counts and prints the instructions of each part.
fn count(parts: Vec<&Microbenchmark>) -> Outcome<budgets::Counts> {
    let mut counts = budgets::Counts::new();
    for part in parts {
        let instructions = callgrind::instructions_per_command(part)?;
        println!("{:<32} {instructions:>10} instructions for {}", part.name, part.operation);
        counts.insert(part.name.to_owned(), instructions);
    }
    Ok(counts)
}
