//! Prints the results, and writes the line of JSON for `tests/run.py`.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;

use crate::Outcome;
use crate::catalogue::Attack;
use crate::findings::Findings;
use crate::target::Protocol;

/// The results of all attacks so far.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    attacks: u64,
    harmful: u64,
    failures: Vec<String>,
    totals: BTreeMap<String, u64>,
}

impl Summary {
    /// Judges one attack and prints its result.
    pub(crate) fn add(&mut self, (attack, protocol): (&Attack, Protocol), findings: &Findings) {
        self.attacks += 1;
        let harm = findings.harm_reports();
        self.harmful += u64::from(!harm.is_empty());
        for (what, count) in findings.counts() {
            println!("{what:>32}  {count}");
            let total = self.totals.entry(what.replace(' ', "_")).or_default();
            // Peaks are not added up.
            *total = if what.starts_with("peak") { count.max(*total) } else { *total + count };
        }
        let name = attack.name_with_protocol(protocol);
        for (what, minimum) in attack.minimum {
            // The minimum is lower over HTTP/1.1, because each open call needs a connection, and
            // the attacker opens at most 9,000 at a time.
            let minimum = if protocol == Protocol::Http { *minimum.min(&5_000) } else { *minimum };
            let count = findings.get(what);
            if count < minimum {
                let short =
                    format!("{name}: too weak: {what} {count}, at least {minimum} are needed");
                self.failures.push(short);
            }
        }
        if harm.is_empty() {
            println!("{name}: harmless");
        } else {
            println!("{name}: DID HARM:\n  {}", harm.join("\n  "));
            self.failures.extend(harm.into_iter().map(|line| format!("{name}: {line}")));
        }
    }

    /// Records an error in the run itself, which prevents a verdict on the attack.
    pub(crate) fn add_without_verdict(&mut self, name: &str, error: &dyn Error) {
        println!("{name}: no verdict: {error}");
        self.failures.push(format!("{name}: no verdict: {error}"));
    }

    pub(crate) fn is_good(&self) -> bool {
        self.failures.is_empty()
    }

    /// Prints all failures once more, and writes the figures.
    pub(crate) fn finish(&self, json: Option<&Path>) -> Outcome<()> {
        println!("\n{} attacks, {} did harm", self.attacks, self.harmful);
        self.failures.iter().for_each(|failure| println!("FAILED {failure}"));
        let Some(path) = json else { return Ok(()) };
        let figures = self.totals.iter().map(|(name, count)| (name.clone(), (*count).into()));
        let mut figures: serde_json::Map<String, serde_json::Value> = figures.collect();
        figures.insert("attacks".to_owned(), self.attacks.into());
        figures.insert("harmful_attacks".to_owned(), self.harmful.into());
        figures.insert("failures".to_owned(), self.failures.len().into());
        let mut file = OpenOptions::new().create(true).append(true).open(path)?;
        Ok(writeln!(file, "{}", serde_json::Value::from(figures))?)
    }
}
