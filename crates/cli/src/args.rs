//! The command line: lists the verbs and runs one of them. Each verb's arguments and help are in
//! its file.

use clap::{CommandFactory, Parser, Subcommand};

use crate::commands::{
    self, access, acquire, bench, certs, client, cluster, completions, data, demo, dev, elect,
    force_release, get, health, list, lock, observe, once, release, renew, server, set_note,
    status, store, watch,
};
use crate::common::Common;
use crate::connect::use_tls;
use crate::dev::demo::actor;
use crate::exit::{self, Exit, Failure};
use crate::lock::gate::{self, GateArgs};
use crate::lock::watchdog::{self, WatchdogArgs};
use crate::output::Format;
use crate::unanswered::{of_cluster, of_store};

/// Leases with fencing tokens, and a store that refuses writes with stale tokens.
#[derive(Debug, Parser)]
#[command(name = "leasehold", version, max_term_width = 100, after_help = exit::HELP)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(subcommand)]
    pub(crate) verb: Verb,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    Acquire(commands::acquire::AcquireArgs),
    Renew(commands::renew::RenewArgs),
    Release(commands::release::ReleaseArgs),
    SetNote(commands::set_note::SetNoteArgs),
    ForceRelease(commands::force_release::ForceReleaseArgs),
    Get(commands::get::GetArgs),
    List(commands::list::ListArgs),
    Watch(commands::watch::WatchArgs),
    Lock(commands::lock::LockArgs),
    Once(commands::once::OnceArgs),
    Elect(commands::elect::ElectArgs),
    Observe(commands::observe::ObserveArgs),
    Data(commands::data::DataArgs),
    Status(commands::status::StatusArgs),
    Cluster(commands::cluster::ClusterArgs),
    Health(commands::health::HealthArgs),
    Dev(commands::dev::DevArgs),
    Demo(commands::demo::DemoArgs),
    Bench(commands::bench::BenchArgs),
    Server(commands::server::ServerArgs),
    Store(commands::store::StoreArgs),
    Certs(commands::certs::CertsArgs),
    Access(commands::access::AccessArgs),
    Completions(commands::completions::CompletionsArgs),
    /// Stops the command of `lock` when the lease ends
    #[command(hide = true)]
    Watchdog(WatchdogArgs),
    /// Waits for the start signal of `lock`, then becomes its command (exec)
    #[command(hide = true)]
    Gate(GateArgs),
    /// Runs one client of `demo`
    #[command(hide = true)]
    Actor(actor::ActorArgs),
}

pub(crate) fn run(cli: Cli) -> Result<Exit, Failure> {
    let Cli { common, verb } = cli;
    if common.output == Format::Csv && !matches!(verb, Verb::Bench(_)) {
        return Err(Failure::usage("only bench can print csv: use --output text or json"));
    }
    // Daemons have their files in their configs. The others start a cluster of their own.
    let needs_no_files = match &verb {
        Verb::Server(_) | Verb::Store(_) | Verb::Dev(_) | Verb::Demo(_) | Verb::Actor(_) => true,
        Verb::Certs(_) | Verb::Access(_) => true,
        // The helpers of `lock` connect to nothing, and the files may be gone after a long wait.
        Verb::Watchdog(_) | Verb::Gate(_) => true,
        Verb::Bench(_) => common.endpoints.is_empty(),
        _ => false,
    };
    if !needs_no_files {
        use_tls(&common.tls)?;
    }
    let log = common.log.as_deref();
    match verb {
        Verb::Acquire(args) => client(log, of_cluster(&common, acquire::run(&common, &args))),
        Verb::Renew(args) => client(log, of_cluster(&common, renew::run(&common, &args))),
        Verb::Release(args) => client(log, of_cluster(&common, release::run(&common, &args))),
        Verb::ForceRelease(args) => {
            client(log, of_cluster(&common, force_release::run(&common, &args)))
        }
        Verb::Get(args) => client(log, of_cluster(&common, get::run(&common, &args))),
        Verb::List(args) => client(log, of_cluster(&common, list::run(&common, &args))),
        Verb::Watch(args) => client(log, of_cluster(&common, watch::run(&common, &args))),
        Verb::Lock(args) => client(log, of_cluster(&common, lock::run(&common, &args))),
        Verb::SetNote(args) => client(log, of_cluster(&common, set_note::run(&common, &args))),
        Verb::Once(args) => client(log, of_cluster(&common, once::run(&common, &args))),
        Verb::Elect(args) => client(log, of_cluster(&common, elect::run(&common, &args))),
        Verb::Observe(args) => client(log, of_cluster(&common, observe::run(&common, &args))),
        Verb::Data(args) => client(log, of_store(&common, data::run(&common, &args))),
        Verb::Status(args) => client(log, status::run(&common, &args)),
        Verb::Cluster(args) => client(log, cluster::run(&common, &args)),
        Verb::Health(args) => client(log, health::run(&common, &args)),
        Verb::Dev(args) => client(log, dev::run(&common, &args)),
        Verb::Bench(args) => bench::start(&common, &args),
        Verb::Demo(args) => client(log, demo::run(&common, &args)),
        Verb::Actor(args) => client(log, actor::run(&common, &args)),
        Verb::Server(args) => server::run(&args, log),
        Verb::Store(args) => store::run(&args, log),
        Verb::Certs(args) => certs::run(&args),
        Verb::Access(args) => access::run(common.output, &args),
        Verb::Completions(args) => completions::run(&args, &mut Cli::command()),
        // The helper processes of `lock` start no log.
        Verb::Watchdog(args) => watchdog::run(&args),
        Verb::Gate(args) => gate::run(&args),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_contradicts_itself_nowhere() {
        Cli::command().debug_assert();
    }

    #[test]
    fn endpoints_may_be_written_with_spaces() {
        let cli = Cli::parse_from(["leasehold", "--endpoints", "a:1, b:2 ,c:3", "status"]);
        assert_eq!(cli.common.endpoints, ["a:1", "b:2", "c:3"]);
    }

    #[test]
    fn a_timeout_out_of_its_bounds_is_refused_by_its_own_name() {
        for timeout in ["0s", "61m"] {
            let parsed = Cli::try_parse_from(["leasehold", "--timeout", timeout, "status"]);
            let error = parsed.expect_err("out of bounds").to_string();
            assert!(error.contains("--timeout") && error.contains("1ms to 1h"), "{error}");
        }
    }

    #[test]
    fn every_verb_that_is_shown_has_an_example() {
        let command = Cli::command();
        for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
            let help = verb.clone().render_long_help().to_string();
            let example = format!("leasehold {}", verb.get_name());
            assert!(help.contains(&example) && help.contains("Examples:"), "{}", verb.get_name());
        }
    }
}
