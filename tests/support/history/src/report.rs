//! The result of the checks.

use std::fmt;

use super::counts::Counts;

/// The checked properties, in the order of the files that check them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Property {
    /// Two grants never have the same token.
    S1Uniqueness,
    /// If a grant was answered before another was requested, its token is smaller.
    S2RealTime,
    /// At each revision a resource has at most one holder.
    S3Exclusion,
    /// No resource is granted while another client may rely on its lease.
    S4Beliefs,
    /// A fenced store refuses exactly the stale requests, and keeps what it acknowledged.
    S5FencedStore,
    /// A counter has every acknowledged increment.
    S6EndToEnd,
    /// A request id gets at most one token, and a retried write is applied once.
    S7Idempotence,
    /// A refused request has no effect, and a successful request takes effect.
    S8Definite,
    /// A read shows the holder at its revision.
    S9Reads,
    /// Waiting claims are granted in FIFO order.
    S10Fifo,
    /// The order of revisions agrees with real time.
    RevisionOrder,
}

impl Property {
    /// All properties, in order.
    pub const ALL: [Self; 11] = [
        Self::S1Uniqueness,
        Self::S2RealTime,
        Self::S3Exclusion,
        Self::S4Beliefs,
        Self::S5FencedStore,
        Self::S6EndToEnd,
        Self::S7Idempotence,
        Self::S8Definite,
        Self::S9Reads,
        Self::S10Fifo,
        Self::RevisionOrder,
    ];
}

impl fmt::Display for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::S1Uniqueness => "S1 uniqueness",
            Self::S2RealTime => "S2 real-time order",
            Self::S3Exclusion => "S3 exclusion",
            Self::S4Beliefs => "S4 beliefs",
            Self::S5FencedStore => "S5 fenced store",
            Self::S6EndToEnd => "S6 end to end",
            Self::S7Idempotence => "S7 idempotence",
            Self::S8Definite => "S8 definite",
            Self::S9Reads => "S9 reads",
            Self::S10Fifo => "S10 FIFO",
            Self::RevisionOrder => "revision order",
        })
    }
}

/// A violation of a property, with the lines that prove it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The broken property.
    pub property: Property,
    /// The numbers of the lines that contradict each other.
    pub lines: Vec<usize>,
    /// What happened, in one sentence.
    pub message: String,
}

impl Violation {
    pub(crate) fn new(property: Property, lines: &[usize], message: String) -> Self {
        let mut lines = lines.to_vec();
        lines.sort_unstable();
        lines.dedup();
        Self { property, lines, message }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<String> = self.lines.iter().map(usize::to_string).collect();
        let word = if lines.len() == 1 { "line" } else { "lines" };
        write!(f, "{}, {word} {}: {}", self.property, lines.join(", "), self.message)
    }
}

/// The result of checking a history.
#[derive(Clone, Debug)]
pub struct Report {
    /// The coverage counts of the history.
    pub counts: Counts,
    /// The violations, sorted by property.
    pub violations: Vec<Violation>,
}

impl Report {
    /// Whether there are no violations.
    pub fn is_clean(&self) -> bool {
        self.violations.is_empty()
    }

    /// Whether this property was violated.
    pub fn breaks(&self, property: Property) -> bool {
        self.violations.iter().any(|violation| violation.property == property)
    }
}

/// How many violations of one property are printed. Later ones are mostly consequences of the
/// first.
const PRINTED_MAX: usize = 10;

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.counts)?;
        for property in Property::ALL {
            let mut found = self.violations.iter().filter(|found| found.property == property);
            for violation in found.by_ref().take(PRINTED_MAX) {
                writeln!(f, "VIOLATED {violation}")?;
            }
            match found.count() {
                0 => {}
                more => writeln!(f, "VIOLATED {property}: {more} more")?,
            }
        }
        match self.violations.len() {
            0 => write!(f, "no violation of {} properties", Property::ALL.len()),
            1 => write!(f, "1 violation"),
            more => write!(f, "{more} violations"),
        }
    }
}
