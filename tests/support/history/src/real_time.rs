//! Checks whether a known order of operations agrees with their times.
//!
//! Each operation took effect at one moment between its invocation and its response. In the given
//! order, the earliest possible moment of operation i is p(i) = max(p(i-1), invoked(i)). The order
//! is possible if and only if p(i) <= answered(i) for all i. For a known total order, this test has
//! no false positives or negatives. It takes O(n log n).
//!
//! Operations with the same position took effect at the same moment. A read of a position comes
//! after the operation that produced it. Several reads of one position can have any order.

use super::record::Span;

/// An operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    /// The position in the known order.
    pub(crate) order: u64,
    /// Whether the operation only read this position.
    pub(crate) reads: bool,
    /// The interval in which the operation took effect.
    pub(crate) span: Span,
    /// The number of its line in the history.
    pub(crate) line: usize,
}

/// Two operations that contradict real time. The first one's position is not later than the second
/// one's, but it was invoked after the second was answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Inversion {
    pub(crate) first: Step,
    pub(crate) second: Step,
}

/// Returns the operations that have no valid linearization point, each with the operation that it
/// conflicts with.
pub(crate) fn inversions(mut steps: Vec<Step>) -> Vec<Inversion> {
    steps.sort_unstable_by_key(|step| (step.order, step.reads, step.span.invoked_ns, step.line));
    let mut found = Vec::new();
    let mut latest: Option<Step> = None;
    for group in steps.chunk_by(|one, next| (one.order, one.reads) == (next.order, next.reads)) {
        if !group[0].reads {
            latest = later(latest, group.last().copied());
        }
        for &second in group {
            latest = later(latest, Some(second));
            let Some(first) = latest else { continue };
            if second.span.answered_ns < first.span.invoked_ns {
                found.push(Inversion { first, second });
            }
        }
    }
    found
}

fn later(one: Option<Step>, other: Option<Step>) -> Option<Step> {
    one.into_iter().chain(other).max_by_key(|step| step.span.invoked_ns)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(order: u64, reads: bool, invoked_ns: u64, answered_ns: u64) -> Step {
        let line = usize::try_from(order).expect("small");
        Step { order, reads, span: Span { invoked_ns, answered_ns }, line }
    }

    fn lines(steps: Vec<Step>) -> Vec<(usize, usize)> {
        let found = inversions(steps);
        found.iter().map(|found| (found.first.line, found.second.line)).collect()
    }

    #[test]
    fn concurrent_steps_may_be_linearized_in_any_order() {
        assert_eq!(lines(vec![step(2, false, 0, 10), step(1, false, 5, 20)]), []);
    }

    #[test]
    fn a_step_that_completes_before_its_predecessor_starts_is_an_inversion() {
        assert_eq!(lines(vec![step(1, false, 11, 20), step(2, false, 0, 10)]), [(1, 2)]);
    }

    #[test]
    fn an_inversion_between_non_adjacent_steps_is_found() {
        let chain = vec![step(1, false, 8, 20), step(2, false, 0, 30), step(3, false, 0, 7)];
        assert_eq!(lines(chain), [(1, 3)]);
    }

    #[test]
    fn writes_at_the_same_position_must_overlap() {
        assert_eq!(lines(vec![step(1, false, 0, 10), step(1, false, 11, 20)]), [(1, 1)]);
        assert_eq!(lines(vec![step(1, true, 0, 10), step(1, true, 11, 20)]), []);
    }

    #[test]
    fn a_read_cannot_precede_the_write_that_it_saw() {
        assert_eq!(lines(vec![step(1, true, 0, 4), step(1, false, 5, 9)]), [(1, 1)]);
        assert_eq!(lines(vec![step(1, true, 0, 5), step(1, false, 5, 9)]), []);
    }

    #[test]
    fn a_response_before_its_request_is_an_inversion() {
        assert_eq!(lines(vec![step(1, false, 5, 4)]), [(1, 1)]);
    }
}
