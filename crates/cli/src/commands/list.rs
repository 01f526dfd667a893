//! `leasehold list`: lists the resources that are held.

use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use leasehold_access::Pattern;
use leasehold_client::internal::page_of_resources;
use tokio::task::spawn_blocking;

use super::get::{HEADER, OwnedClaim, Resource};
use crate::common::Common;
use crate::exit::{Exit, Failure};

/// List the resources that are held
///
/// Prints one line per resource, sorted by name, with the columns of `get` for its oldest lease.
/// Resources in lock-delay are listed too, and so are free ones with disconnected waiters.
///
/// Lines are printed as they arrive. If the exit code is not 0, the list is incomplete.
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
    /// or anonymous; a final * matches any suffix. Needs the `force` permission
    #[arg(long, value_name = "NAME", value_parser = Pattern::new)]
    principal: Option<Pattern>,
}

pub(crate) async fn run(common: &Common, args: &ListArgs) -> Result<Exit, Failure> {
    let principal = args.principal.as_ref().map_or("", |it| it.as_str());
    let (client, output) = (common.client()?, common.output);
    let (mut page_token, mut has_printed) = (String::new(), false);
    let mut page = page_of_resources(&client, &args.prefix, principal, &mut page_token).await?;
    common.is_under_way.store(true, Ordering::Relaxed);
    loop {
        let (is_last, lists_claims) = (page_token.is_empty(), args.principal.is_some());
        // A terminal gets a table for each page, and a lone header only if the list is empty.
        let is_shown = !page.resources.is_empty() || is_last && !has_printed;
        has_printed |= is_shown;
        // Another thread prints the page, so that this one can read the next page meanwhile.
        let printing = spawn_blocking(move || {
            let all = page.resources.iter();
            match (is_shown, lists_claims) {
                (false, _) => Ok(()),
                (_, true) => output.show_table(HEADER, all.map(OwnedClaim::from)),
                (_, false) => output.show_table(HEADER, all.map(Resource::from)),
            }
        });
        let printed = async { printing.await.map_err(Failure::from_error)? };
        if is_last {
            return printed.await.map(|()| Exit::Done);
        }
        // A failed read is reported only after the page before it is printed.
        let next = page_of_resources(&client, &args.prefix, principal, &mut page_token).map(Ok);
        page = tokio::try_join!(printed, next)?.1?;
    }
}
