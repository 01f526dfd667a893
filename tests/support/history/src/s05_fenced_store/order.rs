//! Rule (a): in the order of a resource's revisions, the accepted tokens never decrease.

use std::collections::BTreeMap;

use super::super::real_time::{self, Inversion, Step};
use super::{LogicalWrite, violation};
use crate::report::Violation;

pub(super) fn check(writes: &[LogicalWrite<'_>]) -> Vec<Violation> {
    let mut by_resource: BTreeMap<(&str, &str), Vec<(u64, &LogicalWrite<'_>)>> = BTreeMap::new();
    for write in writes {
        if let Some(revision) = write.revision {
            let resource = (write.store, write.resource);
            by_resource.entry(resource).or_default().push((revision, write));
        }
    }
    let mut violations = Vec::new();
    for accepted in by_resource.values_mut() {
        accepted.sort_by_key(|(revision, write)| (*revision, write.line));
        check_real_time_order(accepted, &mut violations);
        check_marks_are_monotonic(accepted, &mut violations);
    }
    violations
}

fn check_real_time_order(accepted: &[(u64, &LogicalWrite<'_>)], violations: &mut Vec<Violation>) {
    let steps = accepted.iter().map(|(revision, write)| Step {
        order: *revision,
        reads: false,
        span: write.span,
        line: write.line,
    });
    for Inversion { first, second } in real_time::inversions(steps.collect()) {
        let message = format!(
            "write {} was answered before write {} was sent, and has no smaller revision",
            second.order, first.order
        );
        violations.push(violation(&[first.line, second.line], message));
    }
}

fn check_marks_are_monotonic(
    accepted: &[(u64, &LogicalWrite<'_>)],
    violations: &mut Vec<Violation>,
) {
    let mut mark: Option<&LogicalWrite<'_>> = None;
    let mut last: Option<(u64, usize)> = None;
    for (revision, write) in accepted {
        if let Some((before, line)) = last
            && before == *revision
        {
            let message = format!("two writes to {} have revision {revision}", write.resource);
            violations.push(violation(&[line, write.line], message));
        }
        last = Some((*revision, write.line));
        let mark = mark.get_or_insert(write);
        let presented = (write.token, write.sequence);
        let stale = write.token < mark.token
            || (write.token == mark.token && write.sequence > 0 && write.sequence < mark.sequence);
        if stale {
            let message = format!(
                "revision {revision} accepted (token, sequence) {} on {} after {}",
                pair(presented),
                write.resource,
                pair((mark.token, mark.sequence))
            );
            violations.push(violation(&[mark.line, write.line], message));
        } else if presented > (mark.token, mark.sequence) {
            *mark = write;
        }
    }
}

fn pair((token, sequence): (crate::record::Token, u64)) -> String {
    format!("({token}, {sequence})")
}
