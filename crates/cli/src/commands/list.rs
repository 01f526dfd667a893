//! `leasehold list`: lists the resources that are held.

use super::get::Resource;
use crate::common::Common;
use crate::exit::{Exit, Failure};

/// List the resources that are held
///
/// Prints one line per resource, sorted by name, with the columns of `get` for its oldest lease.
/// Resources in lock-delay are listed, too.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold list
  leasehold list jobs/ | cut -f1,3
  leasehold --output json list jobs/")]
pub(crate) struct ListArgs {
    /// Only names that start with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
}

pub(crate) async fn run(common: &Common, args: &ListArgs) -> Result<Exit, Failure> {
    let listing = common.client()?.list(&args.prefix).await?;
    for status in listing.resources {
        common.output.show(&Resource::from(&status))?;
    }
    Ok(Exit::Done)
}
