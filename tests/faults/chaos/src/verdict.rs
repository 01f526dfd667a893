//! Reports the result of a run: the counts, the failures, and a line of JSON for `tests/run.py`.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use crate::Outcome;
use crate::tally::EventCounts;

/// How many failures are printed. Later ones are mostly consequences of the first.
const FAILURES_PRINTED: usize = 12;

/// A failure for each count below its minimum. `share` is the length of the run relative to its
/// profile.
pub(crate) fn below_minimum(
    tally: &EventCounts,
    minimum: &[(&str, u64)],
    share: f64,
) -> Vec<String> {
    let short = |&(name, minimum): &(&str, u64)| {
        // Even a short run needs each event at least once.
        let minimum = ((minimum as f64 * share) as u64).max(1);
        let count = tally.get(name);
        (count < minimum).then(|| format!("{name}: {count} is below the minimum of {minimum}"))
    };
    minimum.iter().filter_map(short).collect()
}

/// Prints the counts and the failures, and appends them to the JSON file.
pub(crate) fn report(
    name: &str,
    seed: u64,
    time: Duration,
    tally: &EventCounts,
    failures: &[String],
    json: Option<&Path>,
) -> Outcome<()> {
    print!("{tally}");
    for failure in failures.iter().take(FAILURES_PRINTED) {
        println!("FAILED: {failure}");
    }
    match failures.len().saturating_sub(FAILURES_PRINTED) {
        0 => {}
        more => println!("FAILED: {more} more"),
    }
    let ok = failures.is_empty();
    println!("{name}: {} in {} s", if ok { "passed" } else { "FAILED" }, time.as_secs());
    let Some(path) = json else { return Ok(()) };
    let mut line: serde_json::Map<String, serde_json::Value> =
        tally.iter().map(|(name, count)| (name.replace(' ', "_"), count.into())).collect();
    line.insert("run".to_owned(), format!("chaos {name}").into());
    line.insert("seed".to_owned(), seed.into());
    line.insert("seconds".to_owned(), time.as_secs().into());
    line.insert("failures".to_owned(), failures.len().into());
    let line = serde_json::Value::from(line);
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    Ok(writeln!(file, "{line}")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_counts_scale_with_the_length_of_the_run() {
        let mut tally = EventCounts::default();
        tally.add("kills", 60);
        let minimum = [("kills", 100), ("pauses", 10)];
        assert_eq!(below_minimum(&tally, &minimum, 1.0).len(), 2);
        assert_eq!(below_minimum(&tally, &minimum, 0.5).len(), 1);
        tally.add("pauses", 1);
        assert_eq!(below_minimum(&tally, &minimum, 0.01).len(), 0);
    }

    #[test]
    fn a_count_of_zero_always_fails() {
        assert_eq!(below_minimum(&EventCounts::default(), &[("kills", 1)], 0.001).len(), 1);
    }
}
