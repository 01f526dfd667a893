//! [`SqlFence`]: the part of the SQL fence that does not depend on a database driver.

use std::sync::Arc;
use std::time::Duration;

use leasehold_types::{AccessRefusal, ClaimState, LeaseKind, ResourceName};

use crate::error::{Error, Loss};
use crate::lease::handles::client::Client;
use crate::lease::handles::guard::{LeaseGuard, LossReporter};
use crate::lease::handles::unary::Listing;
use crate::lease::session::held::HeldLease;
use crate::sql::json::{Quoted, parse_strings};
use crate::sql::rejection::Rejection;

/// The longest listing for a prune. The application's transaction is idle meanwhile.
const LISTING_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// One fence of a PostgreSQL transaction, for one or several leases.
///
/// A driver runs [`FENCE`](Self::FENCE) with [`argument`](Self::argument), and passes an error to
/// [`on_error`](Self::on_error). If the result has [`prefixes`](Self::prefixes), it runs
/// [`PRUNE`](Self::PRUNE) with their [`list`](Self::list). Then it checks the leases again. If any
/// step fails, it runs [`ABORT`](Self::ABORT).
#[derive(Clone, Debug)]
pub struct SqlFence {
    /// Sorted by name, so that all transactions lock the marks in the same order.
    leases: Vec<(Arc<HeldLease>, LossReporter)>,
    client: Client,
}

/// What an error of [`SqlFence::FENCE`] means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SqlFailure {
    /// The database has rejected the token of this resource, and its lease is now lost.
    Lost(ResourceName, Loss),
    /// The database lacks the fence. [`SqlFence::NOT_INSTALLED`] is the text for that.
    NotInstalled,
    /// The application must get the driver's error unchanged.
    Other,
}

impl SqlFence {
    /// The statement that fences. Each statement has one text parameter and one text result.
    pub const FENCE: &str = "select coalesce(leasehold.fence_leases($1), '[]') as leasehold";
    /// The statement that schedules a prune.
    pub const PRUNE: &str = "select cast(leasehold.prune_at_commit(request ->> 'prefix', \
        request ->> 'held') as text) as leasehold from cast(cast($1 as text) as jsonb) as request";
    /// The statement that always fails, so that the transaction cannot commit.
    pub const ABORT: &str = "select leasehold.abort_transaction($1) as leasehold";
    /// The argument of [`ABORT`](Self::ABORT), for the database's log.
    pub const ABORT_REASON: &str = "the library's fence has failed";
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

    /// Checks the leases again. A holder that is valid while it has the mark locked is the current
    /// holder, even if the database has lost marks.
    pub(crate) fn check(&self) -> Result<(), Loss> {
        self.leases.iter().try_for_each(|(lease, _)| lease.check().map(drop))
    }

    /// The argument of [`FENCE`](Self::FENCE). `has_begun` says that the driver proves the
    /// connection to be in a transaction, so that the database need not check it.
    pub fn argument(&self, has_begun: bool) -> String {
        let items = self.leases.iter().map(|(lease, _)| {
            let is_shared = lease.kind == LeaseKind::Shared;
            // Readers can have the same token, so the token does not identify their holder.
            let client = match is_shared {
                true => format!(r#","client":"{:032x}""#, self.client.id()),
                false => String::new(),
            };
            format!(
                r#"{{"resource":{},"token":{},"ttl_ms":{},"is_shared":{is_shared},"has_begun":{has_begun}{client}}}"#,
                Quoted(lease.fenced_as.as_str()),
                lease.token,
                lease.ttl.as_millis(),
            )
        });
        format!("[{}]", Vec::from_iter(items).join(","))
    }

    /// Interprets an error of [`FENCE`](Self::FENCE), whose `text` includes its causes. If the
    /// database has rejected a token, marks that lease as lost and stops its renewals.
    pub fn on_error(&self, sqlstate: Option<&str>, text: &str) -> SqlFailure {
        let rejections = Rejection::find_all(text);
        for Rejection { token, reason } in &rejections {
            let found = self.leases.iter().find(|(lease, _)| lease.token.get() == *token);
            if let Some((lease, reporter)) = found {
                reporter.report_refusal(*reason);
                return SqlFailure::Lost(lease.fenced_as.clone(), (*reason).into());
            }
        }
        match sqlstate {
            Some("42883" | "3F000") => SqlFailure::NotInstalled,
            // An older schema writes no tags.
            Some("LH001" | "LH003") if rejections.is_empty() => SqlFailure::NotInstalled,
            _ => SqlFailure::Other,
        }
    }

    /// Parses the result of [`FENCE`](Self::FENCE). A prune is due unless the list is empty. `None`
    /// if the text cannot be that result.
    pub fn prefixes(result: &str) -> Option<Vec<String>> {
        parse_strings(result)
    }

    /// Lists the live leases under the first of the `prefixes` that this client may inspect, and
    /// returns the argument of [`PRUNE`](Self::PRUNE). After a failure, logs a warning and returns
    /// `None`, because the fence has succeeded. Cancel safe.
    pub async fn list(&self, prefixes: Vec<String>) -> Option<String> {
        let quarters = self.leases.iter().map(|(lease, _)| lease.ttl / 4);
        let timeout = quarters.fold(LISTING_TIMEOUT_MAX, Duration::min);
        let runtime = &self.client.config().runtime;
        let deadline = runtime.now() + timeout;
        let mut prefixes = prefixes.into_iter().peekable();
        while let Some(prefix) = prefixes.next() {
            let cause = match runtime.timeout_at(deadline, self.client.list(&prefix)).await {
                Some(Ok(listing)) => return Some(prune_argument(&prefix, &listing)),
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

/// `held` has the oldest token of each held resource.
fn prune_argument(prefix: &str, listing: &Listing) -> String {
    let members = listing.resources.iter().filter_map(|status| {
        let ClaimState::Held { token } = status.lease.as_ref()?.state else { return None };
        Some(format!("{}:{token}", Quoted(status.resource.as_str())))
    });
    let held = Vec::from_iter(members).join(",");
    format!(r#"{{"prefix":{},"held":{{{held}}}}}"#, Quoted(prefix))
}
