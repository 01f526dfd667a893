//! Checks the links and file paths in documents and comments.

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// All files of the project, without build output.
fn files(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        match path.is_dir() {
            true if ["target", ".git", "node_modules"].contains(&name.as_str()) => {}
            true => files(&path, found),
            false => found.push(path),
        }
    }
}

fn files_with_suffix(suffixes: &[&str]) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    files(&root(), &mut found);
    let wanted =
        |path: &PathBuf| suffixes.iter().any(|suffix| path.to_string_lossy().ends_with(suffix));
    let read = |path: PathBuf| {
        let text = fs::read_to_string(&path).unwrap();
        (path, text)
    };
    found.into_iter().filter(wanted).map(read).collect()
}

/// The anchor of a heading, as links write it after `#`.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = text.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

fn without_code(document: &str) -> String {
    document.split("```").step_by(2).collect()
}

#[test]
fn no_document_has_a_broken_link() {
    let mut links = 0;
    let mut broken = Vec::new();
    for (path, text) in files_with_suffix(&[".md"]) {
        let text = without_code(&text);
        for target in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if target.starts_with("http") {
                continue;
            }
            links += 1;
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let file =
                if file.is_empty() { path.clone() } else { path.with_file_name("").join(file) };
            let has_heading = || {
                let text = fs::read_to_string(&file).unwrap_or_default();
                text.lines().any(|line| line.starts_with('#') && anchor(line) == heading)
            };
            if !file.exists() || !heading.is_empty() && !has_heading() {
                broken.push(format!("{}: {target}", path.display()));
            }
        }
    }
    assert!(links > 20, "only {links} links were found");
    assert!(broken.is_empty(), "{broken:#?}");
}

/// A path is a word with a slash and the extension of a source file. It can start at the root, in
/// `crates`, or beside the file that names it.
#[test]
fn every_file_named_in_a_document_or_comment_exists() {
    const SUFFIXES: [&str; 8] = [".rs", ".md", ".toml", ".proto", ".py", ".sh", ".yml", ".svg"];
    let root = root();
    let mut names = 0;
    let mut missing = Vec::new();
    for (path, text) in files_with_suffix(&[
        ".md",
        ".rs",
        "Cargo.toml",
        ".proto",
        "config/leasehold.toml",
        "config/store.toml",
    ]) {
        let is_document = path.extension().is_some_and(|suffix| suffix == "md");
        let comments = text.lines().filter(|line| {
            is_document || line.trim_start().starts_with("//") || line.trim_start().starts_with('#')
        });
        for word in comments
            .flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"/._-".contains(c)))
        {
            let word = word.trim_end_matches('.');
            let named = word.contains('/') && SUFFIXES.iter().any(|suffix| word.ends_with(suffix));
            if !named || word.starts_with(['/', '.']) || word.contains("...") {
                continue;
            }
            names += 1;
            let beside =
                path.ancestors().skip(1).take_while(|directory| directory.starts_with(&root));
            let places = beside
                .chain([root.join("crates").as_path()])
                .map(|at| at.join(word))
                .collect::<Vec<_>>();
            if !places.iter().any(|place| place.exists()) {
                missing.push(format!("{}: {word}", path.strip_prefix(&root).unwrap().display()));
            }
        }
    }
    assert!(names > 50, "only {names} names were found");
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn each_guarantee_of_the_readme_names_tests_that_exist() {
    let section = |file: &str, heading: &str| {
        let text = fs::read_to_string(root().join(file)).unwrap();
        text.split("\n## ").find(|it| it.starts_with(heading)).unwrap().to_owned()
    };
    let guarantees = section("README.md", "Guarantees");
    let numbers = guarantees.lines().filter_map(|it| it.split_once(". ")?.0.parse::<u8>().ok());
    let table = section("tests/README.md", "The tests of each guarantee");
    let rows = Vec::from_iter(table.lines().filter(|it| it.starts_with("| ")).skip(1));
    assert_eq!(rows.len(), numbers.count());
    for row in rows {
        let links = Vec::from_iter(row.split("[`").skip(1).map(|it| it.split_once("`](").unwrap()));
        assert!(!links.is_empty(), "{row}");
        for (test, rest) in links {
            let file = root().join("tests").join(rest.split_once(')').unwrap().0);
            assert!(fs::read_to_string(&file).unwrap().contains(test), "{file:?}: {test}");
        }
    }
}
