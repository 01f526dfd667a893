//! [`SqlFence`]: the part of the SQL fence that does not depend on a database driver.

use std::sync::Arc;
use std::time::Duration;

use leasehold_types::{AccessRefusal, ClaimState, LeaseKind};

use crate::error::{Error, Loss, LostReason};
use crate::lease::handles::client::Client;
use crate::lease::handles::guard::{LeaseGuard, LossReporter};
use crate::lease::handles::unary::Listing;
use crate::lease::session::held::HeldLease;
use crate::sql::json::{Quoted, parse_strings};

/// The longest listing for a prune. The application's transaction is idle meanwhile.
const LISTING_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// One fence of a PostgreSQL transaction, for one or several leases.
///
/// A driver runs [`FENCE`](Self::FENCE) with [`argument`](Self::argument). It passes an error to
/// [`on_error`](Self::on_error), and a result other than null to [`list`](Self::list).
#[derive(Clone, Debug)]
pub struct SqlFence {
    /// Sorted by name, so that all transactions lock the marks in the same order.
    leases: Vec<(Arc<HeldLease>, LossReporter)>,
    client: Client,
}

/// What an error of [`SqlFence::FENCE`] means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SqlFailure {
    /// The database has refused a token, and its lease is now lost.
    Lost(Loss),
    /// The database lacks the fence. [`SqlFence::NOT_INSTALLED`] is the text for that.
    NotInstalled,
    /// The application must get the driver's error unchanged.
    Other,
}

/// The arguments of [`SqlFence::PRUNE`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SqlPrune {
    /// The prefix that was listed.
    pub prefix: String,
    /// A JSON object with the oldest token of each held resource.
    pub live: String,
}

impl SqlFence {
    /// The statement that fences. Its argument is text, and its result is text or null.
    pub const FENCE: &str = "select leasehold.fence_leases($1)";
    /// The statement that schedules a prune. Both arguments are text.
    pub const PRUNE: &str = "select leasehold.prune_at_commit($1, $2)";
    /// The message for [`SqlFailure::NotInstalled`].
    pub const NOT_INSTALLED: &str = "the database has no fence, or an older one than this library \
        needs; run `leasehold data install-sql URL`";

    /// Checks the leases, which must belong to one client.
    ///
    /// # Errors
    /// The [`Loss`] of the first lease that is lost or released.
    ///
    /// # Panics
    /// If there is no lease.
    pub fn new<'a>(guards: impl IntoIterator<Item = &'a LeaseGuard>) -> Result<Self, Loss> {
        let mut guards = Vec::from_iter(guards);
        guards.sort_by_key(|guard| guard.fenced_as());
        guards.iter().try_for_each(|guard| guard.check().map(drop))?;
        let client = guards.first().expect("a set has at least one lease").client().clone();
        let leases = guards.iter().map(|it| (Arc::clone(it.lease()), it.loss_reporter()));
        Ok(Self { leases: leases.collect(), client })
    }

    /// The argument of [`FENCE`](Self::FENCE). `has_begun` says that the driver proves the
    /// connection to be in a transaction, so that the database need not check it.
    pub fn argument(&self, has_begun: bool) -> String {
        let items = self.leases.iter().map(|(lease, _)| {
            format!(
                r#"{{"resource":{},"token":{},"ttl_ms":{},"is_shared":{},"has_begun":{has_begun}}}"#,
                Quoted(lease.fenced_as.as_str()),
                lease.token,
                lease.ttl.as_millis(),
                lease.kind == LeaseKind::Shared,
            )
        });
        format!("[{}]", Vec::from_iter(items).join(","))
    }

    /// Interprets an error of [`FENCE`](Self::FENCE). If the database has refused a token, marks
    /// that lease as lost and stops its renewals. A driver may have added text around `message`.
    pub fn on_error(&self, sqlstate: &str, message: &str) -> SqlFailure {
        let reason: fn(u64, u64) -> LostReason = match sqlstate {
            "LH001" => |token, mark_token| LostReason::StaleToken {
                token,
                mark_token,
                mark_sequence: 0,
                is_from_database: true,
            },
            "LH003" => {
                |token, floor| LostReason::BelowFloor { token, floor, is_from_database: true }
            }
            "42883" | "3F000" => return SqlFailure::NotInstalled,
            _ => return SqlFailure::Other,
        };
        // The first match counts, because a resource's name can contain such words too.
        let matches = self.leases.iter().filter_map(|(lease, reporter)| {
            let (before, after) = message.split_once(&format!("token {} of ", lease.token))?;
            Some((before.len(), after, lease, reporter))
        });
        let Some((_, after, lease, reporter)) = matches.min_by_key(|found| found.0) else {
            return SqlFailure::Other;
        };
        let after_name = after.strip_prefix(lease.fenced_as.as_str()).unwrap_or(after);
        let mut numbers = after_name.split(|it: char| !it.is_ascii_digit());
        let limit = numbers.find_map(|digits| digits.parse().ok()).unwrap_or_default();
        let reason = reason(lease.token.get(), limit);
        reporter.report_refusal(reason);
        SqlFailure::Lost(reason.into())
    }

    /// Lists the live leases for the prune that is due. `prefixes` is the result of
    /// [`FENCE`](Self::FENCE). After a failure, logs a warning and returns `None`, because the
    /// fence has succeeded. Cancel safe.
    pub async fn list(&self, prefixes: &str) -> Option<SqlPrune> {
        let Some(prefixes) = parse_strings(prefixes) else {
            tracing::warn!("the marks were not pruned: {prefixes:?} is no JSON array of prefixes");
            return None;
        };
        let quarters = self.leases.iter().map(|(lease, _)| lease.ttl / 4);
        let timeout = quarters.fold(LISTING_TIMEOUT_MAX, Duration::min);
        let runtime = &self.client.config().runtime;
        let deadline = runtime.now() + timeout;
        let mut prefixes = prefixes.into_iter().peekable();
        while let Some(prefix) = prefixes.next() {
            let cause = match runtime.timeout_at(deadline, self.client.list(&prefix)).await {
                Some(Ok(listing)) => return Some(SqlPrune { prefix, live: live_tokens(&listing) }),
                Some(Err(Error::Denied(denial @ AccessRefusal::NotAllowed { .. }))) => {
                    if prefixes.peek().is_some() {
                        continue;
                    }
                    format!("the client needs the permission `inspect`: {denial}")
                }
                Some(Err(error)) => error.to_string(),
                None => format!("the cluster did not list the leases within {timeout:?}"),
            };
            tracing::warn!("the marks of {prefix:?} were not pruned: {cause}");
            break;
        }
        None
    }
}

fn live_tokens(listing: &Listing) -> String {
    let members = listing.resources.iter().filter_map(|status| {
        let ClaimState::Held { token } = status.lease.as_ref()?.state else { return None };
        Some(format!("{}:{token}", Quoted(status.resource.as_str())))
    });
    format!("{{{}}}", Vec::from_iter(members).join(","))
}
