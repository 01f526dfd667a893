//! Revokes all leases of a principal or under a prefix.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use leasehold_access::check_typed_prefix;
use leasehold_admin::Admin;
use leasehold_client::internal::page_of_resources;
use leasehold_types::{
    ClaimState, FencingToken, check_text, command_line, resource_of_slot, trim_input,
};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use super::{PROGRESS_AFTER, RevokeArgs, RevokeOutput};
use crate::common::Common;
use crate::exit::{Exit, Failure, LEASE_LOST};
use crate::output::{Format, align_columns, as_one_word, format_duration, ms, print_line, say};

const CONCURRENT_CALLS: usize = 32;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

type Lease = (String, FencingToken);

/// The claims that match the options.
#[derive(Default)]
struct Selection {
    leases: BTreeMap<Lease, Holders>,
    waiting: usize,
}

/// The holders of one token.
#[derive(Default)]
struct Holders {
    /// The holder and the principal of each matching lease.
    matching: Vec<(String, String)>,
    /// The number of all readers, if the lease is shared.
    readers: usize,
}

impl Selection {
    async fn read(common: &Common, args: &RevokeArgs) -> Result<Self, Failure> {
        let principal = args.principal.as_ref().map_or("*", |it| it.as_str());
        let (client, prefix) = (common.client()?, args.prefix.as_deref().unwrap_or_default());
        let (mut selection, mut page_token) = (Self::default(), String::new());
        loop {
            for it in
                page_of_resources(&client, prefix, principal, &mut page_token).await?.resources
            {
                selection.waiting += it.queue.len();
                let Some(lease) = it.lease else { continue };
                let ClaimState::Held { token } = lease.state else { continue };
                let holders = selection.leases.entry((it.resource.to_string(), token)).or_default();
                holders.matching.push((lease.holder.to_string(), it.principal.to_string()));
                if lease.kind == leasehold_types::LeaseKind::Shared {
                    holders.readers = it.holder_count as usize;
                }
            }
            if page_token.is_empty() {
                return Ok(selection);
            }
        }
    }

    fn table(&self) -> String {
        let rows = self.leases.iter().flat_map(|((resource, token), holders)| {
            let row = move |rest: String| format!("{}\t{token}\t{rest}", as_one_word(resource));
            let others = holders.readers.saturating_sub(holders.matching.len());
            let others = (others > 0).then(|| format!("({others} more readers)\t(others)"));
            let matching = holders.matching.iter().map(|(holder, principal)| {
                let principal = if principal.is_empty() { "anonymous" } else { principal };
                format!("{}\t{}", as_one_word(holder), as_one_word(principal))
            });
            matching.chain(others).map(row)
        });
        align_columns(["RESOURCE\tTOKEN\tHOLDER\tPRINCIPAL".to_owned()].into_iter().chain(rows))
    }

    fn count(&self) -> usize {
        self.leases.values().map(|it| it.readers.max(it.matching.len())).sum()
    }
}

fn leases(count: usize) -> String {
    format!("{count} lease{}", if count == 1 { "" } else { "s" })
}

async fn confirm(what: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        let advice = "nothing was revoked, because stdin is not a terminal";
        return Err(Failure::usage(format!("{advice}; add --yes to revoke {what}")));
    }
    say(&format!("Revoke {what}? [y/N]"));
    let answer = spawn_blocking(|| io::stdin().lines().next().transpose());
    let answer = answer.await.map_err(Failure::from_error)??.unwrap_or_default();
    match &*trim_input(&answer).to_lowercase() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::other("nothing was revoked")),
    }
}

/// Runs `call` for each lease, and reports the progress. Stops at the first failure.
async fn for_each<'a, T>(
    all: &[&'a Lease],
    state: &str,
    call: impl AsyncFn(&'a Lease) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let mut calls = stream::iter(all).map(|lease| call(lease)).buffered(CONCURRENT_CALLS);
    let (mut results, mut report_at) = (Vec::new(), Instant::now() + PROGRESS_AFTER);
    loop {
        let progress = format!("{} of {} {state}", results.len(), leases(all.len()));
        match timeout_at(report_at, calls.next()).await.ok() {
            Some(Some(Ok(result))) => results.push(result),
            Some(Some(Err(failure))) => {
                let message = format!("at least {progress}; run the command again: {failure}");
                return Err(Failure { message, ..failure });
            }
            Some(None) => return Ok(results),
            None => {
                say(&format!("leasehold: {progress}"));
                report_at += PROGRESS_INTERVAL;
            }
        }
    }
}

/// Returns the time that the lease has left. `None` if it has ended, even before the call.
async fn revoke(admin: &Admin, lease: &Lease, reason: &str) -> Result<Option<Duration>, Failure> {
    match admin.revoke(&lease.0, lease.1, reason).await {
        Err(error) if error.reason_and_exit_code().1 == LEASE_LOST => Ok(None),
        other => Ok(other?),
    }
}

pub(super) async fn run(common: &Common, args: &RevokeArgs) -> Result<Exit, Failure> {
    check_text("reason", &args.reason, 1..=256, "1 to 256 bytes without control characters")?;
    if let Some(prefix) = &args.prefix {
        check_typed_prefix("prefix", prefix)?;
        if let Some(whole) = resource_of_slot(prefix) {
            let advice = command_line("revoke", &[whole], "--token TOKEN");
            return Err(Failure::usage(format!("{prefix} is a slot; revoke it with `{advice}`")));
        }
    }
    let (admin, selection) =
        (common.cluster_admin()?.with_one_client()?, Selection::read(common, args).await?);
    common.is_under_way.store(true, Ordering::Relaxed);
    if selection.leases.is_empty() {
        let waiting = selection.waiting;
        return Err(Failure::lease_lost(format!(
            "no live lease matches, so there is nothing to revoke; {waiting} matching claims wait"
        )));
    }
    let is_json = common.output == Format::Json;
    if !(is_json && args.yes) {
        say(&selection.table());
    }
    if !args.yes {
        confirm(&leases(selection.count())).await?;
    }
    let all = Vec::from_iter(selection.leases.keys());
    let mut left =
        for_each(&all, "are revoked", async |it| revoke(&admin, it, &args.reason).await).await?;
    let longest = left.iter().flatten().max().copied().map(format_duration);
    if let Some(longest) = longest.as_ref().filter(|_| !args.no_wait) {
        let state = format!("have ended; all are revoked, and end within {longest}");
        for_each(&all, &state, async |it| Ok(admin.await_end(&it.0, it.1).await?)).await?;
        left.fill(None);
    }
    let revoked = leases(selection.count());
    match longest.filter(|_| args.no_wait) {
        _ if is_json => common.output.show_lines(all.iter().zip(left).map(|(lease, left)| {
            let (ended, ends_in_ms) = (left.is_none(), left.map(ms));
            RevokeOutput { resource: &lease.0, token: lease.1.get(), ended, ends_in_ms }
        })),
        Some(longest) => print_line(&format!("revoked {revoked}; the last has {longest} left")),
        None => print_line(&format!("revoked {revoked}; all have ended")),
    }?;
    let after = Selection::read(common, args).await?;
    let new = after.leases.keys().filter(|it| !selection.leases.contains_key(it)).count();
    if new + after.waiting > 0 {
        let (new, waiting) = (leases(new), after.waiting);
        say(&format!("leasehold: {new} granted meanwhile and {waiting} waiting claims also match"));
    }
    Ok(Exit::Done)
}
