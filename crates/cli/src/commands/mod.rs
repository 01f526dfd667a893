//! The command line. Each command has a file with its arguments, its help, its output and its code.

mod access;
mod acquire;
mod bench;
mod certs;
mod claim;
mod cluster;
mod completions;
mod daemon;
mod data;
mod demo;
mod dev;
mod doctor;
mod elect;
mod force_release;
mod get;
mod health;
mod help;
mod history;
mod lease_key;
mod list;
mod lock;
mod man;
mod observe;
mod once;
#[cfg(test)]
mod reference;
mod release;
mod renew;
mod revoke;
mod server;
mod set_note;
mod status;
mod store;
mod ui;
mod verify_backup;
mod watch;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, Parser, Subcommand};
use futures_util::FutureExt;
use leasehold_host::{LogConfig, LogFormat};

use crate::common::Common;
use crate::connect::use_tls;
use crate::dev::demo::actor;
use crate::exit::{self, Exit, Failure};
use crate::lock::{gate, watchdog};
use crate::outage::{diagnose_cluster, diagnose_store};
use crate::output::Format;
use crate::process::{runtime, start_log};

/// Leases with fencing tokens, and a store that refuses writes with stale tokens.
#[derive(Debug, Parser)]
#[command(name = "leasehold", version, max_term_width = 100, after_help = exit::HELP)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Acquire(acquire::AcquireArgs),
    Renew(renew::RenewArgs),
    Release(release::ReleaseArgs),
    SetNote(set_note::SetNoteArgs),
    Revoke(revoke::RevokeArgs),
    ForceRelease(force_release::ForceReleaseArgs),
    Get(get::GetArgs),
    List(list::ListArgs),
    Watch(watch::WatchArgs),
    History(history::HistoryArgs),
    Lock(lock::LockArgs),
    Once(once::OnceArgs),
    Elect(elect::ElectArgs),
    Observe(observe::ObserveArgs),
    Data(data::DataArgs),
    Status(status::StatusArgs),
    Doctor(doctor::DoctorArgs),
    Ui(ui::UiArgs),
    Cluster(cluster::ClusterArgs),
    VerifyBackup(verify_backup::VerifyBackupArgs),
    Health(health::HealthArgs),
    Dev(dev::DevArgs),
    Demo(demo::DemoArgs),
    Bench(bench::BenchArgs),
    Server(server::ServerArgs),
    Store(store::StoreArgs),
    Certs(certs::CertsArgs),
    Access(access::AccessArgs),
    Completions(completions::CompletionsArgs),
    /// Writes the man pages, for packages
    #[command(hide = true)]
    Man(man::ManArgs),
    /// Stops the command of `lock` when the lease ends
    #[command(hide = true)]
    Watchdog(watchdog::WatchdogArgs),
    /// Waits for the start signal of `lock`, then becomes its command (exec)
    #[command(hide = true)]
    Gate(gate::GateArgs),
    /// Runs one client of `demo`
    #[command(hide = true)]
    Actor(actor::ActorArgs),
}

impl Cli {
    /// Parses the command line. Exits after printing help or a usage error.
    pub(crate) fn from_arguments() -> Self {
        // The command groups are built only when help is printed, so that they do not slow down
        // other commands.
        Self::try_parse().unwrap_or_else(|error| match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                help::with_groups(Self::command()).try_get_matches().err().unwrap_or(error).exit()
            }
            // An option or environment variable was given, but no command. Print our own help,
            // because clap's error would also list the hidden commands.
            ErrorKind::MissingSubcommand
                if Self::command().subcommand_required(false).try_get_matches().is_ok() =>
            {
                let mut root = help::with_groups(Self::command());
                let message = format!("no command was given\n\n{}", root.render_help());
                clap::Error::raw(error.kind(), message).exit()
            }
            _ => hide_password(hide_invalid_token(suggest_shell(error))).exit(),
        })
    }
}

