//! Checks that only this crate reads the machine's clocks. The wall-clock time has two uses: the
//! token of the current time, and display.

use std::fs;
use std::path::{Path, PathBuf};

fn sources(directory: &Path, found: &mut Vec<PathBuf>) {
    let entries = fs::read_dir(directory).expect("it is a directory of this repository");
    for path in entries.map(|entry| entry.expect("it can be read").path()) {
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

/// The sources of every crate, without its tests.
fn all_sources() -> Vec<(PathBuf, String)> {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut found = Vec::new();
    for entry in fs::read_dir(&crates).expect("it is a directory of this repository") {
        sources(&entry.expect("it can be read").path().join("src"), &mut found);
    }
    let read = |path: PathBuf| {
        let text = fs::read_to_string(&path).expect("a source file");
        (path, text)
    };
    found.into_iter().map(read).collect()
}

fn mentions(word: &str) -> Vec<PathBuf> {
    let with = |(path, text): (PathBuf, String)| text.contains(word).then_some(path);
    all_sources().into_iter().filter_map(with).collect()
}

#[test]
fn the_wall_clock_is_used_only_for_tokens_credentials_and_display() {
    assert!(all_sources().len() > 100, "this test sees the sources");
    let mut readers = mentions("SystemTime");
    // A watch hands a node's time to the application, but reads no clock.
    let clock_reads = [mentions("::now"), mentions(".elapsed(")].concat();
    readers.retain(|path| !path.ends_with("handles/watch.rs") || clock_reads.contains(path));
    let is_initialisation = |path: &PathBuf| path.ends_with("../clock/src/first_token.rs");
    assert!(matches!(&readers[..], [one] if is_initialisation(one)), "{readers:?}");
    let for_people = [
        "/clock/src/",
        "/monitor/",
        "/history",
        "/inspector/",
        "/diagnostics.rs",
        "/backup/target.rs",
    ];
    for path in mentions("wall_clock_ms") {
        let path = path.display().to_string().replace('\\', "/");
        let is_for_credentials = path.contains("/host/src/issuers/");
        assert!(is_for_credentials || for_people.iter().any(|part| path.contains(part)), "{path}");
    }
    for word in ["CLOCK_REALTIME", "ClockId::Realtime", "chrono::"] {
        assert_eq!(mentions(word), Vec::<PathBuf>::new(), "{word}");
    }
}

#[test]
fn only_this_crate_reads_the_system_clocks() {
    let readers = mentions("clock_gettime");
    assert!(matches!(&readers[..], [one] if one.ends_with("../clock/src/os.rs")), "{readers:?}");
}

#[test]
fn the_core_fence_and_types_crates_use_no_clock() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for name in ["core", "fence", "types"] {
        let mut pure = Vec::new();
        sources(&crates.join(name).join("src"), &mut pure);
        assert!(!pure.is_empty(), "this test sees {name}");
        for path in pure {
            let text = fs::read_to_string(&path).expect("a source file");
            for word in ["Instant", "leasehold_clock", "std::time"] {
                assert!(!text.contains(word), "{word} in {}", path.display());
            }
        }
    }
}
