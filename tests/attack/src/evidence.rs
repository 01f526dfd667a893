//! Collects what a trial has seen: the harm, and how much the attacker did.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// Maximum number of lines for each kind of harm. Further lines are only counted.
const LINES_PER_KIND: u64 = 3;

/// Prints a line of progress.
pub(crate) fn note(line: &str) {
    eprintln!("    {line}");
}

/// The evidence of one trial, shared by the attacker, the honest load and the trial.
#[derive(Clone, Debug)]
pub(crate) struct Evidence(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    attack_began: Option<Instant>,
    harm: Vec<String>,
    kinds: BTreeMap<&'static str, u64>,
    counts: BTreeMap<&'static str, u64>,
}

impl Evidence {
    pub(crate) fn new() -> Self {
        Self(Arc::default())
    }

    /// Marks the beginning of the attack. Later reports of harm say how long ago that was.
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

    /// Keeps the largest value of a figure.
    pub(crate) fn highest(&self, what: &'static str, value: u64) {
        let mut state = self.0.lock();
        let highest = state.counts.entry(what).or_default();
        *highest = (*highest).max(value);
    }

    /// Records a failed attempt of the attacker. The first error is printed, because it shows how
    /// the server defends itself, or what is wrong with the attack.
    pub(crate) fn cut_short(&self, error: &dyn Error) {
        const WHAT: &str = "attempts cut short";
        if self.get(WHAT) == 0 {
            note(&format!("the first attempt that was cut short: {error}"));
        }
        self.count(WHAT, 1);
    }

    pub(crate) fn get(&self, what: &str) -> u64 {
        self.0.lock().counts.get(what).copied().unwrap_or_default()
    }

    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.0.lock().counts.clone()
    }

    /// Whether there was harm, and all of it was of this kind.
    pub(crate) fn only_harm_is(&self, kind: &str) -> bool {
        self.0.lock().kinds.keys().eq([&kind])
    }

    /// Every line of harm, and how many more there were of each kind.
    pub(crate) fn harm_done(&self) -> Vec<String> {
        let state = self.0.lock();
        let more = state.kinds.iter().filter(|(_, count)| **count > LINES_PER_KIND);
        let more = more.map(|(kind, count)| format!("{kind}: {} more", count - LINES_PER_KIND));
        state.harm.iter().cloned().chain(more).collect()
    }
}
