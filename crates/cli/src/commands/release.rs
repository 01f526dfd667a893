//! `leasehold release`: ends a lease.

use serde::Serialize;

use super::lease_key::{LeaseArgs, LeaseKey};
use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::output::Show;

/// Release a lease
///
/// Ends only the lease with this token, never a newer one on the same resource.
///
/// Text: "released", or "was not held" if the lease had already ended. Both exit with 0.
/// JSON: resource, token, was_held, revision.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold release jobs/nightly --token \"$token\"
  export LEASEHOLD_TOKEN=$(leasehold acquire jobs/nightly)
  leasehold release jobs/nightly
  leasehold release data/index --request-id \"$id\" --work-stopped")]
pub(crate) struct ReleaseArgs {
    #[command(flatten)]
    lease: LeaseArgs,
    /// Confirm that the work under the lease has stopped, which skips the lock-delay
    #[arg(long)]
    work_stopped: bool,
}

#[derive(Debug, Serialize)]
struct Release<'a> {
    resource: &'a str,
    token: Option<u64>,
    was_held: bool,
    revision: u64,
}

impl Show for Release<'_> {
    fn text(&self) -> String {
        if self.was_held { "released" } else { "was not held" }.to_owned()
    }
}

pub(crate) async fn run(common: &Common, args: &ReleaseArgs) -> Result<Exit, Failure> {
    let (resource, key) = (&args.lease.name, args.lease.key());
    let client = common.client()?;
    let (token, was_held, revision) = match key {
        LeaseKey::Token(token) => {
            let answer = client.release_with(resource, token, args.work_stopped).await?;
            (Some(token), answer.was_held, answer.revision)
        }
        LeaseKey::Request(request) => {
            // This renewal only checks the resource name. If the lease has ended, the cancel below
            // reports that.
            let _ = key.renew(&client, resource).await?;
            let answer = client.cancel_with(request, args.work_stopped).await?;
            (answer.released_token, answer.was_live, answer.revision)
        }
    };
    let (token, revision) = (token.map(|token| token.get()), revision.0);
    common.output.show(&Release { resource, token, was_held, revision }).map(|()| Exit::Done)
}
