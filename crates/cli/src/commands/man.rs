//! `leasehold man`: writes a man page for each command.

use std::path::PathBuf;
use std::{fs, io};

use clap::Command;
use clap_mangen::Man;

use crate::exit::{Exit, Failure};

#[derive(Debug, clap::Args)]
pub(crate) struct ManArgs {
    /// Output directory
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// The date in the footer of each page
    #[arg(value_name = "YYYY-MM-DD")]
    date: String,
}

pub(crate) fn run(args: &ManArgs, command: Command) -> Result<Exit, Failure> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    let written = fs::create_dir_all(&args.directory).and_then(|()| write_pages(args, &command));
    written.map(|()| Exit::Done).map_err(Failure::at(&args.directory))
}

fn write_pages(args: &ManArgs, command: &Command) -> io::Result<()> {
    let source = concat!("Leasehold ", env!("CARGO_PKG_VERSION"));
    Man::new(command.clone()).date(&args.date).source(source).generate_to(&args.directory)?;
    let mut shown = command.get_subcommands().filter(|it| !it.is_hide_set());
    shown.try_for_each(|subcommand| write_pages(args, subcommand))
}
