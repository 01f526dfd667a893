//! `leasehold demo`: shows with real processes what fencing tokens are for.

use crate::common::Common;
use crate::dev::demo::scenario;
use crate::exit::{Exit, Failure, OTHER};

/// Show what a late write does to a plain file, and to the fenced store
///
/// Starts three lease nodes and a store. A client is paused until its lease has expired, and
/// another client takes over. The leader is killed. Then the first client wakes up and writes.
/// Exits with 0 only if every step was observed. Takes a few seconds, and deletes its files
/// afterwards.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold demo
  leasehold demo --ui
  NO_COLOR=1 leasehold demo
  leasehold --output json demo")]
pub(crate) struct DemoArgs {
    /// Also show the demo in the web UI: start when a browser opens it, and serve it until Ctrl-C
    #[arg(long)]
    ui: bool,
}

pub(crate) async fn run(common: &Common, args: &DemoArgs) -> Result<Exit, Failure> {
    let played = scenario::play(common.output, args.ui).await;
    // Every failure means that a step was not observed, so the exit code is always 1.
    played.map(|()| Exit::Done).map_err(|failure| Failure { code: OTHER, ..failure })
}
