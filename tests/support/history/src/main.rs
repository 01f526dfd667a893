//! `leasehold-history`: checks whether a recorded history violates a guarantee.

use std::fs::File;
use std::io::{self, BufReader, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use leasehold_history::{self as history, Counts, History, HistoryError, Report, search};

/// Checks a recorded history, with one JSON object per line
#[derive(Debug, Parser)]
#[command(
    name = "leasehold-history",
    version,
    after_help = "\
Exit codes:
  0  no violation was found, and all minimum counts were reached
  1  a violation was found, or a count is below its --at-least minimum
  2  the arguments are wrong, or the file is not a valid history

Examples:
  leasehold-history history.jsonl
  leasehold-history history.jsonl --at-least grants=100,expiries=5,stale_refused=1"
)]
struct CheckArgs {
    /// The file with the history; - for standard input
    file: PathBuf,

    /// Fail if a count is below this minimum, because an empty history always passes
    #[arg(long, value_name = "COUNT=N,...", value_delimiter = ',', value_parser = minimum)]
    at_least: Vec<(String, u64)>,

    /// Also search small resources for linearizability, without using revisions
    #[arg(long)]
    search: bool,
}

fn minimum(text: &str) -> Result<(String, u64), String> {
    let (name, number) = text.split_once('=').ok_or("write COUNT=N, such as grants=100")?;
    if !Counts::NAMES.contains(&name) {
        return Err(format!(
            "unknown count {name:?}; expected one of {}",
            Counts::NAMES.join(", ")
        ));
    }
    let number = number.parse().map_err(|error| format!("{number:?}: {error}"))?;
    Ok((name.to_owned(), number))
}

fn main() -> ExitCode {
    let args = &CheckArgs::parse();
    let history = match read(args) {
        Ok(history) => history,
        Err(error) => {
            eprintln!("leasehold-history: {}: {error}", args.file.display());
            return ExitCode::from(2);
        }
    };
    let report = history::check(&history);
    let passed = print_report(args, &history, &report);
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("leasehold-history: the report cannot be written: {error}");
            ExitCode::from(2)
        }
    }
}

fn read(args: &CheckArgs) -> Result<History, HistoryError> {
    if args.file.as_os_str() == "-" {
        return History::read(io::stdin().lock());
    }
    let file = File::open(&args.file).map_err(HistoryError::Open)?;
    History::read(BufReader::new(file))
}

/// Prints the report. Returns true if there is no violation and all minimum counts are reached.
fn print_report(args: &CheckArgs, history: &History, report: &Report) -> io::Result<bool> {
    let mut out = io::stdout().lock();
    writeln!(out, "{report}")?;
    let mut passed = report.is_clean();
    for (name, least) in &args.at_least {
        let count = report.counts.get(name).unwrap_or_default();
        if count < *least {
            writeln!(out, "BELOW MINIMUM {name}: {count}, at least {least} are required")?;
            passed = false;
        }
    }
    if args.search {
        passed &= print_search(&mut out, history)?;
    }
    Ok(passed)
}

fn print_search(out: &mut impl Write, history: &History) -> io::Result<bool> {
    let (mut searched, mut too_large, mut passed) = (0, 0, true);
    for (resource, verdict) in search::search(history) {
        match verdict {
            search::Verdict::Linearizable => searched += 1,
            search::Verdict::GaveUp => too_large += 1,
            search::Verdict::NotLinearizable => {
                writeln!(
                    out,
                    "NOT LINEARIZABLE {resource}: no sequential order gives these responses"
                )?;
                passed = false;
            }
        }
    }
    writeln!(out, "search: {searched} resources linearizable, {too_large} too large to search")?;
    Ok(passed)
}