/// Explains the replacement for `flock -c`. The tip of clap would run `-c` as a program.
fn suggest_shell(mut error: clap::Error) -> clap::Error {
    let text = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    if error.kind() == ErrorKind::UnknownArgument
        && ["-c", "--command"].contains(&text(ContextKind::InvalidArg).as_str())
        && text(ContextKind::Usage).contains("CMD>")
    {
        let tip = "to run shell code, end the line with: -- sh -c 'CODE'";
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Hides a `--token` that is no number, because users mistake that option for the bearer token.
fn hide_invalid_token(mut error: clap::Error) -> clap::Error {
    let text = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    if text(ContextKind::InvalidArg).starts_with("--token ")
        && text(ContextKind::InvalidValue).contains(char::is_alphabetic)
    {
        let tip = "a fencing token is a number; for a bearer token, use --bearer-file";
        error.insert(ContextKind::InvalidValue, ContextValue::String("***".into()));
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Hides a misplaced argument that has a database's password, or is a word of one.
fn hide_password(mut error: clap::Error) -> clap::Error {
    let mut own_arguments = std::env::args_os().take_while(|it| it != "--");
    if !own_arguments.any(|it| data::may_contain_password(&it.to_string_lossy())) {
        return error;
    }
    let quoted = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => ContextKind::InvalidValue,
    };
    if error.get(quoted).is_some_and(|it| !it.to_string().is_empty()) {
        let tip = "the value is hidden, because the command line has a password; put a \
                   database's URL or list of key=value in quotes";
        error.insert(quoted, ContextValue::String("***".into()));
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

pub(crate) fn run(Cli { common, command }: &Cli) -> Result<Exit, Failure> {
    // This comes first, because it restarts the process, and a TLS file can be a pipe.
    if let Command::Data(args) = command {
        args.database_url().map_or(Ok(()), data::hide_password)?;
    }
    if common.output == Format::Csv && !matches!(command, Command::Bench(_)) {
        return Err(Failure::usage("only bench can print csv: use --output text or json"));
    }
    // Daemons take their TLS files from the config. The other commands here use no external
    // cluster.
    let needs_no_files = match command {
        Command::Server(_) | Command::Store(_) | Command::Dev(_) | Command::Demo(_) => true,
        Command::Actor(_) | Command::Certs(_) | Command::Access(_) => true,
        Command::VerifyBackup(_) => true,
        // The helpers of `lock` do not open connections, and the TLS files may be gone after a long
        // wait.
        Command::Watchdog(_) | Command::Gate(_) => true,
        Command::Bench(_) => common.endpoints.is_empty(),
        _ => false,
    };
    if matches!(command, Command::Server(_) | Command::Store(_)) {
        daemon::refuse_client_options(&Cli::command().get_matches())?;
    }
    if !needs_no_files {
        use_tls(&common.tls)?;
    }
    let log = common.log.as_deref();
    // Boxed, so that the runtime's code is compiled once and not for each command.
    let work = match command {
        Command::Acquire(args) => {
            diagnose_cluster(common, acquire::run(common, args)).boxed_local()
        }
        Command::Renew(args) => diagnose_cluster(common, renew::run(common, args)).boxed_local(),
        Command::Release(args) => {
            diagnose_cluster(common, release::run(common, args)).boxed_local()
        }
        Command::SetNote(args) => {
            diagnose_cluster(common, set_note::run(common, args)).boxed_local()
        }
        Command::Revoke(args) => diagnose_cluster(common, revoke::run(common, args)).boxed_local(),
        Command::ForceRelease(args) => {
            diagnose_cluster(common, force_release::run(common, args)).boxed_local()
        }
        Command::Get(args) => diagnose_cluster(common, get::run(common, args)).boxed_local(),
        Command::List(args) => diagnose_cluster(common, list::run(common, args)).boxed_local(),
        Command::Watch(args) => diagnose_cluster(common, watch::run(common, args)).boxed_local(),
        Command::Lock(args) => diagnose_cluster(common, lock::run(common, args)).boxed_local(),
        Command::Once(args) => diagnose_cluster(common, once::run(common, args)).boxed_local(),
        Command::Elect(args) => diagnose_cluster(common, elect::run(common, args)).boxed_local(),
        Command::Observe(args) => {
            diagnose_cluster(common, observe::run(common, args)).boxed_local()
        }
        Command::Bench(args) => diagnose_cluster(common, bench::run(common, args)).boxed_local(),
        Command::Data(args) if args.diagnoses_itself() => data::run(common, args).boxed_local(),
        Command::Data(args) => diagnose_store(common, data::run(common, args)).boxed_local(),
        Command::Status(args) => status::run(common, args).boxed_local(),
        Command::History(args) => history::run(common, args).boxed_local(),
        Command::Doctor(args) => doctor::run(common, args).boxed_local(),
        Command::Ui(args) => ui::run(common, args).boxed_local(),
        Command::Cluster(args) => cluster::run(common, args).boxed_local(),
        Command::Health(args) => health::run(common, args).boxed_local(),
        Command::Dev(args) => dev::run(common, args).boxed_local(),
        Command::Demo(args) => demo::run(common, args).boxed_local(),
        Command::Actor(args) => actor::run(common, args).boxed_local(),
        // These commands set up their own logging and runtime, or need none.
        Command::Server(args) => return server::run(args, log),
        Command::Store(args) => return store::run(common, args, log),
        Command::Certs(args) => return certs::run(args),
        Command::Access(args) => return access::run(common.output, args),
        Command::VerifyBackup(args) => return verify_backup::run(common, args),
        Command::Completions(args) => return completions::run(args, &Cli::command()),
        Command::Man(args) => return man::run(args, Cli::command()),
        Command::Watchdog(args) => return watchdog::run(args),
        Command::Gate(args) => return gate::run(args),
    };
    // The commands report a lost lease themselves, so the library's line would be a duplicate.
    let filter = "error,leasehold_client::lease::monitor=off".to_owned();
    start_log(log, LogConfig { format: LogFormat::Text, filter })?;
    let threads = if let Command::Bench(args) = command { args.threads.into() } else { 1 };
    runtime(threads)?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clap_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_endpoint_list_may_contain_spaces() {
        let mut cli = Cli::parse_from(["leasehold", "--endpoints", "a:1, b:2 ,c:3,", "status"]);
        cli.common.split_addresses();
        assert_eq!(cli.common.endpoints, ["a:1", "b:2", "c:3"]);
    }

    #[test]
    fn an_out_of_range_timeout_error_mentions_the_flag() {
        for timeout in ["0s", "61m"] {
            let parsed = Cli::try_parse_from(["leasehold", "--timeout", timeout, "status"]);
            let error = parsed.expect_err("out of bounds").to_string();
            assert!(
                error.contains("--timeout") && error.contains("must be between 1ms and 1h"),
                "{error}"
            );
        }
    }

    #[test]
    fn a_data_command_offers_a_proof_exactly_if_it_takes_a_token() {
        let mut root = Cli::command();
        root.build();
        for command in root.find_subcommand("data").unwrap().get_subcommands() {
            let has = |name| command.get_arguments().any(|it| it.get_long() == Some(name));
            assert_eq!(has("proof"), has("token"), "{}", command.get_name());
        }
    }

    /// What `LINE --help` prints, independent of the terminal and the environment.
    fn help_of(line: &str) -> String {
        let root = help::with_groups(Cli::command().term_width(100));
        let help = root.try_get_matches_from(line.split(' ').chain(["--help"])).unwrap_err();
        help.to_string().lines().flat_map(|line| [line.trim_end(), "\n"]).collect()
    }

    #[test]
    fn every_visible_command_has_one_help_group_and_an_example() {
        let first_screen = help_of("leasehold");
        for command in Cli::command().get_subcommands() {
            let name = command.get_name();
            let listed = first_screen.matches(&format!("\n  {name}  ")).count();
            assert_eq!(listed, usize::from(!command.is_hide_set()), "{name}");
            let line = format!("leasehold {name}");
            let has_example =
                help_of(&line).split("Examples:").skip(1).any(|it| it.contains(&line));
            assert!(has_example || command.is_hide_set(), "{name}");
        }
    }

    #[test]
    fn the_command_reference_matches_the_help_texts() {
        reference::assert_current(Cli::command());
    }
}
