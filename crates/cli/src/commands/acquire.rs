//! `leasehold acquire`: takes a lease that the calling script renews itself.

use std::time::Duration;

use leasehold_client::internal::{Moment, valid_until_from_response};
use leasehold_client::{Client, Error, LeaseGuard, LostReason};
use leasehold_clock::{Clock, MachineClock};
use leasehold_types::LeaseKind;
use serde::Serialize;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::claim::{ClaimArgs, ClaimResult, KindArgs, await_release, interrupted};
use crate::common::Common;
use crate::exit::{Exit, Failure, OTHER};
use crate::output::{Format, Show, format_duration, ms, say};
use crate::signals::{self, Signals};

/// Acquire a lease and print its token
///
/// The lease is not renewed automatically: it ends after its ttl unless you run `renew`. To hold a
/// lease for as long as a program runs, use `lock`.
///
/// All shared leases of a resource have the same token. So `renew` and `release` need the request
/// id of a shared lease.
///
/// Text: the token alone. JSON: resource, token, kind, slot, fenced_as (the name to send to
/// stores), request_id, ttl_ms, valid_for_ms, cluster_id, and the proof of the grant.
/// Exits with 75 if another client still holds the resource after --wait.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  token=$(leasehold acquire jobs/nightly --ttl 60s)
  leasehold acquire jobs/nightly --ttl 60s --wait 10m || echo \"no: $?\"
  leasehold --output json acquire jobs/nightly
  id=$(leasehold --output json acquire data/index --shared | jq -r .request_id)
  leasehold --output json acquire api/calls --slots 5")]
pub(crate) struct AcquireArgs {
    #[command(flatten)]
    claim: ClaimArgs,
    #[command(flatten)]
    kind: KindArgs,
}

#[derive(Clone, Debug, Serialize)]
struct LeaseLine {
    resource: String,
    token: u64,
    kind: &'static str,
    slot: Option<u32>,
    fenced_as: String,
    request_id: String,
    ttl_ms: u64,
    valid_for_ms: u64,
    cluster_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    proof: Option<String>,
}

impl Show for LeaseLine {
    fn text(&self) -> String {
        self.token.to_string()
    }
}

pub(crate) async fn run(common: &Common, args: &AcquireArgs) -> Result<Exit, Failure> {
    let mut signals = signals::catch_termination()?;
    let client = common.client()?;
    let terms = args.kind.claim_options();
    let lease = match args.claim.claim(common, &client, terms, &mut signals).await? {
        ClaimResult::Held(lease) => lease,
        ClaimResult::Interrupted(exit) => return Ok(exit),
    };
    let bound = match args.claim.wait.is_zero() {
        true => lease.bound(),
        false => tokio::select! {
            biased;
            bound = renew_if_aged(&client, &lease) => bound?,
            signal = signals.next_stop() => {
                drop(lease);
                return Ok(interrupted(signal).await);
            }
        },
    };
    let line = LeaseLine {
        resource: lease.resource().to_owned(),
        token: lease.token().get(),
        kind: lease.kind().name(),
        slot: lease.slot(),
        fenced_as: lease.fenced_as().to_owned(),
        request_id: lease.request_id().to_string(),
        ttl_ms: ms(lease.ttl()),
        valid_for_ms: ms(bound.remaining(&MachineClock.read())),
        cluster_id: lease.cluster_id().to_owned(),
        proof: lease.proof().map(|proof| proof.to_string()),
    };
    if let Err(unwritable) = print(common, line.clone(), &mut signals).await {
        let unwritable = Failure { is_silent: false, ..unwritable };
        // Release the lease here, because its token was not printed and nobody else can release it.
        return Err(match await_release(lease.release(), common.timeout).await {
            Ok(()) => unwritable,
            Err(why) => Failure {
                message: format!("{unwritable}; the lease could not be released: {why}"),
                ..unwritable
            },
        });
    }
    let LeaseLine { request_id, fenced_as, .. } = line;
    match lease.kind() {
        _ if common.output == Format::Json => {}
        LeaseKind::Exclusive => {}
        LeaseKind::Shared => {
            say(&format!("leasehold: renew and release with --request-id {request_id}"))
        }
        LeaseKind::Slot { .. } => {
            say(&format!("leasehold: the slot is {fenced_as}; use this name in stores"))
        }
    }
    lease.detach();
    Ok(Exit::Done)
}

/// Renews a lease that used up part of its ttl (at most half) while queued, because the script
/// expects the full ttl. Returns the lease's deadline.
async fn renew_if_aged(client: &Client, lease: &LeaseGuard) -> Result<Moment, Error> {
    let now = MachineClock.read();
    if lease.bound().remaining(&now) >= lease.ttl() * 99 / 100 {
        return Ok(lease.bound());
    }
    let renewed = client.renew(&[], &[lease.request_id()]).await?.remove(0)?;
    if renewed.is_revoked {
        return Err(Error::Lost(LostReason::Revoked.into()));
    }
    Ok(valid_until_from_response(now, Duration::from_millis(renewed.valid_for_ms)))
}

/// Prints the lease on another thread, because a full pipe blocks the write.
async fn print(common: &Common, line: LeaseLine, signals: &mut Signals) -> Result<(), Failure> {
    let (format, (result, printed)) = (common.output, oneshot::channel());
    std::thread::Builder::new().spawn(move || result.send(format.show(&line)))?;
    let why = tokio::select! {
        biased;
        printed = printed => return printed.map_err(Failure::from_error)?,
        signal = signals.next() => format!("{} interrupted the write", signals::name(signal)),
        () = sleep(common.timeout) => {
            format!("the write was blocked for {}", format_duration(common.timeout))
        }
    };
    Err(Failure::new(
        OTHER,
        "OUTPUT_FAILED",
        format!("stdout: the token was not printed, because {why}"),
    ))
}
