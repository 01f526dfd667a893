//! Loads and validates mutations.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use serde::Deserialize;

/// The directory of the planted bugs, from the root of the workspace.
const DIRECTORY: &str = "tests/mutations/bugs";
/// Maximum number of lines in a mutation. A longer change is not a single bug.
const LINES_MAX: usize = 16;

/// One bug and the test that must detect it.
#[derive(Clone, Debug)]
pub struct Mutation {
    /// The file name, without its extension.
    pub name: String,
    /// The rule that the bug breaks, in one sentence.
    pub breaks: String,
    /// The ids of the rules that the bug breaks, such as `I6` or `scenario 3`. See `README.md`.
    pub rules: Vec<String>,
    /// The source file, from the root of the workspace.
    pub file: PathBuf,
    /// The original text. The source file must contain it exactly once.
    pub find: String,
    /// The text with the bug.
    pub replace: String,
    /// The test that must fail.
    pub killed_by: TestId,
}

/// Identifies a test by its cargo package, target and name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestId {
    /// The package.
    pub package: String,
    /// The test target, or `lib` for tests inside the library.
    pub target: String,
    /// The test's full name in that target.
    pub test: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MutationFile {
    breaks: String,
    rules: Vec<String>,
    file: PathBuf,
    find: String,
    replace: String,
    killed_by: TestId,
}

/// Why a mutation cannot be used.
#[derive(Debug)]
pub enum MutationError {
    /// A file cannot be read or written.
    Io(PathBuf, io::Error),
    /// The mutation's file is not valid.
    Parse(PathBuf, toml::de::Error),
    /// The source file does not contain the original text exactly once.
    MatchCount(String, usize),
    /// The text with the bug is equal to the original text.
    NoChange(String),
    /// The mutation has too many lines.
    TooLong(String, usize),
}

impl fmt::Display for MutationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(path, why) => write!(f, "{}: {why}", path.display()),
            Self::Parse(path, why) => write!(f, "{}: {why}", path.display()),
            Self::MatchCount(name, times) => {
                write!(f, "{name}: `find` must occur once in its file, but occurs {times} times")
            }
            Self::NoChange(name) => write!(f, "{name}: `replace` equals `find`"),
            Self::TooLong(name, lines) => {
                write!(f, "{name}: {lines} lines, the limit is {LINES_MAX}")
            }
        }
    }
}

impl std::error::Error for MutationError {}

impl Mutation {
    /// All mutations of the workspace at `root`. They are sorted by the package that they change,
    /// and then by their test, so that each build can reuse most of the previous one.
    pub fn all(root: &Path) -> Result<Vec<Self>, MutationError> {
        let directory = root.join(DIRECTORY);
        let entries =
            fs::read_dir(&directory).map_err(|why| MutationError::Io(directory.clone(), why))?;
        let mut mutations = Vec::new();
        for entry in entries {
            let path = entry.map_err(|why| MutationError::Io(directory.clone(), why))?.path();
            if path.extension().is_some_and(|extension| extension == "toml") {
                mutations.push(Self::read(&path)?);
            }
        }
        mutations.sort_by_key(|mutation| {
            (mutation.area().to_owned(), mutation.killed_by.clone(), mutation.name.clone())
        });
        Ok(mutations)
    }

    fn read(path: &Path) -> Result<Self, MutationError> {
        let text = fs::read_to_string(path).map_err(|why| MutationError::Io(path.into(), why))?;
        let written: MutationFile =
            toml::from_str(&text).map_err(|why| MutationError::Parse(path.into(), why))?;
        let MutationFile { breaks, rules, file, find, replace, killed_by } = written;
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Self { name, breaks, rules, file, find, replace, killed_by })
    }

    /// The crate that the mutation changes.
    pub fn area(&self) -> &str {
        let mut parts = self.file.iter().filter_map(|part| part.to_str());
        parts.by_ref().find(|part| *part == "crates").and_then(|_| parts.next()).unwrap_or("")
    }

    /// The source with the bug in it.
    pub fn apply_to(&self, source: &str) -> Result<String, MutationError> {
        match source.matches(&self.find).count() {
            1 => {}
            times => return Err(MutationError::MatchCount(self.name.clone(), times)),
        }
        let lines = self.find.lines().count().max(self.replace.lines().count());
        if lines > LINES_MAX {
            return Err(MutationError::TooLong(self.name.clone(), lines));
        }
        if self.find == self.replace {
            return Err(MutationError::NoChange(self.name.clone()));
        }
        Ok(source.replacen(&self.find, &self.replace, 1))
    }
}
