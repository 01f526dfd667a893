//! The `leasehold-sim` binary. Each subcommand has its own file in [`commands`].

mod commands;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Checks Leasehold's guarantees by deterministic simulation.
#[derive(Debug, Parser)]
#[command(name = "leasehold-sim", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Load(commands::load::LoadArgs),
    Run(commands::run::RunArgs),
    Sweep(commands::sweep::SweepArgs),
    Meta(commands::meta::MetaArgs),
    Mutations(commands::mutations::MutationsArgs),
    Damage(commands::damage::DamageArgs),
}

fn main() -> ExitCode {
    match Cli::parse().command {
        Command::Load(args) => commands::load::run(&args),
        Command::Run(args) => commands::run::run(&args),
        Command::Sweep(args) => commands::sweep::run(&args),
        Command::Meta(args) => commands::meta::run(&args),
        Command::Mutations(args) => commands::mutations::run(&args),
        Command::Damage(args) => commands::damage::run(&args),
    }
}
