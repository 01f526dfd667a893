//! Collects the findings of a trial: the harm done, and the attacker's statistics.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// Maximum number of reports kept for each kind of harm. Further reports are only counted.
const LINES_PER_KIND: u64 = 3;

/// Prints a line of progress.
pub(crate) fn note(line: &str) {
    eprintln!("    {line}");
}

/// The findings of one trial, shared by the attacker, the honest load and the runner.
#[derive(Clone, Debug)]
pub(crate) struct Findings(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    attack_began: Option<Instant>,
    harm: Vec<String>,
    kinds: BTreeMap<&'static str, u64>,
    counts: BTreeMap<&'static str, u64>,
}

impl Findings {
    pub(crate) fn new() -> Self {
        Self(Arc::default())
    }

    /// Marks the beginning of the attack. Reports of harm include the time since then.
    pub(crate) fn attack_begins(&self) {
        self.0.lock().attack_began = Some(Instant::now());
    }

    /// Reports harm. `kind` groups similar lines, for instance "lease lost".
    pub(crate) fn harm(&self, kind: &'static str, what: &str) {
        let mut state = self.0.lock();
        let count = state.kinds.entry(kind).or_default();
        *count += 1;
        if *count > LINES_PER_KIND {
            return;
        }
        let when = match state.attack_began {
            Some(began) => format!("{:.1} s after the attack began", began.elapsed().as_secs_f64()),
            None => "before the attack".to_owned(),
        };
        let line = format!("{kind}: {what} ({when})");
        note(&format!("harm: {line}"));
        state.harm.push(line);
    }

    /// Counts what the attacker did, for instance "bytes sent".
    pub(crate) fn count(&self, what: &'static str, more: usize) {
        *self.0.lock().counts.entry(what).or_default() += more as u64;
    }

    /// Records the maximum of a metric.
    pub(crate) fn record_max(&self, what: &'static str, value: u64) {
        let mut state = self.0.lock();
        let record_max = state.counts.entry(what).or_default();
        *record_max = (*record_max).max(value);
    }

    /// Records a failed attempt of the attacker. The first error is printed, because it shows how
    /// the server defends itself, or what is wrong with the attack.
    pub(crate) fn attempt_failed(&self, error: &dyn Error) {
        const WHAT: &str = "attempts cut short";
        if self.get(WHAT) == 0 {
            note(&format!("first failed attempt of the attacker: {error}"));
        }
        self.count(WHAT, 1);
    }

    pub(crate) fn get(&self, what: &str) -> u64 {
        self.0.lock().counts.get(what).copied().unwrap_or_default()
    }

    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.0.lock().counts.clone()
    }

    /// Whether harm was reported, and all reports are of this kind.
    pub(crate) fn all_harm_is_of_kind(&self, kind: &str) -> bool {
        self.0.lock().kinds.keys().eq([&kind])
    }

    /// The recorded harm reports, and the number of omitted reports of each kind.
    pub(crate) fn harm_reports(&self) -> Vec<String> {
        let state = self.0.lock();
        let more = state.kinds.iter().filter(|(_, count)| **count > LINES_PER_KIND);
        let more = more.map(|(kind, count)| format!("{kind}: {} more", count - LINES_PER_KIND));
        state.harm.iter().cloned().chain(more).collect()
    }
}
