//! `leasehold revoke`: takes a lease away from its holder safely.

mod many;

use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::ArgGroup;
use clap::builder::NonEmptyStringValueParser;
use leasehold_access::Pattern;
use leasehold_types::{FencingToken, command_line};
use serde::Serialize;
use tokio::time::timeout;

use crate::common::Common;
use crate::exit::{Exit, Failure, LEASE_LOST};
use crate::output::{Show, format_duration, ms, say};
use crate::token::parse_token;

/// A holder that has not released its lease after this long is worth a line of progress.
const PROGRESS_AFTER: Duration = Duration::from_secs(1);

/// Take a lease away from its holder safely
///
/// No renewal extends the lease any more, and its holder is told to stop. The lease ends when the
/// holder releases it, or at its deadline, which is at most one ttl away. So the next holder never
/// overlaps with this one, even if this one is paused or cut off. The command waits for that end.
///
/// `lock` and `elect` stop their program, and the client libraries give a stop notice. So this
/// command also hands a leadership to the next candidate, and restarts a shard. The lock-delay
/// applies as usual. The token of a shared lease covers all its readers, and new readers wait for
/// them.
///
/// Needs the `force` permission. The reason is written to the log of the lease node. Exits with 76
/// if the lease had already ended. An interrupted command does not undo the revocation.
///
/// With --principal or --prefix, it lists all matching leases, asks for a confirmation, and revokes
/// those that it has listed. That also needs the `inspect` permission. It does not end waiting
/// claims, and does not keep a client from acquiring again: remove its access rule first.
///
/// JSON, for each lease: resource, token, ended, ends_in_ms (null if the lease has ended).
#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("many").multiple(true).conflicts_with_all(["name", "token"]))]
#[command(after_long_help = "\
Examples:
  leasehold get services/api
  leasehold revoke services/api --token 1873123 --reason \"moving the leader off host w7\"
  leasehold revoke orders --token 1873125 --reason \"shard 3 hangs\" --no-wait
  leasehold revoke --principal cn:worker --reason \"stolen certificate\"
  leasehold revoke --prefix apps/billing/ --reason \"the team has left\" --yes")]
pub(crate) struct RevokeArgs {
    /// Name of the resource
    #[arg(required_unless_present = "many")]
    name: Option<String>,
    /// The token of the lease, as `get` shows it
    #[arg(long, value_parser = parse_token, allow_negative_numbers = true)]
    #[arg(required_unless_present = "many")]
    token: Option<FencingToken>,
    /// Revoke the leases of this owner, such as cn:worker; a final * matches any suffix
    #[arg(long, value_name = "NAME", value_parser = Pattern::new, group = "many")]
    principal: Option<Pattern>,
    /// Revoke the leases of the resources whose names start with this
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), group = "many")]
    prefix: Option<String>,
    /// Do not ask for a confirmation
    #[arg(long, requires = "many")]
    yes: bool,
    /// Why the lease is revoked
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Exit as soon as the lease is revoked, while its holder may still be working
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Serialize)]
struct RevokeOutput<'a> {
    resource: &'a str,
    token: u64,
    ended: bool,
    ends_in_ms: Option<u64>,
}

impl Show for RevokeOutput<'_> {
    fn text(&self) -> String {
        match self.ends_in_ms.map(Duration::from_millis).map(format_duration) {
            Some(left) => format!("revoked; the lease has {left} left"),
            None => "revoked; the lease has ended".to_owned(),
        }
    }
}

pub(crate) async fn run(common: &Common, args: &RevokeArgs) -> Result<Exit, Failure> {
    let Some((name, token)) = args.name.as_ref().zip(args.token) else {
        return many::run(common, args).await;
    };
    let admin = common.cluster_admin()?;
    let answer = admin.revoke(name, token, &args.reason).await;
    let mut ends_in = answer.map_err(|error| match error.reason_and_exit_code().1 {
        LEASE_LOST => Failure {
            message: format!(
                "no live lease has token {token}, so there is nothing to revoke; `{}` shows the \
                 current holder",
                command_line("get", &[name], "")
            ),
            ..error.into()
        },
        _ => error.into(),
    })?;
    if let Some(left) = ends_in.take_if(|_| !args.no_wait) {
        common.is_under_way.store(true, Ordering::Relaxed);
        let mut end = Box::pin(admin.await_end(name, token));
        let ended = match timeout(PROGRESS_AFTER, &mut end).await {
            Ok(ended) => ended,
            Err(_) => {
                let left = format_duration(left.saturating_sub(PROGRESS_AFTER));
                say(&format!(
                    "leasehold: revoked; waiting until the holder releases {name}, or its lease \
                     ends in {left}"
                ));
                end.await
            }
        };
        ended.map_err(Failure::from).map_err(|failure| Failure {
            message: format!("the lease is revoked, but may not have ended yet: {failure}"),
            ..failure
        })?;
    }
    let (ended, ends_in_ms) = (ends_in.is_none(), ends_in.map(ms));
    let revoked = RevokeOutput { resource: name, token: token.get(), ended, ends_in_ms };
    common.output.show(&revoked).map(|()| Exit::Done)
}
