//! Searches all small configurations in every test run.

use leasehold_model::{CoveragePoint, SearchLimits, SearchResult, search, small_configurations};

fn exhaust_all() -> Vec<SearchResult> {
    let limits = SearchLimits { threads: 2, ..SearchLimits::default() };
    small_configurations().into_iter().map(|config| search(config, &limits)).collect()
}

#[test]
fn small_configurations_pass_and_hit_every_coverage_point() {
    let found = exhaust_all();
    for found in &found {
        let broken: Vec<String> =
            found.broken.iter().map(|(name, trace)| format!("{name}:\n{trace}")).collect();
        assert!(broken.is_empty(), "{}: {}", found.name, broken.join("\n"));
        assert!(found.is_complete, "the search of {} is incomplete", found.name);
    }
    for what in CoveragePoint::ALL {
        let times: u64 = found.iter().map(|found| found.seen[*what as usize].1).sum();
        assert!(times > 0, "no small configuration shows that {what}");
    }
}
