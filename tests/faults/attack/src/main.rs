//! Attacks on a running cluster, while it serves an honest load.
//!
//! A trial starts a cluster of real processes on loopback, and an honest load: holders that renew
//! in time, `leasehold lock` commands, and short jobs whose latencies are measured. Then one
//! attacker starts. The attack is harmless if no holder lost its lease, the leader stayed, no
//! process exited or used too much memory, and the history of the load violates no guarantee. In
//! the long profile, the latencies must also stay near those without the attack.
//!
//! Reading order: [`catalogue`] (the attacks), [`trial`] (one run of one attack), [`testbed`] (the
//! processes), [`honest`] (the load), [`wire`] and [`http1`] (calls for attackers), [`attacks`].

mod attacks;
mod catalogue;
mod findings;
mod flooder;
mod honest;
mod http1;
mod target;
mod testbed;
mod trial;
mod verdict;
mod wire;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use catalogue::{Attack, HttpCoverage};
use target::Protocol;
use trial::Profile;

pub(crate) use leasehold_testkit::Outcome;

/// The attacker uses the same allocator as the servers, because it must keep up with them.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Attacks a running cluster while it serves an honest load
#[derive(Debug, Parser)]
#[command(
    name = "leasehold-attack",
    version,
    max_term_width = 100,
    after_help = "\
Exit codes:
  0  every attack was harmless
  1  an attack did harm, or was too weak to prove anything
  2  no verdict: a prerequisite is missing, or the test harness failed"
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Shows the attacks
    List,
    /// Runs every attack, each on a cluster of its own
    Run(RunArgs),
}

#[derive(Debug, clap::Args)]
struct RunArgs {
    #[arg(long, value_enum, default_value = "ci")]
    profile: Profile,
    /// Run only the attacks with these name prefixes, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    only: Vec<String>,
    /// The protocols that the attacks use on the client ports
    #[arg(long = "over", value_delimiter = ',', default_value = "grpc,http")]
    protocols: Vec<Protocol>,
    /// The binary to attack
    #[arg(long, env = "LEASEHOLD_BINARY", default_value = "target/release/leasehold")]
    binary: PathBuf,
    /// Append the figures to this file, as one JSON object
    #[arg(long)]
    json: Option<PathBuf>,
    /// Keep logs and histories in this directory [default: a temporary one, kept after a failure]
    #[arg(long)]
    directory: Option<PathBuf>,
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().command {
        Command::List => {
            catalogue::ATTACKS.iter().for_each(|attack| println!("{attack}"));
            Ok(true)
        }
        Command::Run(args) => run(&args),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("leasehold-attack: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(args: &RunArgs) -> Outcome<bool> {
    let attacks = select_attacks(args)?;
    let binary = testbed::binary(&args.binary)?;
    testbed::raise_open_files()?;
    let directory = leasehold_testkit::Directory::new(args.directory.as_deref())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut summary = verdict::Summary::default();
    for (attack, protocol) in attacks {
        let name = attack.name_with_protocol(protocol);
        let below = directory.path().join(&name);
        eprintln!("--- {name}: {}", attack.description);
        let trial = trial::run_with_retries((attack, protocol), args.profile, &binary, &below);
        match runtime.block_on(trial) {
            Ok(findings) => summary.add((attack, protocol), &findings),
            Err(error) => summary.add_without_verdict(&name, &*error),
        }
    }
    summary.finish(args.json.as_deref())?;
    directory.close(summary.is_good())?;
    Ok(summary.is_good())
}

/// The attacks with these names, or those of the profile.
fn select_attacks(
    RunArgs { only, profile, protocols, .. }: &RunArgs,
) -> Outcome<Vec<(&'static Attack, Protocol)>> {
    let is_chosen = |&(attack, protocol): &(&Attack, Protocol)| match (&only[..], protocol) {
        (_, Protocol::Http) if attack.http == HttpCoverage::Never => false,
        ([], _) if *profile == Profile::Long => true,
        ([], Protocol::Grpc) => !attack.is_variant,
        ([], Protocol::Http) => attack.http == HttpCoverage::Always,
        (names, _) => names.iter().any(|name| attack.name.starts_with(name.as_str())),
    };
    for name in only {
        if !catalogue::ATTACKS.iter().any(|attack| attack.name.starts_with(name.as_str())) {
            let message =
                format!("no attack begins with {name:?}; `leasehold-attack list` shows all");
            return Err(message.into());
        }
    }
    let all = protocols
        .iter()
        .flat_map(|protocol| catalogue::ATTACKS.iter().map(|attack| (attack, *protocol)));
    Ok(all.filter(is_chosen).collect())
}
