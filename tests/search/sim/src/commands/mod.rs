//! The subcommands, one file each, with their arguments and help.

pub(crate) mod damage;
pub(crate) mod load;
pub(crate) mod meta;
pub(crate) mod mutations;
pub(crate) mod run;
mod seeds;
mod stats;
pub(crate) mod sweep;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Prints the log of the nodes, if there is a filter.
fn print_log(filter: Option<&Targets>) {
    if let Some(filter) = filter {
        let lines = tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE);
        lines.without_time().with_ansi(false).finish().with(filter.clone()).init();
    }
}
