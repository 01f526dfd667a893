//! S4: no resource is granted while another client may rely on its lease.
//!
//! The check uses the recorded beliefs (intervals in which a client relied on its lease), and the
//! validity that every response promises. This validity starts just before the call was sent, and
//! is shortened by a margin for clock drift. Beliefs and validity must both end before the first
//! proof that the lease has ended.
//!
//! An exception is a lease that its client gave up. The cluster may grant the resource again
//! immediately, so the client must stop relying on the lease before it gives it up.

use std::collections::BTreeMap;

use super::index::IndexedHistory;
use super::lease_times::{LeaseTimes, safe_validity_ns};
use super::record::{Belief, Record, Token};
use super::report::{Property, Violation};

/// Checks that promised validities and beliefs end before their leases do, and that beliefs do not
/// overlap.
pub(crate) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let lease_times = &index.lease_times;
    let mut violations = check_validity_against_reads(index);
    for (token, times) in lease_times {
        check_promise(*token, times, &mut violations);
    }
    let mut by_resource: BTreeMap<&str, Vec<(u64, u64, Token, usize)>> = BTreeMap::new();
    for line in &index.history.lines {
        let Record::Belief(belief) = &line.record else { continue };
        check_belief(index, line.number, belief, &mut violations);
        let until = effective_end(lease_times, belief);
        let beliefs = by_resource.entry(&belief.resource).or_default();
        beliefs.push((belief.from_ns, until, belief.token, line.number));
    }
    for (resource, beliefs) in by_resource {
        check_disjoint(resource, beliefs, &mut violations);
    }
    violations
}

fn violation(lines: &[usize], message: String) -> Violation {
    Violation::new(Property::S4Beliefs, lines, message)
}

fn check_promise(token: Token, times: &LeaseTimes<'_>, violations: &mut Vec<Violation>) {
    let (Some(promised), Some(ended)) = (times.promised, times.ended) else { return };
    let given_up = times.given_up.iter().any(|(_, at)| at.0 <= ended.0);
    if ended.0 < promised.0 && !given_up {
        let message = format!(
            "token {token} was promised for another {} when it had ended already",
            time(promised.0 - ended.0)
        );
        violations.push(violation(&[promised.1, ended.1], message));
    }
}

/// A read shows how long the cluster reserves a lease. No earlier response may have promised more.
/// This finds a wrong promise even if the lease is released or renewed before it matters.
fn check_validity_against_reads(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let lines = &index.history.lines;
    let mut promises: BTreeMap<Token, Vec<(u64, u64, usize)>> = BTreeMap::new();
    for line in lines {
        let (invoked_ns, answered_ns, outcome) = match &line.record {
            Record::Acquire(call) => (call.invoked_ns, call.answered_ns, &call.outcome),
            Record::Renew(call) => (call.invoked_ns, call.answered_ns, &call.outcome),
            _ => continue,
        };
        if let (Some(answered_ns), Some(claim)) = (answered_ns, outcome.ok())
            && let (Some(token), Some(valid_for_ms)) = (claim.token, claim.valid_for_ms)
        {
            let until = invoked_ns.saturating_add(safe_validity_ns(valid_for_ms));
            promises.entry(token).or_default().push((answered_ns, until, line.number));
        }
    }
    let beyond = lines.iter().filter_map(|line| {
        let Record::Get(read) = &line.record else { return None };
        let (seen, answered_ns) = (read.outcome.ok()?, read.answered_ns?);
        let token = seen.token?;
        // Adds 0.2 % for the drift between two clocks.
        let reserved = answered_ns.saturating_add(seen.valid_for_ms?.saturating_mul(1_002_000));
        let earlier = promises.get(&token)?.iter().filter(|promise| promise.0 < read.invoked_ns);
        let (_, until, promise) = earlier.max_by_key(|promise| promise.1)?;
        let excess = until.checked_sub(reserved).filter(|excess| *excess > 0)?;
        let message = format!("token {token} was promised for {} more than was left", time(excess));
        Some(violation(&[*promise, line.number], message))
    });
    beyond.collect()
}

