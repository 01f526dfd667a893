//! Checks that each bug in `tests/mutations/bugs` can still be planted, and that its test exists.
//! Only `leasehold-mutations run` builds the bugs, and checks that the tests fail.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use leasehold_mutations::{Mutation, TestTarget};

/// Minimum number of planted bugs in the sources, the model and the simulator together.
const AT_LEAST: usize = 60;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    fs::read_to_string(&path).unwrap_or_else(|why| panic!("{}: {why}", path.display()))
}

fn mutations() -> Vec<Mutation> {
    Mutation::all(&root()).unwrap_or_else(|why| panic!("{why}"))
}

/// The variants of an enum, read from its source.
fn variants(source: &str, of: &str) -> BTreeSet<String> {
    let body = source.split_once(&format!("pub enum {of} {{")).expect("the enum is there").1;
    let body = body.split_once("\n}").expect("it ends").0;
    let names = body.lines().map(str::trim).filter_map(|line| line.strip_suffix(','));
    names.filter(|name| name.chars().all(char::is_alphanumeric)).map(str::to_owned).collect()
}

fn changed_protocols() -> BTreeSet<String> {
    let mut names = variants(&read("tests/search/model/src/mutant.rs"), "Mutant");
    assert!(names.remove("None"), "the unmodified protocol");
    names
}

fn simulated() -> BTreeSet<String> {
    variants(&read("tests/search/sim/src/simulation/plan.rs"), "Mutation")
}

#[test]
fn every_mutation_applies_to_the_current_source() {
    for mutation in mutations() {
        let source = read(&mutation.file);
        let planted = mutation.apply_to(&source).unwrap_or_else(|why| panic!("{why}"));
        assert_ne!(planted, source, "{}", mutation.name);
        assert_eq!(
            Some(mutation.area()),
            mutation.name.split('-').next(),
            "a mutation's name starts with its crate"
        );
        let in_production = !mutation.file.components().any(|part| part.as_os_str() == "tests");
        assert!(in_production, "{}: a bug in a test shows nothing", mutation.name);
    }
}

#[test]
fn every_mutation_refers_to_an_existing_test() {
    for mutation in mutations() {
        let target = TestTarget::of(&root(), &mutation.killed_by);
        assert!(target.has(&mutation.killed_by), "{}: {:?}", mutation.name, mutation.killed_by);
    }
}

#[test]
fn every_mutation_refers_to_known_rules_and_breaks_safety_or_security() {
    let numbered = |word: &str, most: u32, rule: &str| {
        rule.strip_prefix(word)
            .and_then(|n| n.parse().ok())
            .is_some_and(|n| (1..=most).contains(&n))
    };
    let known = [
        ("I", 10),
        ("F", 6),
        ("C", 1),
        ("L", 5),
        ("P", 4),
        ("S", 11),
        ("story ", 11),
        ("security ", 8),
        ("scenario ", 51),
    ];
    let safety = ["I", "F", "C", "S", "P1", "P2", "P3", "security"];
    for Mutation { name, rules, breaks, .. } in mutations() {
        let is_safety = |rule: &String| safety.iter().any(|prefix| rule.starts_with(prefix));
        assert!(rules.iter().any(is_safety), "{name} names no safety or security rule");
        for rule in rules {
            let is_known = known.iter().any(|(word, most)| numbered(word, *most, &rule));
            assert!(is_known, "{name}: {rule}");
        }
        assert!(breaks.ends_with('.') && breaks.len() > 30, "{name}: {breaks}");
    }
}

#[test]
fn the_mutation_count_meets_the_minimum() {
    let all = [mutations().len(), changed_protocols().len(), simulated().len()];
    assert!(all.iter().all(|kind| *kind > 0) && all.iter().sum::<usize>() >= AT_LEAST, "{all:?}");
}

#[test]
fn a_stale_or_empty_mutation_is_rejected() {
    let mut mutation = mutations().pop().expect("there are mutations");
    assert!(mutation.apply_to("").is_err());
    let twice = format!("{0}\n{0}", mutation.find);
    assert!(mutation.apply_to(&twice).is_err());
    mutation.replace = mutation.find.clone();
    assert!(mutation.apply_to(&mutation.find).is_err());
    mutation.replace = "\n".repeat(40);
    assert!(mutation.apply_to(&mutation.find).is_err());
}
