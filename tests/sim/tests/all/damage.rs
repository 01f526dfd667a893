//! Tests a few cases of each kind of damage to files. `leasehold-sim damage` tests thousands, and whether known
//! bugs are noticed.

use leasehold_sim::damage::{Depth, Options, run};

#[test]
fn damage_is_detected_or_harmless_whatever_the_file_and_never_wrong() {
    let options = Options { seed: 3, depth: Depth::Few, threads: 2, case: None, mutation: None };
    let report = run(&options, &|line| println!("{line}")).expect("the script ends");
    assert_eq!(report.violations, Vec::<String>::new());
    // Each kind of file and damage was tested, and both verdicts occurred.
    assert_eq!(report.lacks(200, 20), Vec::<String>::new());
}
