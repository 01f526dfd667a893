//! The `leasehold-sim` command: one verb a file in [`verbs`].

mod verbs;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Checks what Leasehold promises.
#[derive(Debug, Parser)]
#[command(name = "leasehold-sim", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Crowd(verbs::crowd::CrowdArgs),
    Run(verbs::run::RunArgs),
    Sweep(verbs::sweep::SweepArgs),
    Meta(verbs::meta::MetaArgs),
    Mutations(verbs::mutations::MutationsArgs),
    Damage(verbs::damage::DamageArgs),
    Scale(verbs::scale::ScaleArgs),
}

fn main() -> ExitCode {
    match Cli::parse().verb {
        Verb::Crowd(args) => verbs::crowd::run(&args),
        Verb::Run(args) => verbs::run::run(&args),
        Verb::Sweep(args) => verbs::sweep::run(&args),
        Verb::Meta(args) => verbs::meta::run(&args),
        Verb::Mutations(args) => verbs::mutations::run(&args),
        Verb::Damage(args) => verbs::damage::run(&args),
        Verb::Scale(args) => verbs::scale::run(&args),
    }
}
