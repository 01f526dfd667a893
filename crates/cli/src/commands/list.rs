//! `leasehold list`: lists the resources that are held.

use super::get::{HEADER, OwnedClaim, Resource};
use crate::common::Common;
use crate::exit::{Exit, Failure};

/// List the resources that are held
///
/// Prints one line per resource, sorted by name, with the columns of `get` for its oldest lease.
/// Resources in lock-delay are listed too, and so are free ones with disconnected waiters.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold list
  leasehold list jobs/ | cut -f1,3
  leasehold list --principal cn:worker
  leasehold --output json list jobs/")]
pub(crate) struct ListArgs {
    /// Only names that start with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Print one line for each lease, waiting claim and lock-delay of this owner, such as cn:worker
    /// or anonymous; needs the `force` permission
    #[arg(long, value_name = "NAME", value_parser = leasehold_access::Principal::new)]
    principal: Option<leasehold_access::Principal>,
}

pub(crate) async fn run(common: &Common, args: &ListArgs) -> Result<Exit, Failure> {
    let principal = args.principal.as_ref().map_or("", |it| it.as_str());
    let listing = common.client()?.list_of(&args.prefix, principal).await?;
    let (all, output) = (listing.resources.iter(), common.output);
    match args.principal {
        Some(_) => output.show_table(HEADER, &Vec::from_iter(all.map(OwnedClaim::from)))?,
        None => output.show_table(HEADER, &Vec::from_iter(all.map(Resource::from)))?,
    }
    Ok(Exit::Done)
}
