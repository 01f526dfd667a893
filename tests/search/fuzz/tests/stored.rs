//! Runs the stored inputs of all targets without the fuzzer.

use std::fs;
use std::panic::catch_unwind;
use std::path::Path;
use std::thread;

use leasehold_fuzz::TARGETS;

#[test]
fn every_corpus_and_regression_input_passes() {
    thread::scope(|scope| {
        for (name, check) in TARGETS {
            scope.spawn(move || {
                for kind in ["regressions", "corpus"] {
                    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(kind).join(name);
                    let files = fs::read_dir(&directory).map(|files| files.collect::<Vec<_>>());
                    let files = files.unwrap_or_default();
                    assert!(kind == "regressions" || !files.is_empty(), "{name} has no inputs");
                    for file in files {
                        let path = file.expect("a readable directory").path();
                        let bytes = fs::read(&path).expect("a readable file");
                        let result = catch_unwind(|| check(&bytes));
                        assert!(result.is_ok(), "{name} fails with {}", path.display());
                    }
                }
            });
        }
    });
}
