//! `leasehold renew`: extends a lease.

use std::time::Duration;

use leasehold_client::Error;
use leasehold_types::{ClaimState, Fault, resource_of_slot};
use serde::Serialize;

use super::lease_key::{LeaseArgs, LeaseKey};
use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::output::{Show, format_duration};

/// Renew a lease, so that it lasts for its full ttl from now
///
/// Text: no output. JSON: resource, token, holder, ttl_ms, valid_for_ms.
/// Exits with 76 if the lease has ended or is revoked: stop acting under its token.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold renew jobs/nightly --token \"$token\"
  leasehold renew jobs/nightly --token \"$token\" || exit 76
  leasehold renew data/index --request-id \"$id\"")]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    lease: LeaseArgs,
}

#[derive(Debug, Serialize)]
struct Renewal {
    resource: String,
    token: u64,
    holder: String,
    ttl_ms: u64,
    valid_for_ms: u64,
}

impl Show for Renewal {
    fn text(&self) -> String {
        String::new()
    }
}

pub(crate) async fn run(common: &Common, args: &RenewArgs) -> Result<Exit, Failure> {
    let (name, key) = (&args.lease.name, args.lease.key());
    if let Some(whole) = resource_of_slot(name) {
        return Err(Failure::usage(format!("{name} is a slot; specify its resource, {whole}")));
    }
    let client = common.client()?;
    // A renewal request has no field for the resource, so check here that the token belongs to it.
    // The check stays valid, because a token never moves to another resource.
    if let LeaseKey::Token(token) = key
        && let Some(status) = ignore_cluster_conflict(client.get(name).await)?
    {
        let shows_all = status.holder_count <= status.other_leases.len() as u64 + 1;
        let mut leases =
            status.lease.iter().chain(status.other_leases.iter().map(|other| &other.lease));
        if shows_all && !leases.any(|lease| lease.state == ClaimState::Held { token }) {
            return Err(Failure::lease_lost(format!(
                "token {token} does not hold {name}: its lease has ended, or the token is for \
                 another resource"
            )));
        }
    }
    let claim = key.renew(&client, name).await??;
    let ClaimState::Held { token } = claim.state else {
        return Err(Failure::other(format!(
            "this claim does not hold {name}: it is still waiting in the queue"
        )));
    };
    if claim.is_revoked {
        let left = format_duration(Duration::from_millis(claim.valid_for_ms));
        return Err(Failure::lease_lost(format!(
            "the lease on {name} was not renewed, because it was revoked; it ends in {left}, so \
             stop the work and release it"
        )));
    }
    let renewal = Renewal {
        resource: claim.resource.to_string(),
        token: token.get(),
        holder: claim.holder.to_string(),
        ttl_ms: claim.ttl.as_ms(),
        valid_for_ms: claim.valid_for_ms,
    };
    common.output.show(&renewal).map(|()| Exit::Done)
}

/// Ignores a read that failed because the endpoints belong to two clusters. The renewal can still
/// proceed, because its response also names the resource.
fn ignore_cluster_conflict<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(Error::Fault(Fault::OtherCluster { .. })) => Ok(None),
        read => read.map(Some),
    }
}
