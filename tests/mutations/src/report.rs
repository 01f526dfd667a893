//! Prints the results of a run.

use std::time::Duration;

use crate::{Mutation, Verdict};

/// The verdicts of one run.
#[derive(Debug, Default)]
pub struct Report {
    rows: Vec<(Mutation, Verdict, Duration)>,
}

impl Report {
    /// Adds a mutation's verdict, and how long building and testing took.
    pub fn add(&mut self, mutation: Mutation, verdict: Verdict, took: Duration) {
        self.rows.push((mutation, verdict, took));
    }

    /// Whether there was at least one mutation, and every mutation was killed.
    pub fn is_good(&self) -> bool {
        !self.rows.is_empty() && self.rows.iter().all(|(_, verdict, _)| *verdict == Verdict::Killed)
    }

    /// Prints the table, all problems in full, and the totals.
    pub fn print(&self) {
        println!("\n{:<7} {:>7}  {:<44} test", "result", "seconds", "mutation");
        for (mutation, verdict, took) in &self.rows {
            let result = match verdict {
                Verdict::Killed => "killed",
                Verdict::Survived => "ALIVE",
                Verdict::Broken(_) => "BROKEN",
            };
            let test = &mutation.killed_by.test;
            println!("{result:<7} {:>7.1}  {:<44} {test}", took.as_secs_f64(), mutation.name);
        }
        for (mutation, verdict, _) in &self.rows {
            match verdict {
                Verdict::Killed => {}
                Verdict::Survived => println!("\n{}: its test still passes", mutation.name),
                Verdict::Broken(why) => println!("\n{}: {why}", mutation.name),
            }
        }
        let killed = self.rows.iter().filter(|(_, verdict, _)| *verdict == Verdict::Killed);
        let took: f64 = self.rows.iter().map(|(_, _, took)| took.as_secs_f64()).sum();
        println!("\n{} of {} mutations killed in {took:.0} s", killed.count(), self.rows.len());
    }
}
