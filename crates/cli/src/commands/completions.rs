//! `leasehold completions`: completion scripts for shells.

use clap_complete::Shell;

use crate::exit::{Exit, Failure};
use crate::output::print_bytes;

/// Print a completion script for a shell
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold completions bash > ~/.local/share/bash-completion/completions/leasehold
  leasehold completions zsh > ~/.zfunc/_leasehold")]
pub(crate) struct CompletionsArgs {
    /// Shell that the script is for
    #[arg(value_enum)]
    shell: Shell,
}

pub(crate) fn run(args: &CompletionsArgs, root: &clap::Command) -> Result<Exit, Failure> {
    // clap would also offer the hidden subcommands, and has no way to remove one.
    let mut visible = clap::Command::new("leasehold")
        .version(env!("CARGO_PKG_VERSION"))
        .args(root.get_arguments())
        .subcommands(root.get_subcommands().filter(|it| !it.is_hide_set()));
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut visible, "leasehold", &mut script);
    print_bytes(&script).map(|()| Exit::Done)
}
