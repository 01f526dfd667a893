//! S4: no resource is granted while another client may rely on its lease.
//!
//! The check uses recorded beliefs, and the validity that every answer promises. This validity
//! counts from before the call was sent, minus the possible difference between two clocks. Beliefs
//! and validity must both end before the first proof that the lease has ended.
//!
//! An exception is a lease that its client gave up. The cluster may grant the resource again at
//! once, and the client must have stopped relying on the lease before.

use std::collections::BTreeMap;

use super::evidence::Evidence;
use super::record::{Belief, Record, Token};
use super::report::{Property, Violation};
use super::tenures::{Tenure, surely_valid_ns};

/// Checks promises and beliefs against the ends of leases, and beliefs against each other.
pub(crate) fn check(evidence: &Evidence<'_>) -> Vec<Violation> {
    let tenures = &evidence.tenures;
    let mut violations = promises_beyond_reads(evidence);
    for (token, tenure) in tenures {
        check_promise(*token, tenure, &mut violations);
    }
    let mut by_resource: BTreeMap<&str, Vec<(u64, u64, Token, usize)>> = BTreeMap::new();
    for line in &evidence.history.lines {
        let Record::Belief(belief) = &line.record else { continue };
        check_belief(evidence, line.number, belief, &mut violations);
        let until = until_given_up_by_others(tenures, belief);
        let beliefs = by_resource.entry(&belief.resource).or_default();
        beliefs.push((belief.from_ns, until, belief.token, line.number));
    }
    for (resource, beliefs) in by_resource {
        check_disjoint(resource, beliefs, &mut violations);
    }
    violations
}

fn violation(lines: &[usize], story: String) -> Violation {
    Violation::new(Property::S4Beliefs, lines, story)
}

fn check_promise(token: Token, tenure: &Tenure<'_>, violations: &mut Vec<Violation>) {
    let (Some(promised), Some(ended)) = (tenure.promised, tenure.ended) else { return };
    let given_up = tenure.given_up.iter().any(|(_, at)| at.0 <= ended.0);
    if ended.0 < promised.0 && !given_up {
        let story = format!(
            "token {token} was promised for another {} when it had ended already",
            time(promised.0 - ended.0)
        );
        violations.push(violation(&[promised.1, ended.1], story));
    }
}

/// A read shows how long the cluster reserves a lease. No earlier answer may have promised more.
/// This finds a wrong promise even if the lease is released or renewed before it matters.
fn promises_beyond_reads(evidence: &Evidence<'_>) -> Vec<Violation> {
    let lines = &evidence.history.lines;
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
            let until = invoked_ns.saturating_add(surely_valid_ns(valid_for_ms));
            promises.entry(token).or_default().push((answered_ns, until, line.number));
        }
    }
    let beyond = lines.iter().filter_map(|line| {
        let Record::Get(read) = &line.record else { return None };
        let (seen, answered_ns) = (read.outcome.ok()?, read.answered_ns?);
        let token = seen.token?;
        // 1,002,000 ns for each millisecond allow for the rates of two clocks.
        let reserved = answered_ns.saturating_add(seen.valid_for_ms?.saturating_mul(1_002_000));
        let earlier = promises.get(&token)?.iter().filter(|promise| promise.0 < read.invoked_ns);
        let (_, until, promise) = earlier.max_by_key(|promise| promise.1)?;
        let excess = until.checked_sub(reserved).filter(|excess| *excess > 0)?;
        let story = format!("token {token} was promised for {} more than was left", time(excess));
        Some(violation(&[*promise, line.number], story))
    });
    beyond.collect()
}

fn check_belief(
    evidence: &Evidence<'_>,
    line: usize,
    belief: &Belief,
    violations: &mut Vec<Violation>,
) {
    let (token, client) = (belief.token, &belief.client);
    if let Some(grant) = evidence.grants.get(&token)
        && belief.from_ns < grant.asked_ns
    {
        let story = format!("{client} believed in token {token} before it was asked for");
        violations.push(violation(&[line, grant.asked_line], story));
    }
    let Some(tenure) = evidence.tenures.get(&token) else { return };
    let said = tenure.given_up.iter().chain(&tenure.too_late);
    let own = said.filter(|(by, _)| by == client);
    if let Some((_, at)) = own.min_by_key(|(_, at)| *at)
        && at.0 < belief.until_ns
    {
        let story = format!(
            "{client} still believed in token {token} {} after it began to give it up",
            time(belief.until_ns - at.0)
        );
        violations.push(violation(&[line, at.1], story));
    }
    let until = until_given_up_by_others(&evidence.tenures, belief);
    if let Some(ended) = tenure.ended
        && ended.0 < until
    {
        let story = format!(
            "{client} believed in token {token} for {} after it had ended",
            time(until - ended.0)
        );
        violations.push(violation(&[line, ended.1], story));
    }
}

/// The end of a belief, or the time when another client gave the lease up. Any client can do that
/// with the token, and the holder cannot know it in time.
fn until_given_up_by_others(tenures: &BTreeMap<Token, Tenure<'_>>, belief: &Belief) -> u64 {
    let given_up = tenures.get(&belief.token).into_iter().flat_map(|tenure| &tenure.given_up);
    let by_others = given_up.filter(|(by, _)| *by != belief.client).map(|(_, at)| at.0);
    by_others.min().unwrap_or(u64::MAX).min(belief.until_ns)
}

/// Beliefs in different tokens of a resource must not overlap. Two beliefs in the same token may,
/// because a holder can pass its lease to a child process.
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
            let story = format!(
                "two clients believed to hold {resource} for {}, under tokens {other} and {token}",
                time(end.min(until) - from)
            );
            violations.push(violation(&[earlier, line], story));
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
    fn a_promise_must_not_exceed_what_a_later_read_shows_as_left() {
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
