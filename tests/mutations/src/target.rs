//! Finds the source files of a test target, and the tests in them. This only reads the sources,
//! which is fast. Whether a test really runs is known only after a run.

use std::fs;
use std::path::{Path, PathBuf};

use crate::TestId;

/// The source of one test target.
#[derive(Debug)]
pub struct TestTarget {
    files: Vec<PathBuf>,
}

impl TestTarget {
    /// The files that can contain `test`. There are none if the target does not exist.
    pub fn of(root: &Path, test: &TestId) -> Self {
        let package = match test.package.strip_prefix("leasehold-") {
            Some(name) => root.join("crates").join(name),
            None => root.join("crates/cli"),
        };
        let mut files = Vec::new();
        if test.target == "lib" {
            files = sources(&package.join("src"));
        } else if test.package == "leasehold" {
            // The CLI's integration tests are in `tests/e2e`.
            let module = test.test.split("::").next().unwrap_or_default();
            files.push(root.join(format!("tests/e2e/{module}.rs")));
            files.extend(sources(&root.join("tests/e2e").join(module)));
        } else {
            files.push(package.join(format!("tests/{}.rs", test.target)));
            files.extend(sources(&package.join("tests").join(&test.target)));
        }
        files.retain(|file| file.is_file());
        Self { files }
    }

    /// Whether one of the files has a test function with this name. If the test's path has modules,
    /// the file or its directory must have the name of one of them.
    pub fn has(&self, test: &TestId) -> bool {
        let mut modules: Vec<_> = test.test.split("::").collect();
        let name = modules.pop().unwrap_or_default();
        modules.retain(|module| *module != "tests");
        let mut candidates = self.files.iter().filter(|file| {
            let mut parts =
                file.iter().rev().take(2).filter_map(|part| Path::new(part).file_stem());
            modules.is_empty() || parts.any(|part| modules.iter().any(|module| part == *module))
        });
        candidates.any(|file| {
            fs::read_to_string(file)
                .is_ok_and(|source| tests_in(&source).iter().any(|found| found == name))
        })
    }
}

/// All Rust files below a directory. There are none if the directory does not exist.
pub fn sources(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            files.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

/// The names of all test functions in a source file.
pub fn tests_in(source: &str) -> Vec<String> {
    let mut is_test = false;
    let mut found = Vec::new();
    for line in source.lines().map(str::trim) {
        if line.starts_with("#[") {
            is_test |= line == "#[test]" || line.starts_with("#[tokio::test");
        } else if let Some(rest) = line.trim_start_matches("async ").strip_prefix("fn ") {
            let name: String =
                rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
            found.extend(is_test.then_some(name));
            is_test = false;
        }
    }
    found
}
