//! `leasehold force-release`: ends the lease of another client.

use leasehold_types::FencingToken;
use serde::Serialize;

use crate::common::Common;
use crate::exit::{Exit, Failure, LEASE_LOST};
use crate::output::Show;
use crate::token::parse_token;

/// End the lease of a dead client immediately
///
/// Prefer `leasehold revoke`, which is safe. After a forced release, a client that is only paused
/// or cut off still relies on its lease while the next client holds the resource. Stores that check
/// tokens refuse its late writes, but other systems are not protected.
///
/// The lock-delay of the lease applies, unless you pass --work-stopped. The token of a shared lease
/// ends all shared leases of the resource.
///
/// Needs the `force` permission. The reason is written to the log of the lease node. Exits with 76
/// if the lease has already ended.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold get jobs/nightly
  leasehold force-release jobs/nightly --token 1873123 --reason \"host w7 is gone, ticket 4711\"")]
pub(crate) struct ForceReleaseArgs {
    /// Name of the resource
    name: String,
    /// The token of the lease, as `get` shows it
    #[arg(long, value_parser = parse_token, allow_negative_numbers = true)]
    token: FencingToken,
    /// Why the lease is ended
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Confirm that the holder's work has stopped: skips the lock-delay, or ends one that has begun
    #[arg(long)]
    work_stopped: bool,
}

#[derive(Debug, Serialize)]
struct ForceReleaseOutput<'a> {
    resource: &'a str,
    token: u64,
    revision: u64,
}

impl Show for ForceReleaseOutput<'_> {
    fn text(&self) -> String {
        "released".to_owned()
    }
}

pub(crate) async fn run(common: &Common, args: &ForceReleaseArgs) -> Result<Exit, Failure> {
    let (token, admin) = (args.token, common.cluster_admin()?);
    let answer = admin.force_release(&args.name, token, &args.reason, args.work_stopped).await;
    let revision = answer.map_err(|error| match error.reason_and_exit_code().1 {
        LEASE_LOST if !args.work_stopped => Failure {
            message: format!(
                "no live lease has token {token}; to end a remaining lock-delay, pass \
                 --work-stopped"
            ),
            ..error.into()
        },
        _ => error.into(),
    })?;
    let released =
        ForceReleaseOutput { resource: &args.name, token: token.get(), revision: revision.0 };
    common.output.show(&released).map(|()| Exit::Done)
}
