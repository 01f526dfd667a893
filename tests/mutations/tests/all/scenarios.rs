//! Checks `tests/mutations/known-bugs.md`. Every scenario has a row. Every test in a row exists,
//! and a row without a test says why. A test that needs root or much time is named by its command,
//! which must exist too.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use leasehold_mutations::{sources, tests_in};

const SCENARIOS: u32 = 51;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Reads a row of the tables: the number of the scenario, and the tests that cover it.
fn row(line: &str) -> Option<(u32, String)> {
    let cells: Vec<_> = line.trim_matches('|').split(" | ").map(str::trim).collect();
    let number = cells[0].parse().ok()?;
    assert_eq!(cells.len(), 4, "four columns: {line}");
    assert!(cells.iter().all(|cell| !cell.is_empty()), "an empty cell: {line}");
    Some((number, cells[3].to_owned()))
}

fn rows() -> Vec<(u32, String)> {
    let text = fs::read_to_string(root().join("tests/mutations/known-bugs.md"))
        .expect("the document is there");
    text.lines().filter(|line| line.starts_with('|')).filter_map(row).collect()
}

/// The texts between backquotes.
fn named_tests(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

/// Adds the tests of a source file as `file::name`. For a `mod.rs`, `file` is the name of its
/// directory.
fn collect_file(path: &Path, found: &mut BTreeMap<String, u32>) {
    if path.extension().is_none_or(|extension| extension != "rs") {
        return;
    }
    let directory = path.parent().expect("it is in one");
    let named = if path.ends_with("mod.rs") { directory } else { path };
    let file = named.file_stem().expect("it has a name").to_string_lossy();
    for name in tests_in(&fs::read_to_string(path).expect("a source file")) {
        *found.entry(format!("{file}::{name}")).or_default() += 1;
    }
}

/// All tests of the workspace as `crate::file::name`, and how many tests have this name.
fn all_tests() -> BTreeMap<String, u32> {
    let mut all = BTreeMap::new();
    for area in ["benchmarks", "crates", "tests", "tests/faults", "tests/search", "tests/support"] {
        for entry in fs::read_dir(root().join(area)).expect("it is there") {
            let path = entry.expect("it can be read").path();
            let mut found = BTreeMap::new();
            sources(&path).iter().for_each(|file| collect_file(file, &mut found));
            let area = path.file_name().expect("it has a name").to_string_lossy();
            for (test, count) in found {
                *all.entry(format!("{area}::{test}")).or_default() += count;
            }
        }
    }
    all
}

/// The source of the program's main file, which lists its subcommands.
fn subcommands_of(program: &str) -> String {
    let source = match program {
        "leasehold-chaos" => "tests/faults/chaos/src/main.rs",
        "leasehold-sim" => "tests/search/sim/src/main.rs",
        "leasehold-model" => "tests/search/model/src/main.rs",
        other => panic!("there is no program {other}"),
    };
    fs::read_to_string(root().join(source)).expect("the program has a main file")
}

/// Whether the program has this subcommand. Its list of subcommands then has a variant with the
/// same name in camel case.
fn is_command(named: &str) -> bool {
    let Some((program, subcommand)) = named.split_once(' ') else { return false };
    let subcommand = subcommand.split(' ').next().expect("a word").to_owned();
    let variant = format!("{}{}", subcommand[..1].to_uppercase(), &subcommand[1..]);
    subcommands_of(program).lines().any(|line| line.trim().starts_with(&format!("{variant}(")))
}

#[test]
fn every_scenario_has_one_row_in_the_scenario_table() {
    let numbers: Vec<_> = rows().into_iter().map(|(number, _)| number).collect();
    assert_eq!(numbers, (1..=SCENARIOS).collect::<Vec<_>>());
}

#[test]
fn every_test_in_the_scenario_table_exists_exactly_once() {
    let tests = all_tests();
    assert!(tests.len() > 300, "this test sees the sources: {}", tests.len());
    for (number, cell) in rows() {
        for named in named_tests(&cell) {
            if named.contains(' ') {
                assert!(is_command(named), "scenario {number}: {named}");
                continue;
            }
            assert_eq!(tests.get(named), Some(&1), "scenario {number}: {named}");
        }
    }
}

#[test]
fn an_untested_scenario_has_a_documented_reason() {
    for (number, cell) in rows() {
        let why = ["none: ", "not yet: "].iter().find_map(|word| cell.strip_prefix(*word));
        match why {
            Some(why) => assert!(why.len() > 20, "scenario {number}: {why}"),
            None => assert!(!named_tests(&cell).is_empty(), "scenario {number}: {cell}"),
        }
    }
}

#[test]
fn each_test_list_in_the_scenario_table_starts_with_its_test_level() {
    for (number, cell) in rows() {
        for part in cell.split("; ").filter(|part| part.contains('`')) {
            let level = part.split_once(" `").map(|(level, _)| level);
            assert!(
                matches!(level, Some("P" | "M" | "D" | "R" | "F")),
                "scenario {number}: {part}"
            );
        }
    }
}
