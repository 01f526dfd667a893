//! A copy of the sources, in which bugs can be planted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use crate::{Mutation, MutationError};

/// A copy of every file that git tracks or would add, with its own target directory.
#[derive(Debug)]
pub struct ScratchWorkspace {
    source: PathBuf,
    tree: PathBuf,
    target: PathBuf,
    /// Locked, because two runs would plant and remove each other's bugs.
    _lock: fs::File,
}

/// A bug that was planted in the copy.
#[derive(Debug)]
#[must_use = "what is planted has to be taken out again"]
pub struct AppliedMutation {
    path: PathBuf,
    source: String,
}

impl AppliedMutation {
    /// Removes the bug. Writes the file again, because cargo rebuilds only files that have changed
    /// since the last build.
    pub fn revert(self) -> io::Result<()> {
        fs::write(self.path, self.source)
    }
}

impl ScratchWorkspace {
    /// Copies the sources from `source` to a directory below `directory`. Files that are already
    /// equal are not written, so that cargo does not build them again. This also removes any bug
    /// that a killed run has left behind.
    pub fn new(source: &Path, directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let lock = fs::File::create(directory.join("lock"))?;
        lock.try_lock().map_err(|error| {
            io::Error::other(format!("another run uses it; wait, or pass --scratch ({error})"))
        })?;
        let scratch = Self {
            _lock: lock,
            source: source.to_owned(),
            tree: directory.join("tree"),
            target: directory.join("target"),
        };
        scratch.synchronise()?;
        Ok(scratch)
    }

    /// The copied workspace.
    pub fn tree(&self) -> &Path {
        &self.tree
    }

    /// The target directory of the copy.
    pub fn target(&self) -> &Path {
        &self.target
    }

    /// Applies a mutation to the copy. Reads the copied file, because the original may have
    /// changed.
    pub fn apply(&self, mutation: &Mutation) -> Result<AppliedMutation, MutationError> {
        let path = self.tree.join(&mutation.file);
        let failed = |why| MutationError::Io(mutation.file.clone(), why);
        let source = fs::read_to_string(&path).map_err(failed)?;
        fs::write(&path, mutation.apply_to(&source)?).map_err(failed)?;
        Ok(AppliedMutation { path, source })
    }

    fn synchronise(&self) -> io::Result<()> {
        let files = files_of(&self.source)?;
        for file in &files {
            let (from, to) = (self.source.join(file), self.tree.join(file));
            let wanted = fs::read(&from)?;
            if fs::read(&to).is_ok_and(|there| there == wanted) {
                continue;
            }
            if let Some(directory) = to.parent() {
                fs::create_dir_all(directory)?;
            }
            fs::write(to, wanted)?;
        }
        let mut there = Vec::new();
        walk(&self.tree, &mut there)?;
        for path in there {
            let known = path.strip_prefix(&self.tree).is_ok_and(|name| files.contains(name));
            if !known {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

fn files_of(source: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let listed = Command::new("git")
        .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .current_dir(source)
        .output()?;
    if !listed.status.success() {
        let why = String::from_utf8_lossy(&listed.stderr).into_owned();
        return Err(io::Error::other(format!("git ls-files: {why}")));
    }
    let names = String::from_utf8_lossy(&listed.stdout).into_owned();
    let names = names.split('\0').filter(|name| !name.is_empty()).map(PathBuf::from);
    Ok(names.filter(|name| source.join(name).is_file()).collect())
}

fn walk(directory: &Path, found: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            walk(&path, found)?;
        } else {
            found.push(path);
        }
    }
    Ok(())
}
