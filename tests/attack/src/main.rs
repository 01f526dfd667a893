//! Attacks on a running cluster, beside an honest load.
//!
//! A trial starts a cluster of real processes on loopback, and an honest load: holders that renew
//! in time, `leasehold lock` commands, and short jobs whose latencies are measured. Then one
//! attacker starts. The attack is harmless if no holder lost its lease, the leader stayed, no
//! process ended or took too much memory, and the history of the load breaks no promise. In the
//! long profile, the latencies must also stay near those without the attack.
//!
//! An attack proves nothing if it can do no harm. So most attacks must harm a build without the
//! defences (`--expect-harm`).
//!
//! Reading order: [`catalogue`] (the attacks), [`trial`] (one run of one attack), [`rig`] (the
//! processes), [`honest`] (the load), [`wire`] and [`http1`] (calls for attackers),
//! [`attacks`].

mod attacks;
mod catalogue;
mod evidence;
mod honest;
mod http1;
mod rig;
mod target;
mod torrent;
mod trial;
mod verdict;
mod wire;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use catalogue::{Attack, Http};
use target::Over;
use trial::Profile;

pub(crate) use leasehold_testkit::Outcome;

/// The attacker must keep up with the servers, which have the same allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Attacks on a running cluster, beside an honest load
#[derive(Debug, Parser)]
#[command(
    name = "leasehold-attack",
    version,
    max_term_width = 100,
    after_help = "\
Exit codes:
  0  every attack was harmless; with --expect-harm, every attack did harm
  1  an attack did harm, or was too weak to prove anything
  2  there is no verdict: something is missing, or broke in the run itself"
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
    /// Only the attacks whose names begin with one of these, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    only: Vec<String>,
    /// The protocols in which the attacks call the ports for clients
    #[arg(long, value_delimiter = ',', default_value = "grpc,http")]
    over: Vec<Over>,
    /// The program to attack
    #[arg(long, default_value = "target/release/leasehold")]
    binary: PathBuf,
    /// Succeed only if every attack does harm: for a build without the defences
    #[arg(long)]
    expect_harm: bool,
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
    let attacks = chosen(args)?;
    let binary = rig::binary(&args.binary)?;
    rig::raise_open_files()?;
    let directory = leasehold_testkit::Directory::new(args.directory.as_deref())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut summary = verdict::Summary::new(args.expect_harm);
    for (attack, over) in attacks {
        let name = attack.name_over(over);
        let below = directory.path().join(&name);
        eprintln!("--- {name}: {}", attack.does);
        let trial = trial::run_until_sure((attack, over), args.profile, &binary, &below);
        match runtime.block_on(trial) {
            Ok(evidence) => summary.add((attack, over), &evidence),
            Err(error) => summary.add_without_verdict(&name, &*error),
        }
    }
    summary.finish(args.json.as_deref())?;
    directory.close(summary.is_good())?;
    Ok(summary.is_good())
}

/// The attacks with these names, or those of the profile.
fn chosen(RunArgs { only, profile, over, .. }: &RunArgs) -> Outcome<Vec<(&'static Attack, Over)>> {
    let is_chosen = |&(attack, over): &(&Attack, Over)| match (&only[..], over) {
        (_, Over::Http) if attack.http == Http::Never => false,
        ([], _) if *profile == Profile::Long => true,
        ([], Over::Grpc) => !attack.is_variant,
        ([], Over::Http) => attack.http == Http::Always,
        (names, _) => names.iter().any(|name| attack.name.starts_with(name.as_str())),
    };
    for name in only {
        if !catalogue::ATTACKS.iter().any(|attack| attack.name.starts_with(name.as_str())) {
            let message =
                format!("no attack begins with {name:?}; `leasehold-attack list` shows all");
            return Err(message.into());
        }
    }
    let all = over.iter().flat_map(|over| catalogue::ATTACKS.iter().map(|attack| (attack, *over)));
    Ok(all.filter(is_chosen).collect())
}
