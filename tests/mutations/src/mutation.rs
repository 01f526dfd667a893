//! A planted bug, and the rules for a usable one.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use serde::Deserialize;

/// The directory of the planted bugs, from the root of the workspace.
const FOLDER: &str = "tests/mutations/bugs";
/// Maximum number of lines in a mutation. A longer change is not a single bug.
const LINES_MAX: usize = 16;

/// One bug and the test that must notice it.
#[derive(Clone, Debug)]
pub struct Mutation {
    /// The file name, without its extension.
    pub name: String,
    /// The rule that the bug breaks, in one sentence.
    pub breaks: String,
    /// The invariants, promises, properties, stories and scenarios that the rule belongs to.
    pub rules: Vec<String>,
    /// The source file, from the root of the workspace.
    pub file: PathBuf,
    /// The original text. The source file must contain it exactly once.
    pub find: String,
    /// The text with the bug.
    pub replace: String,
    /// The test that must fail.
    pub killed_by: KilledBy,
}

/// A test, by the names that cargo knows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KilledBy {
    /// The package.
    pub package: String,
    /// The test target, or `lib` for tests inside the library.
    pub target: String,
    /// The test's full name in that target.
    pub test: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Written {
    breaks: String,
    rules: Vec<String>,
    file: PathBuf,
    find: String,
    replace: String,
    killed_by: KilledBy,
}

/// Why a mutation cannot be used.
#[derive(Debug)]
pub enum Unusable {
    /// A file cannot be read or written.
    Io(PathBuf, io::Error),
    /// The mutation's file is not valid.
    Unreadable(PathBuf, toml::de::Error),
    /// The source file does not contain the original text exactly once.
    Found(String, usize),
    /// The text with the bug is equal to the original text.
    NoChange(String),
    /// The mutation has too many lines.
    TooLong(String, usize),
}

impl fmt::Display for Unusable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(path, why) => write!(f, "{}: {why}", path.display()),
            Self::Unreadable(path, why) => write!(f, "{}: {why}", path.display()),
            Self::Found(name, times) => {
                write!(f, "{name}: its text stands {times} times in its file, not once")
            }
            Self::NoChange(name) => write!(f, "{name}: it changes nothing"),
            Self::TooLong(name, lines) => write!(f, "{name}: {lines} lines, most are {LINES_MAX}"),
        }
    }
}

impl std::error::Error for Unusable {}

impl Mutation {
    /// All mutations of the workspace at `root`. They are sorted by the package that they change,
    /// and then by their test, so that each build can reuse most of the previous one.
    pub fn all(root: &Path) -> Result<Vec<Self>, Unusable> {
        let folder = root.join(FOLDER);
        let entries = fs::read_dir(&folder).map_err(|why| Unusable::Io(folder.clone(), why))?;
        let mut mutations = Vec::new();
        for entry in entries {
            let path = entry.map_err(|why| Unusable::Io(folder.clone(), why))?.path();
            if path.extension().is_some_and(|extension| extension == "toml") {
                mutations.push(Self::read(&path)?);
            }
        }
        mutations.sort_by_key(|mutation| {
            (mutation.area().to_owned(), mutation.killed_by.clone(), mutation.name.clone())
        });
        Ok(mutations)
    }

    fn read(path: &Path) -> Result<Self, Unusable> {
        let text = fs::read_to_string(path).map_err(|why| Unusable::Io(path.into(), why))?;
        let written: Written =
            toml::from_str(&text).map_err(|why| Unusable::Unreadable(path.into(), why))?;
        let Written { breaks, rules, file, find, replace, killed_by } = written;
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Self { name, breaks, rules, file, find, replace, killed_by })
    }

    /// The crate that the mutation changes.
    pub fn area(&self) -> &str {
        let mut parts = self.file.iter().filter_map(|part| part.to_str());
        parts.by_ref().find(|part| *part == "crates").and_then(|_| parts.next()).unwrap_or("")
    }

    /// The source with the bug in it.
    pub fn planted_in(&self, source: &str) -> Result<String, Unusable> {
        match source.matches(&self.find).count() {
            1 => {}
            times => return Err(Unusable::Found(self.name.clone(), times)),
        }
        let lines = self.find.lines().count().max(self.replace.lines().count());
        if lines > LINES_MAX {
            return Err(Unusable::TooLong(self.name.clone(), lines));
        }
        if self.find == self.replace {
            return Err(Unusable::NoChange(self.name.clone()));
        }
        Ok(source.replacen(&self.find, &self.replace, 1))
    }
}
