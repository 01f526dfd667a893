//! `leasehold force-release`: ends the lease of another client.

use leasehold_api::pb::admin::v1::ForceReleaseRequest;
use leasehold_client::Error;
use leasehold_types::{FencingToken, Standing};
use serde::Serialize;

use crate::common::Common;
use crate::connect::token;
use crate::exit::{Exit, Failure, LEASE_LOST};
use crate::members::{ask_leader, endpoints};
use crate::output::Show;

/// End the lease of another client
///
/// The client may still be at work until it learns of the end. Stores that check tokens refuse its
/// late writes. All other systems are not protected, so stop the client first if you can.
///
/// The lock-delay of the lease applies, unless you pass --work-stopped. The token of a shared lease
/// ends all shared leases of the resource.
///
/// Needs the right "force". The reason stands in the log of the lease node.
/// Exits with 76 if the lease has ended before.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold get jobs/nightly
  leasehold force-release jobs/nightly --token 1873123 --reason \"host w7 is gone, ticket 4711\"")]
pub(crate) struct ForceReleaseArgs {
    /// Name of the resource
    name: String,
    /// The token of the lease, as `get` shows it
    #[arg(long, allow_negative_numbers = true)]
    token: u64,
    /// Why the lease is ended
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Say that the work has stopped for sure: there is no lock-delay, and one that has begun ends
    #[arg(long)]
    work_stopped: bool,
}

#[derive(Debug, Serialize)]
struct Released<'a> {
    resource: &'a str,
    token: u64,
    revision: u64,
}

impl Show for Released<'_> {
    fn text(&self) -> String {
        "released".to_owned()
    }
}

pub(crate) async fn run(common: &Common, args: &ForceReleaseArgs) -> Result<Exit, Failure> {
    let token = token(args.token)?;
    if args.work_stopped {
        refuse_if_readers_hold(common, &args.name, token).await?;
    }
    let request = ForceReleaseRequest {
        resource: args.name.clone(),
        token: token.get(),
        reason: args.reason.clone(),
        work_stopped: args.work_stopped,
    };
    let endpoints = endpoints(common).await?;
    let answer = ask_leader(&endpoints, common.timeout, async |mut admin| {
        admin.force_release(request.clone()).await
    });
    let answer = answer.await.map_err(|failure| match failure.code {
        LEASE_LOST if !args.work_stopped => Failure {
            message: format!(
                "no live lease has token {token}; if it has left a lock-delay, --work-stopped ends that"
            ),
            ..failure
        },
        _ => failure,
    })?;
    let released = Released { resource: &args.name, token: token.get(), revision: answer.revision };
    common.output.show(&released).map(|()| Exit::Done)
}

/// The lock-delay of a dead reader has the token of the live readers. They would end, too, and
/// without their lock-delays.
async fn refuse_if_readers_hold(
    common: &Common,
    name: &str,
    token: FencingToken,
) -> Result<(), Failure> {
    let status = match common.client()?.get(name).await {
        // The right to force is enough for the release itself.
        Err(Error::Denied(_)) => return Ok(()),
        status => status?,
    };
    let is_held = status.lease.is_some_and(|lease| lease.standing == Standing::Held { token });
    if is_held && status.lock_delays.iter().any(|lease| lease.token == token) {
        return Err(Failure::other(format!(
            "token {token} belongs to a lock-delay, but also to readers that still hold {name}; repeat this command after they \
             have ended, or end them first without --work-stopped"
        )));
    }
    Ok(())
}
