//! The results by kind of file and kind of damage.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::kinds::DamageKind;
use super::recovery_test::Verdict;

/// A row of the table: the cluster, the file and the damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReportRow {
    pub(crate) cluster: &'static str,
    pub(crate) file: &'static str,
    pub(crate) damage: DamageKind,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    cases: u64,
    detected: u64,
    harmless: u64,
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct Report {
    rows: BTreeMap<ReportRow, Counts>,
    /// The cases that were neither detected nor harmless, each with the command that reproduces it.
    pub violations: Vec<String>,
}

/// A row in JSON.
#[derive(Serialize)]
struct JsonRow {
    cluster: &'static str,
    file: &'static str,
    damage: &'static str,
    cases: u64,
    detected: u64,
    harmless: u64,
}

/// The report in JSON.
#[derive(Serialize)]
struct JsonReport<'a> {
    seed: u64,
    corruptions: u64,
    power_cuts: u64,
    detected: u64,
    harmless: u64,
    wrong: usize,
    rows: Vec<JsonRow>,
    violations: &'a [String],
}

impl Report {
    pub(crate) fn count(&mut self, row: ReportRow, verdict: &Verdict) {
        let counts = self.rows.entry(row).or_default();
        counts.cases += 1;
        match verdict {
            Verdict::Detected(_) => counts.detected += 1,
            Verdict::Harmless => counts.harmless += 1,
            Verdict::Violation(_) => {}
        }
    }

    fn sum(&self, count: impl Fn(&ReportRow, &Counts) -> u64) -> u64 {
        self.rows.iter().map(|(row, counts)| count(row, counts)).sum()
    }

    /// The number of cases with damaged files.
    pub fn corruptions(&self) -> u64 {
        self.sum(|row, counts| if row.damage.is_power_cut() { 0 } else { counts.cases })
    }

    /// The number of cases with a power cut.
    pub fn power_cuts(&self) -> u64 {
        self.sum(|row, counts| if row.damage.is_power_cut() { counts.cases } else { 0 })
    }

    /// The number of cases in which the damage was detected.
    pub fn detected(&self) -> u64 {
        self.sum(|_, counts| counts.detected)
    }

    /// The number of cases in which the damage had no effect.
    pub fn harmless(&self) -> u64 {
        self.sum(|_, counts| counts.harmless)
    }

    /// Lists the coverage gaps: too few cases, missing kinds, or a verdict that never occurred.
    pub fn coverage_gaps(&self, corruptions: u64, power_cuts: u64) -> Vec<String> {
        let mut coverage_gaps = Vec::new();
        if self.corruptions() < corruptions {
            coverage_gaps
                .push(format!("{} corruptions, {corruptions} are required", self.corruptions()));
        }
        if self.power_cuts() < power_cuts {
            coverage_gaps
                .push(format!("{} power cuts, {power_cuts} are required", self.power_cuts()));
        }
        if self.detected() == 0 {
            coverage_gaps.push("nothing was detected".to_owned());
        }
        if self.harmless() == 0 {
            coverage_gaps.push("nothing was harmless".to_owned());
        }
        coverage_gaps.extend(self.missing());
        coverage_gaps
    }

    /// The kinds of files and damage that were never tested.
    fn missing(&self) -> Vec<String> {
        use DamageKind::*;
        let tried = |cluster: &str, file: &str, damage: DamageKind| {
            self.rows
                .keys()
                .any(|row| row.cluster == cluster && row.file == file && row.damage == damage)
        };
        let mut missing = Vec::new();
        let mut want = |cluster: &str, file: &str, damages: &[DamageKind]| {
            for damage in damages.iter().filter(|damage| !tried(cluster, file, **damage)) {
                missing.push(format!("never tested: {cluster}, {file}, {}", damage.label()));
            }
        };
        for file in super::image::FileKind::AT_REST {
            let every = [Flip, Truncate, ZeroSmall, ZeroLarge, Missing];
            want("three nodes", file.label(), &every);
            want("one node", file.label(), &every);
            want("three nodes", file.label(), &[Foreign]);
        }
        want("three nodes", "segment (older)", &[Swap]);
        want("three nodes", WHOLE_DISK, &[OldDisk, LiveCopy, WipedDisk, PowerCutOne, PowerCutAll]);
        want("one node", WHOLE_DISK, &[PowerCutAll]);
        for (file, damages) in super::store::REQUIRED_CASES {
            want("store", file, damages);
        }
        missing
    }

    /// The report in JSON.
    pub fn to_json(&self, seed: u64) -> serde_json::Value {
        let row = |(row, counts): (&ReportRow, &Counts)| JsonRow {
            cluster: row.cluster,
            file: row.file,
            damage: row.damage.label(),
            cases: counts.cases,
            detected: counts.detected,
            harmless: counts.harmless,
        };
        let json = JsonReport {
            seed,
            corruptions: self.corruptions(),
            power_cuts: self.power_cuts(),
            detected: self.detected(),
            harmless: self.harmless(),
            wrong: self.violations.len(),
            rows: self.rows.iter().map(row).collect(),
            violations: &self.violations,
        };
        serde_json::to_value(json).expect("the report is serializable")
    }
}

/// The name of the row for damage to a whole disk.
pub(crate) const WHOLE_DISK: &str = "the whole disk";

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let head = ["of", "file", "damage", "cases", "detected", "harmless"];
        let [of, file, damage, cases, detected, harmless] = head;
        writeln!(f, "{of:12} {file:17} {damage:24} {cases:>7} {detected:>8} {harmless:>8}")?;
        for (ReportRow { cluster, file, damage }, Counts { cases, detected, harmless }) in
            &self.rows
        {
            let damage = damage.label();
            writeln!(f, "{cluster:12} {file:17} {damage:24} {cases:7} {detected:8} {harmless:8}")?;
        }
        write!(
            f,
            "{} corruptions and {} power cuts: {} detected, {} harmless, {} wrong",
            self.corruptions(),
            self.power_cuts(),
            self.detected(),
            self.harmless(),
            self.violations.len()
        )
    }
}