fn check_belief(
    index: &IndexedHistory<'_>,
    line: usize,
    belief: &Belief,
    violations: &mut Vec<Violation>,
) {
    let (token, client) = (belief.token, &belief.client);
    if let Some(grant) = index.grants.get(&token)
        && belief.from_ns < grant.requested_ns
    {
        let message = format!("{client} relied on token {token} before it was requested");
        violations.push(violation(&[line, grant.request_line], message));
    }
    let Some(times) = index.lease_times.get(&token) else { return };
    let said = times.given_up.iter().chain(&times.too_late);
    let own = said.filter(|(by, _)| by == client);
    if let Some((_, at)) = own.min_by_key(|(_, at)| *at)
        && at.0 < belief.until_ns
    {
        let message = format!(
            "{client} still relied on token {token} {} after it began the release",
            time(belief.until_ns - at.0)
        );
        violations.push(violation(&[line, at.1], message));
    }
    let until = effective_end(&index.lease_times, belief);
    if let Some(ended) = times.ended
        && ended.0 < until
    {
        let message = format!(
            "{client} relied on token {token} for {} after it had ended",
            time(until - ended.0)
        );
        violations.push(violation(&[line, ended.1], message));
    }
}

/// When the holder stopped relying on its lease, or when another client released it. Any client
/// with the token can release it, without the holder's knowledge.
fn effective_end(lease_times: &BTreeMap<Token, LeaseTimes<'_>>, belief: &Belief) -> u64 {
    let given_up = lease_times.get(&belief.token).into_iter().flat_map(|times| &times.given_up);
    let by_others = given_up.filter(|(by, _)| *by != belief.client).map(|(_, at)| at.0);
    by_others.min().unwrap_or(u64::MAX).min(belief.until_ns)
}

/// Checks that clients never rely on different tokens of a resource at the same time. Beliefs with
/// the same token may overlap, because a holder can pass its lease to a child process.
fn check_disjoint(
    resource: &str,
    mut beliefs: Vec<(u64, u64, Token, usize)>,
    violations: &mut Vec<Violation>,
) {
    beliefs.sort_unstable();
    let mut longest: Option<(u64, Token, usize)> = None;
    for (from, until, token, line) in beliefs {
        if let Some((end, other, earlier)) = longest
            && from < end
            && until > from
            && other != token
        {
            let message = format!(
                "two clients both relied on {resource} for {}, under tokens {other} and {token}",
                time(end.min(until) - from)
            );
            violations.push(violation(&[earlier, line], message));
        }
        longest = longest.max(Some((until, token, line)));
    }
}

fn time(ns: u64) -> String {
    format!("{}.{:03} ms", ns / 1_000_000, ns / 1_000 % 1_000)
}

#[cfg(test)]
mod tests {
    use crate::{History, Property, check};

    #[test]
    fn promised_validity_must_not_exceed_the_remaining_time_in_a_later_read() {
        let is_found = |left_ms: u64| {
            let text = concat!(
                r#"{"kind":"acquire","client":"c","request_id":"a","resource":"r","#,
                r#""invoked_ns":0,"answered_ns":1,"#,
                r#""outcome":{"ok":{"token":1,"valid_for_ms":5000}}}"#,
                "\n",
                r#"{"kind":"get","client":"c","resource":"r","#,
                r#""invoked_ns":2,"answered_ns":1000000000,"#,
                r#""outcome":{"ok":{"token":1,"valid_for_ms":LEFT}}}"#
            );
            let text = text.replace("LEFT", &left_ms.to_string());
            check(&History::read(text.as_bytes()).expect("a history")).breaks(Property::S4Beliefs)
        };
        assert_eq!([4_000, 3_900].map(is_found), [false, true]);
    }
}
